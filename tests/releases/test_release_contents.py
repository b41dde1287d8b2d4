"""What each release contains, and its state, after commits, hotfixes, reverts and rollbacks."""

from __future__ import annotations

import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger
from reconciler.plan.releases.history import Release, find_release_history
from reconciler.plan.releases.rollback_targets import list_rolled_back_services
from reconciler.plan.releases.versions import WorkloadVersion
from tests.executor.admission_harness import AdmissionHarness, service_manifest
from tests.executor.leader.release_shop import ADA, WATCHED, Shop, report
from tests.plan.cluster import make_three_node_cluster
from tests.releases.model import World

pytestmark = pytest.mark.asyncio


def render(versions: dict[str, str]) -> str:
    """Return a manifest. `web` is watched, `report` is a task, and version 0 omits a workload.

    A version such as `1x2` has two replicas.
    """
    text = ""
    for name, version in versions.items():
        user, _, replicas = version.partition("x")
        if user == "0":
            continue
        extra = f'user = "{user}"\n replicas = {replicas or 1}' + WATCHED * (name == "web")
        text += report(int(user)) if name == "report" else service_manifest(name, extra=extra)
    return text


class Script:
    """A source whose users take steps such as `commit web=2`, `hotfix worker=7` or `rollback`."""

    def __init__(self) -> None:
        self.shop = Shop(AdmissionHarness(World(State(), (), {}), "", make_three_node_cluster()))
        self._head = {"web": "1", "worker": "1", "report": "1"}
        self._labels: dict[str, str] = {}

    async def run(self, steps: str) -> None:
        """Deploy version 1 of `web`, `worker` and `report`, and then take the steps."""
        for step in ("commit", *steps.split("; ")):
            verb, *words = step.split()
            versions = dict(word.split("=") for word in words if "=" in word)
            await self._take_step(verb, [word for word in words if "=" not in word], versions)
            state = self.shop.state
            self._labels |= {key: spec.user for key, spec in state.task_specs.items()}
            for key, spec in state.specs.items():
                self._labels[key] = f"{spec.user}x{spec.replicas}".removesuffix("x1")

    async def _take_step(self, verb: str, names: list[str], versions: dict[str, str]) -> None:
        shop, harness = self.shop, self.shop.harness
        match verb, names:
            case "commit" | "discard", _:
                self._head |= versions
                if shop.state.sources["shop"].hold:
                    harness.cluster.submit(c.ReleaseSourceHold("shop"))
                resumed = shop.state.sources["shop"].resumed
                await shop.push(render(self._head), discards=tuple(names), rollbacks=resumed)
            case "hotfix", []:
                await harness.deploy(render(versions))
            case "hotfix", [name]:
                # Without a checkout of the source, a part plus a new service is another stack.
                await harness.deploy(render(versions), allow_unsafe=(name,))
            case "rollback", []:
                await shop.roll_back()
            case "rollback", [name]:
                harness.execute(await harness.rollback(name, None, ADA))
            case "return", [number]:
                await shop.roll_back(self.list_releases()[int(number)].id)
            case "restart", _:
                harness.execute(await harness.restart(*names, origin=DeployTrigger(kind=verb)))
            case "pass", []:
                for watched in shop.state.deploys_in_post_deploy_watch():
                    harness.cluster.submit(c.EndDeployWatch(watched.id))
            case "revert", []:
                shop.revert()
            case _:
                raise ValueError(f"unknown step: {verb} {names}")

    def list_releases(self) -> list[Release]:
        return list(find_release_history(self.shop.state, "shop").releases.values())

    def describe(self, release: Release) -> str:
        """Return the versions of `web`, `worker`, `report` and others, and the release's state.

        `!` follows a version that a user has rolled back by the name of its service.
        """
        marked = list_rolled_back_services(find_release_history(self.shop.state, "shop"), release)
        names = dict.fromkeys((*self._head, *release.workloads))
        versions = [self._label(release.workloads.get(n)) + "!" * (n in marked) for n in names]
        state = "reverted" if release.is_reverted else release.state
        state = "discarded" if release.is_discarded else state
        return " ".join((*versions, state)).removesuffix(" replaced")

    def _label(self, version: WorkloadVersion | None) -> str:
        """Return `7/1` for hotfix 7 over the committed version 1."""
        if version is None:
            return "0"
        label = self._labels[version.spec_hash]
        return f"{label}/{self._label(version.committed)}" if version.hotfixes else label


CASES = {
    "commit_that_only_removes_a_service_is_a_step_of_a_rollback": (
        "commit worker=2; commit web=0; rollback",
        "1 1 1, 1 2 1 live, 0 2 1 rolled_back",
    ),
    "rollback_leaves_a_later_revert_and_an_earlier_release_as_they_are": (
        "commit web=2; pass; commit web=3; revert; commit web=4; rollback",
        "1 1 1, 2 1 1 live, 3 1 1 reverted, 4 1 1 rolled_back",
    ),
    "rollback_takes_back_the_tasks_and_services_that_a_commit_added": (
        "commit report=0; commit report=2 blog=1; rollback; commit worker=2 report=0 blog=0",
        "1 1 1 0, 1 1 0 0, 1 1 2 1 rolled_back, 1 2 0 0 live",
    ),
    "undone_rollback_leaves_the_release_live": (
        "commit web=2; pass; rollback; revert",
        "1 1 1, 2 1 1 live",
    ),
    "revert_takes_back_the_tasks_and_services_that_a_commit_added": (
        "commit web=2 report=2 blog=1; revert; commit web=1 worker=2 report=1 blog=0",
        "1 1 1 0, 2 1 2 1 reverted, 1 2 1 0 live",
    ),
    "revert_leaves_the_hotfixes_that_its_commit_took_over": (
        "hotfix worker=7 report=7; commit web=2 worker=7 report=7; revert; commit web=3",
        "1 1 1, 1 7/1 7/1, 2 7 7 reverted, 3 7 7 live",
    ),
    "revert_to_a_rolled_back_service_keeps_its_committed_version": (
        "commit web=2; pass; rollback web; commit web=3; revert; commit web=2 worker=2",
        "1 1 1, 2! 1 1, 3 1 1 reverted, 2! 2 1 live",
    ),
    "revert_after_a_rollback_during_the_watch_restores_the_earlier_version": (
        "commit web=2; commit web=2x2; rollback; revert; commit web=1 worker=2",
        "1 1 1, 2 1 1 reverted, 2x2 1 1 reverted, 1 2 1 live",
    ),
    "revert_of_a_hotfix_leaves_an_unrelated_commit": (
        "hotfix web=7; commit worker=2; revert",
        "1 1 1, 7/1 1 1 reverted, 1 2 1 live",
    ),
    "revert_of_a_hotfix_includes_the_commit_that_took_it_over": (
        "hotfix web=7; commit web=7; revert",
        "1 1 1 live, 7/1 1 1 reverted, 7 1 1 reverted",
    ),
    "revert_of_a_restart_leaves_a_commit": (
        "restart web; commit worker=2; revert",
        "1 1 1, 1 2 1 live",
    ),
    "hotfix_includes_no_service_that_it_adds": (
        "hotfix worker worker=7 blog=1",
        "1 1 1, 1 7/1 1 live",
    ),
    "hotfix_includes_earlier_rollbacks_and_overrides_the_committed_version": (
        "commit web=2 worker=2; pass; rollback web; rollback worker; hotfix worker=7",
        "1 1 1, 2! 2! 1, 1 7/2 1 live",
    ),
    "hotfix_includes_no_undone_rollback": (
        "commit web=2; pass; rollback web; revert; hotfix worker=7",
        "1! 1 1, 2 1 1, 2 7/1 1 live",
    ),
    "hotfix_with_a_rolled_back_version_clears_its_mark": (
        "commit worker=2; rollback worker; hotfix worker=2",
        "1 1 1, 1 2 1, 1 2/2 1 live",
    ),
    "rollback_of_a_service_marks_no_reverted_version": (
        "commit web=2; revert; commit web=3; pass; rollback web",
        "1 1 1, 2 1 1 reverted, 3! 1 1 live",
    ),
    "rollback_of_a_service_marks_no_version_after_the_live_release": (
        "commit worker=2; commit worker=3; rollback; rollback worker",
        "1 1 1, 1 2! 1 live, 1 3 1 rolled_back",
    ),
    "discard_leaves_a_hotfix_that_a_commit_has_replaced": (
        "hotfix worker=7; commit web=2; commit worker=2; hotfix worker=8; commit web=3; "
        "discard worker",
        "1 1 1, 1 7/1 1, 2 7/1 1, 2 2 1, 2 8/2 1 discarded, 3 2 1, 3 2 1 live",
    ),
    "discard_leaves_the_releases_before_the_service_existed": (
        "commit blog=1; hotfix blog=7; discard blog",
        "1 1 1 0, 1 1 1 1, 1 1 1 7/1 discarded, 1 1 1 1 live",
    ),
    "discard_by_a_commit_with_the_same_version_leaves_the_hotfix_good": (
        "hotfix worker=7; discard worker worker=7",
        "1 1 1, 1 7/1 1, 1 7 1 live",
    ),
    "resume_after_a_rollback_to_a_hotfix_does_not_discard_it": (
        "hotfix worker=7; hotfix worker=8; rollback; commit",
        "1 1 1, 1 7/1 1, 1 8/1 1 rolled_back, 1 1 1 live",
    ),
    "rollback_to_a_hotfix_keeps_it_in_the_next_hotfix": (
        "hotfix worker=7; commit worker=2; rollback; hotfix report=7",
        "1 1 1, 1 7/1 1, 1 2 1 rolled_back, 1 7/1 7/1 live",
    ),
    "rollback_leaves_the_hotfixes_that_a_commit_took_over_as_committed": (
        "hotfix worker=7 report=7; commit web=2 worker=7 report=7; rollback; commit web=3",
        "1 1 1, 1 7/1 7/1, 2 7 7 rolled_back, 3 7 7 live",
    ),
    "rollback_returns_to_a_hotfix_whose_service_it_cannot_restore": (
        "hotfix worker=7; discard worker worker=0 report=2; hotfix worker=8; return 1",
        "1 1 1, 1 7/1 1 live, 1 0 2 rolled_back",
    ),
    "rollback_to_a_hotfix_of_the_replicas_does_not_discard_it": (
        "hotfix worker=1x2; commit worker=2; rollback; hotfix report=7",
        "1 1 1, 1 1x2/1 1, 1 2 1 rolled_back, 1 1x2/1 7/1 live",
    ),
}


@pytest.mark.parametrize(("steps", "expected"), CASES.values(), ids=CASES)
async def test_releases_have_their_versions_and_states(steps: str, expected: str) -> None:
    script = Script()
    await script.run(steps)
    assert ", ".join(map(script.describe, script.list_releases())) == expected


@pytest.mark.parametrize(
    ("steps", "is_reported"),
    [("hotfix worker=7", True), ("commit web=3; revert", True), ("commit web=3", False)],
)
async def test_plan_reports_a_rolled_back_version_until_a_commit_replaces_the_rollback(
    steps: str, is_reported: bool
) -> None:
    script = Script()
    await script.run(f"commit web=2; pass; rollback web; {steps}")
    request = script.shop.request(render({"web": "2"}), discard_hotfix=True)
    plan = await script.shop.harness.admission.plan(request)
    assert [part.name for part in plan.rolled_back or ()] == ["web"] * is_reported


@pytest.mark.parametrize(
    ("steps", "is_undone"),
    [("rollback; revert; return 0", False), ("rollback web; rollback worker; revert", True)],
)
async def test_rollback_counts_as_undone_until_another_follows_its_revert(
    steps: str, is_undone: bool
) -> None:
    script = Script()
    await script.run(f"commit web=2 worker=2; pass; {steps}")
    assert bool(find_release_history(script.shop.state, "shop").undone_rollback) == is_undone
