"""`status` in `health` accepts codes as people write them, and names what is wrong."""

from __future__ import annotations

import pytest

from tests.language.manifests import read_texts


def read_health(attributes: str):
    return read_texts(f'service "web" {{ image = "a"; port = 80; health {{ {attributes} }} }}')


@pytest.mark.parametrize(
    ("value", "ranges"),
    [
        ('"200-499"', ((200, 499),)),
        ('"401, 200 - 299"', ((200, 299), (401, 401))),
        ("204", ((204, 204),)),
        ('[200, "300-302"]', ((200, 200), (300, 302))),
    ],
)
def test_codes_and_ranges_are_read(value: str, ranges) -> None:
    result = read_health(f'path = "/"; status = {value}')
    assert result.problems == ()
    assert result.manifest.services[0].health.status == ranges


@pytest.mark.parametrize("value", ['""', "[]", '"2xx"', '"499-200"', '"100"', "600", '"200,"'])
def test_other_values_are_rejected_with_an_example(value: str) -> None:
    (problem,) = read_health(f'path = "/"; status = {value}').problems
    assert "must be HTTP status codes from 200 to 599" in problem.message
    assert "200-499" in problem.hint


@pytest.mark.parametrize("check", ["", "tcp = true;", 'command = ["check"];'])
def test_status_needs_a_path(check: str) -> None:
    (problem,) = read_health(f'{check} status = "200"').problems
    assert problem.message == "`status` in `health` requires `path`"
