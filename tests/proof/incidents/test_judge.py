"""The judge of the incidents rejects invented results that prove nothing."""

import re
from pathlib import Path

import pytest

from tests.proof.incidents.table import INCIDENTS, find_violation
from tests.proof.incidents.visitors import Visit

ROOT = Path(__file__).parents[3]
DURATION_S = 800


def invent_visits(percent, new_version_at=()):
    """Return one visit a second. The failures come first in each 100 s, and one visit is slow."""
    visits = []
    for at_s in range(DURATION_S):
        is_right = at_s % 100 >= 100 - percent
        version = int(at_s in new_version_at) if is_right else None
        visits.append(Visit(at_s, 0 if at_s else 10, is_right, version))
    return visits


def judge(name, mill, plain, restarts_s=(), push_output=""):
    visits = list(zip(mill, plain, strict=True))
    return find_violation(INCIDENTS[name], visits, restarts_s, push_output)


@pytest.mark.parametrize("name", INCIDENTS)
def test_run_that_serves_nothing_fails(name):
    assert "floor" in judge(name, invent_visits(0), invent_visits(0))
    assert judge(name, [], []) == "no request was sent"


@pytest.mark.parametrize(
    ("name", "mill", "plain", "restarts_s", "violation"),
    [
        ("database-down", 87, 88, (), ""),
        ("database-down", 87, 90, (), "worse"),
        ("outage", 79, 82, (330, 660), "worse"),
        ("long-peak", 81, 81, (330, 660), ""),
        ("long-peak", 13, 100, range(0, DURATION_S, 80), "below the floor of 30%"),
        ("long-peak", 81, 100, range(0, DURATION_S, 100), "restarts took too much of the time"),
        ("agents-away", 99, 100, (), "below the floor of 100%"),
        ("release-errors", 15, 11, (), "below the floor of 90%"),
        ("one-frozen", 97, 96, (), "not better"),
        ("one-slow", 100, 100, (), "no fewer slow responses"),
    ],
)
def test_shares_are_judged(name, mill, plain, restarts_s, violation):
    assert judge(name, invent_visits(mill), invent_visits(plain), restarts_s) == violation


@pytest.mark.parametrize(
    ("mill_s", "plain_s", "violation"),
    [(29, 0, "slower"), (1, 0, ""), (16, 10, ""), (18, 10, "slower")],
)
def test_right_responses_must_not_take_much_longer(mill_s, plain_s, violation):
    def delay(delay_s):
        return [v._replace(duration_s=v.duration_s + delay_s) for v in invent_visits(100)]

    assert judge("peak-1", delay(mill_s), delay(plain_s)) == violation


@pytest.mark.parametrize(
    ("name", "new_version_at", "push_output", "violation"),
    [
        ("release-crash", [20], "", ""),
        ("release-crash", [], "", "the release never served"),
        ("release-crash", range(20, DURATION_S), "", "the release was not rolled back"),
        ("peak-release", [], "", "the release never served"),
        ("outage-before-release", [], "unhealthy: GET / returned 500", ""),
        ("outage-before-release", [], "build failed", "the release did not fail its health check"),
    ],
)
def test_release_must_take_place(name, new_version_at, push_output, violation):
    mill = invent_visits(100, new_version_at)
    assert judge(name, mill, invent_visits(50), push_output=push_output) == violation


def test_fault_must_reach_both_sides():
    unharmed = [Visit(at_s, 0, True) for at_s in range(DURATION_S)]
    assert judge("one-frozen", unharmed, invent_visits(83)) == "the fault had no effect on mill"
    assert judge("peak-1", invent_visits(100), unharmed) == "the fault had no effect on nginx"


def read_published_shares():
    text = (ROOT / "docs/internals/proof.md").read_text()
    rows = re.findall(r"(?m)^\| `([\w-]+)` \|.*\| ([\d.]+) % \| ([\d.]+) % \|$", text)
    return {name: (float(mill), float(plain)) for name, mill, plain in rows}


def test_floors_are_near_the_published_shares():
    shares = read_published_shares()
    assert shares.keys() == INCIDENTS.keys()
    # The floor of a share with a published range must not follow one good run.
    text = (ROOT / "docs/internals/proof.md").read_text()
    lowest = dict(re.findall(r"shares of `([\w-]+)` vary between (\d+) %", text))
    for name, (share, _) in shares.items():
        assert float(lowest.get(name, share)) - 10 <= 100 * INCIDENTS[name].floor <= share, name


def test_readme_shows_the_incident_in_which_mill_is_furthest_behind():
    mill, plain = min(read_published_shares().values(), key=lambda row: row[0] - row[1])
    assert f"| {mill} % | {plain} % |" in (ROOT / "README.md").read_text()
