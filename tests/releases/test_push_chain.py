"""A long chain of pushes stays cheap, and its history is the same with or without a checkpoint."""

from __future__ import annotations

from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.plan.releases import history
from tests.releases.ordinary_stack import Fault
from tests.releases.plain_site import running_plain_site
from tests.releases.push_chain import measure_growth, push

pytestmark = pytest.mark.slow

MAX_SIMULATED_GROWTH = 1.6
"""The simulation has no containers, network or disk, which make up most of a real push. So the
records of the last day weigh more here than on a real node, whose limit is 1.2.
"""


@pytest.mark.soak
def test_200th_push_costs_little_more_than_the_20th() -> None:
    assert measure_growth() <= MAX_SIMULATED_GROWTH


def test_history_from_a_checkpoint_equals_a_whole_replay(tmp_path: Path) -> None:
    with running_plain_site(tmp_path) as site:
        stack = site.stack
        commands = {4: "mill rollback blog --yes", 9: "mill scale web=2", 12: "mill restart web"}
        for number in range(1, 3 * history.RECENT_DEPLOYS):
            push(site, number)
            if number in commands:
                assert not stack.run(commands[number]).code
            if number == 6:
                stack.edit("x-fix", "blog")
                assert not stack.run("mill deploy --yes").code
            if number == 15:
                site.release("x-fix2", "blog")
            state = site.state
            resumed = history.find_release_history(state, "prod")
            checkpoint = history._checkpoints.pop("prod", None)
            whole = history.find_release_history(replace(state, deploys={**state.deploys}), "prod")
            assert resumed == whole
            if checkpoint:
                history._checkpoints["prod"] = checkpoint
        assert len(checkpoint.deploys) > 2 * history.RECENT_DEPLOYS

        stack.faults["worker", "v2"] = Fault("crash", 10)
        stack.crash("worker")
        stack.settle()
        _, last = (deploy for deploy in site.state.deploys.values() if deploy.reverts)
        assert any("more and is not undone" in warning for warning in last.warnings)
