"""Invalid program names and dependencies, and SOPS files with too many values."""

from __future__ import annotations

import json

import pytest

from reconciler.language.sops_file import MAX_SOPS_VALUES, parse_sops_file
from reconciler.language.sops_formats import SopsFileError
from tests.language.helpers import read_workload
from tests.support.sops_files import read_fixture


@pytest.mark.parametrize(
    ("attribute", "message"),
    [
        ('entrypoint = ["", "serve"]', "starts with an empty program name"),
        ('entrypoint = ["server "]', "whitespace in its program name"),
        ('depends_on = ["My DB"]', "contains an invalid service name"),
        ('depends_on = ["db", "db"]', "twice"),
    ],
)
def test_invalid_list_item_is_reported_at_its_line(attribute: str, message: str) -> None:
    problems = read_workload(attribute).problems
    assert [problem.line for problem in problems if message in problem.message] == [3], problems


def test_number_of_values_in_a_sops_file_is_limited() -> None:
    document = json.loads(read_fixture("secrets.json"))
    document["ports_unencrypted"] = [80] * (MAX_SOPS_VALUES - 1)
    assert len(parse_sops_file("a.json", json.dumps(document).encode()).values) == MAX_SOPS_VALUES
    document["ports_unencrypted"].append(80)
    with pytest.raises(SopsFileError, match=f"exceeds the limit of {MAX_SOPS_VALUES} values"):
        parse_sops_file("a.json", json.dumps(document).encode())
