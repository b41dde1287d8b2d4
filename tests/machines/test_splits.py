"""Three machines whose network falls apart, with people and visitors on every side of it.

A split that lasts over 15 s has its machines taken for down, and what they run replaced: whatever
happens to nodes of that kind after the split is another test's.
"""

from __future__ import annotations

from collections.abc import Iterable
from dataclasses import dataclass

import pytest

from tests.end_to_end.seed import EACH
from tests.machines.callers import Caller, callers, key, nothing_is_lost
from tests.machines.cluster import Machines

pytestmark = [pytest.mark.containers, pytest.mark.timeout(400)]
EVERYWHERE = (1, 2, 3)
STALE = "/v1/status?stale=ok"
SEVERAL = 30
"""Writes of one writer: they take longer than two election timeouts."""


@dataclass(frozen=True)
class Before:
    """A cluster that is whole: who leads since which term, and what runs where."""

    leader: int
    term: int
    index: int
    containers: dict[int, dict[str, int]]

    @property
    def others(self) -> tuple[int, int]:
        """The two that follow."""
        one, two = (number for number in EVERYWHERE if number != self.leader)
        return one, two


def before(here: Machines) -> Before:
    here.deployed(1, EACH)
    assert {row["node"] for row in here.allocations().values()
            if row["service"] == "web"} == set(here.nodes())
    status, _ = here.api(1, "/v1/status")
    return Before(int(status["leader"].removeprefix("node-")), status["term"], status["index"],
                  {number: here.containers(number) for number in EVERYWHERE})


def test_a_leader_alone_refuses_and_the_side_of_two_goes_on_without_it(here: Machines) -> None:
    was = before(here)
    one, two = was.others
    with callers(here, EVERYWHERE, "alone") as calling:
        here.lab.partition({was.leader}, {one, two})
        term = _another_leads(here, was)
        _writes_go_on(here, calling[one], calling[two], count=SEVERAL)
        _marks_what_may_be_old(here, was.leader)
        _refuses_from_now_on(here, calling[was.leader])
        _names_resolve(here, was.leader)
        now = _leads(here, one)
        _all_run(here, was, EVERYWHERE)
        here.lab.heal()
        here.until(lambda: here.ready(set(EVERYWHERE), voters=3, asked=one))
        _writes_go_on(here, *calling.values())
    assert [_leads(here, number) for number in EVERYWHERE] == [now] * 3
    assert now[0] != was.leader
    assert now[1] == term  # it came back, and deposed nobody
    nothing_is_lost(here, was.leader, *calling.values())
    _nobody_was_sent_away_and_nothing_restarted(here, was, calling)


def test_a_follower_alone_refuses_and_changes_nothing_for_the_others(here: Machines) -> None:
    was = before(here)
    alone, beside = was.others
    with callers(here, EVERYWHERE, "follower") as calling:
        here.lab.partition({alone}, {was.leader, beside})
        _marks_what_may_be_old(here, alone)
        _writes_go_on(here, calling[was.leader], calling[beside], count=SEVERAL)
        _refuses_from_now_on(here, calling[alone])
        _names_resolve(here, alone)
        _all_run(here, was, EVERYWHERE)
        here.lab.heal()
        here.until(lambda: here.ready(set(EVERYWHERE), voters=3, asked=beside))
        _writes_go_on(here, *calling.values())
    assert [_leads(here, n) for n in EVERYWHERE] == [(was.leader, was.term)] * 3
    for number in (was.leader, beside):  # nobody who could reach the leader noticed anything
        assert all(answer.taken for answer in calling[number].answers())
    nothing_is_lost(here, alone, *calling.values())
    _nobody_was_sent_away_and_nothing_restarted(here, was, calling)


def test_two_that_reach_each_other_only_through_the_third_depose_nobody(here: Machines) -> None:
    """A bridge: the leader in its middle, then at one of its ends."""
    was = before(here)
    one, two = was.others
    with callers(here, EVERYWHERE, "bridge") as calling:
        here.lab.partition({one}, {two})
        _writes_go_on(here, *calling.values(), count=SEVERAL)
        assert [_leads(here, n) for n in EVERYWHERE] == [(was.leader, was.term)] * 3
        assert all(a.taken for caller in calling.values() for a in caller.answers())
        here.lab.heal()
        here.lab.partition({was.leader}, {two})
        _marks_what_may_be_old(here, two)
        _writes_go_on(here, calling[was.leader], calling[one], count=SEVERAL)
        _refuses_from_now_on(here, calling[two])
        here.lab.heal()
        here.until(lambda: here.ready(set(EVERYWHERE), voters=3, asked=one))
        _writes_go_on(here, *calling.values())
    assert [_leads(here, n) for n in EVERYWHERE] == [(was.leader, was.term)] * 3
    for number in (was.leader, one):
        assert all(answer.taken for answer in calling[number].answers())
    nothing_is_lost(here, two, *calling.values())
    _nobody_was_sent_away_and_nothing_restarted(here, was, calling)


def _leads(here: Machines, asked: int) -> tuple[int, int]:
    """Who leads, and in which term, as a majority confirms it to that machine."""
    told, code = here.api(asked, "/v1/status")
    assert code == 200, told
    return int(told["leader"].removeprefix("node-")), told["term"]


def _another_leads(here: Machines, was: Before) -> int:
    """The term of a leader on the other side, once there is one."""
    def there() -> bool:
        told, code = here.api(was.others[0], "/v1/status")
        return code == 200 and told["leader"] != f"node-{was.leader}"

    here.until(there)
    leader, term = _leads(here, was.others[0])
    assert leader in was.others
    assert term > was.term
    return term


def _writes_go_on(here: Machines, *calling: Caller, count: int = 3) -> None:
    """Each of them has so many more writes acknowledged than now."""
    counts = [len(caller.answers()) for caller in calling]
    here.until(lambda: all(sum(a.taken for a in caller.answers(after)) >= count
                           for caller, after in zip(calling, counts, strict=True)))


def _refuses_from_now_on(here: Machines, caller: Caller) -> None:
    """Its writes are refused with 503 and what to do; none is acknowledged after the first."""
    here.until(lambda: not caller.answers()[-1].taken)
    answers = caller.answers()
    first = next(place for place, answer in enumerate(answers) if not answer.taken)
    for answer in answers[first:]:
        assert answer.code == 503
        assert answer.body["status"] == 503
        assert answer.body["hint"]


def _marks_what_may_be_old(here: Machines, alone: int) -> None:
    """A read is refused, with when to ask again; `?stale=ok` is answered, and says so."""
    refused = here.curl(
        alone, "http://127.0.0.1:4400/v1/services", "-m", "60", "-D", "-",
        "-K", str(key(here, alone)))
    assert refused.endswith(" 503")
    assert "\nretry-after: " in refused.lower()
    told, code = here.api(alone, STALE)
    assert (code, told["stale"]) == (200, True)
    assert {row["name"]: row["replicas"]["desired"] for row in told["services"]} \
        == {"web": 3, "api": 1}


def _names_resolve(here: Machines, number: int) -> None:
    """The machine's own DNS knows the service, and what it names answers."""
    vip = here.lab.run(number, ["dig", "+short", f"@{here.dns(number)}", "web.mill"]).stdout.strip()
    assert here.curl(number, f"http://{vip}:3000/").endswith(" 200")


def _all_run(here: Machines, was: Before, numbers: Iterable[int]) -> None:
    """The containers of before, their processes too; more may have come to take a lost one's
    place."""
    for number in numbers:
        assert was.containers[number].items() <= here.containers(number).items()


def _nobody_was_sent_away_and_nothing_restarted(
    here: Machines, was: Before, calling: dict[int, Caller]
) -> None:
    """Every visit was answered, and all containers are those of before; but on a machine that was
    away for so long as to be taken for down."""
    down = here.taken_for_down(was.index)
    stayed = [number for number in EVERYWHERE if f"node-{number}" not in down]
    assert not [visit for number in stayed for visit in calling[number].sent_away()]
    _all_run(here, was, stayed)
    assert all(a["restarts"] == 0 for a in here.allocations().values())
