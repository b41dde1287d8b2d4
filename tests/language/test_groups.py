"""Reading `groups`."""

import pytest

from reconciler.versioned_structs import min_data_format_version_for
from tests.language.helpers import read_workload


@pytest.mark.parametrize("kind", ["service", "task"])
def test_groups_are_normalized_and_need_format_8(kind: str) -> None:
    reading = read_workload('groups = ["video", 4242, "04242", "0"]', kind)
    (spec,) = reading.specs_in_source_order()
    assert spec.groups == ("0", "4242", "video")
    assert min_data_format_version_for(spec)[0] == 8


@pytest.mark.parametrize(
    ("value", "message"),
    [
        ('"video"', "must be a list"),
        ('[""]', "group names or IDs"),
        ('["a:b"]', "group names or IDs"),
        ("[1.5]", "group names or IDs"),
        ("[2147483648]", "up to 2147483647"),
        (str(list(range(65))), "the maximum is 64"),
    ],
)
def test_invalid_groups_are_rejected(value: str, message: str) -> None:
    (problem,) = read_workload(f"groups = {value}").problems
    assert message in problem.message
