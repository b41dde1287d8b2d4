"""The model with an oracle that mill cannot see: bugs, which a commit inherits from its parent.

A watch finds a loud bug, and only a person finds a quiet one. That person is sensible: rolls back,
with or without `--to`, pushes a fix, and resumes only then. Others merge and approve at any time.
The check is the eighth promise: a bug that a rollback has removed stays out.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Iterator
from typing import NamedTuple

import msgspec

from reconciler.errors import Conflict, MillError
from reconciler.executor.leader.admission.change_requests import RestartRequest
from reconciler.executor.leader.cluster_backup import DecryptedBackup, restore_backup
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.backup_contents import extract_backup_contents
from reconciler.fsm.cluster_restore import ClusterRestore
from reconciler.fsm.state_records import Deploy, DeployTrigger, Source
from reconciler.git.sources.sync_decisions import SyncOptions
from reconciler.node.leadership import LeaderLoopSupervisor
from reconciler.plan import watches
from reconciler.plan.releases import running, source_removal
from tests.plan.cluster import PlanningCluster
from tests.releases.model import (
    HOTFIX,
    KEY,
    MANIFEST,
    WATCH_MS,
    Commit,
    World,
    create_world,
    make_digest,
    require,
)

HELD_BEHIND_GATES = "push bug; pass-watch staging; approve prod; rollback prod"
"""The start of a search with gates, in which a release alone takes three events."""


class Bug(NamedTuple):
    """A bug, and the number of the commit that added it."""

    commit: int
    is_loud: bool


class BugWorld(World):
    """A world whose versions have bugs.

    `bugs` has those of each commit. `removed` are those that rollbacks have removed, and
    `removed_last` those of the last one, which its watch may undo. `last_good` is the last commit
    that production ran without a bug. Each order of events has at most one `disruption`, which
    takes the place of a commit.
    """

    bugs: tuple[frozenset[Bug], ...] = (frozenset(),)
    removed: frozenset[Bug] = frozenset()
    removed_last: frozenset[Bug] = frozenset()
    last_good = 0
    disruption = ""

    def find_running_bugs(self, source: str = "prod") -> frozenset[Bug]:
        return self.bugs[self.find_running(source)]

    def check_deploy(self, source: str, deploy: Deploy, before: int | None) -> None:
        if source == "prod":
            self._check_bugs()
        super().check_deploy(source, deploy, before)

    def check_state(self) -> None:
        self._check_bugs()
        if self.disruption != "rename":
            super().check_state()
            newest = self.state.secrets["smtp"].versions[-1].version
            is_current = self.state.live_revision("web").secrets[0].version == newest
            require(is_current, 1, "a password that was rotated is back")
        if not self.find_running_bugs():
            self.last_good = self.facts["prod"].commit

    def _check_bugs(self) -> None:
        require(not self.find_running_bugs() & self.removed, 8, "the bug is back")

    def describe(self) -> object:
        if self.disruption == "rename":
            return self.disruption
        oracle = self.bugs, self.removed, self.last_good, self.disruption
        return oracle, super().describe()

    def list_events(self, max_commits: int) -> Iterator[str]:
        if self.disruption == "rename":
            return
        prod, head = self.facts["prod"], self.bugs[-1]
        if len(self.commits) + bool(self.disruption) < max_commits:
            yield from ("push fix", "push feature") if head else ("push bug", "push loud-bug")
            if any(bug.is_loud for bug in head):
                yield "push readme"
        for name, facts in self.facts.items():
            if facts.watched:
                is_loud = any(bug.is_loud for bug in self.find_running_bugs(name))
                yield f"{'fail' if is_loud else 'pass'}-watch {name}"
                if facts.is_held and not is_loud:  # the old version may fail on the new schema
                    yield f"fail-watch {name}"
        waiting = self.find_commit(self.state.sources["prod"].head).number
        if "staging" in self.facts and waiting not in (prod.commit, *prod.approved):
            yield "approve prod"
        if prod.commit:
            yield "rollback prod"
        if self.find_running_bugs() and prod.commit > self.last_good + 1:
            yield "rollback-to prod"
        if prod.is_held and not head:
            yield "resume prod"
        if not self.disruption and 1 < len(self.commits) < max_commits:
            yield "restore prod"
            # Only in a first watch that must fail: each of these doubles the states that follow it.
            is_loud = any(bug.is_loud for bug in self.find_running_bugs())
            if prod.watched and is_loud and len(self.commits) <= max_commits - 2:
                yield from ("rotate-and-restart prod", "reboot prod")
            if prod.is_held or prod.asked is not None:
                yield "rename prod"

    async def push(self, kind: str) -> None:
        number, bugs = len(self.commits), self.bugs[-1]
        if kind.endswith("bug"):
            bugs |= {Bug(number, is_loud=kind == "loud-bug")}
        elif kind == "fix":
            bugs -= {max(bugs)}
        self.bugs += (bugs,)
        self.commits += (Commit(number, self.commits[-1].version if kind == "readme" else number),)

    async def rollback(self, source: str, to: str = "") -> None:
        before = self.find_running_bugs()
        await super().rollback(source, to)
        self.removed_last = before - self.find_running_bugs()
        self.removed |= self.removed_last

    async def rollback_to(self, source: str) -> None:
        """Roll back to the last good release, which must be possible."""
        try:
            await self.rollback(source, self.commits[self.last_good].sha)
        except MillError as error:
            require(False, 4, f"the last good release is out of reach: {error}")

    async def fail_watch(self, source: str) -> None:
        if (watch := self.find_watch(source)) and watch.origin.kind == "rollback":
            self.removed -= self.removed_last
        await super().fail_watch(source)

    async def resume(self, source: str) -> None:
        await super().resume(source)
        self.removed -= self.bugs[-1]

    async def rotate_and_restart(self, source: str) -> None:
        """Set a new password during a watch, and restart the service as mill advises."""
        self.set_secret()
        self.disruption = "restart"
        await self._interfere_with_watch(
            source, self.start(RestartRequest(["web"], DeployTrigger(kind="restart")))
        )

    async def reboot(self, source: str) -> None:
        self.disruption = "reboot"
        await self._interfere_with_watch(source, self._restart_containers())

    async def _restart_containers(self) -> None:
        for alloc in list(self.state.active_allocs_of_service("web")):
            if alloc.standby:
                self.submit(watches.make_standby_stop(alloc))
                self.submit(c.SetAllocStatus(alloc=alloc.id, status="stopped", was="stopping"))
            else:
                self.submit(c.SetAllocStatus(alloc=alloc.id, status="failed", was=alloc.status))
                self.start_container("", "web", alloc.node, 0)

    async def _interfere_with_watch(self, source: str, event: Awaitable[object]) -> None:
        """Replace the watched containers. The new ones need a whole period of the same watch."""
        watch, now_ms = self.find_watch(source), self.state.time_ms
        await event
        after = self.find_watch(source)
        require(after is not None and after.id == watch.id, 5, "the watch has ended")
        end_ms = watches.find_watch_end_ms(self.state, after)
        require(end_ms > now_ms + WATCH_MS, 5, "the watch passes containers that it has not seen")

    async def restore(self, _source: str) -> None:
        """Back the cluster up, lose it, and restore it on a new node."""
        lost, cluster = self.state, PlanningCluster()
        cluster.add_node("node-1", 1)
        self.state = msgspec.structs.replace(
            cluster.state, time_ms=lost.time_ms + 1, images=lost.images
        )
        backup = DecryptedBackup(KEY, extract_backup_contents(lost))
        await restore_backup(self, backup, KEY, os.urandom, ClusterRestore())
        for service in self.state.services:
            self.start_container("", service, "node-1", 0)
        self.submit(c.FinishRestore())
        self.disruption = "restore"
        for name in self.facts:
            self.update(name, watched=None)
        await self.poll_sources("staging")

    async def rename(self, name: str) -> None:
        """Rename a source as `mill cluster apply --prune` does. No event follows."""
        old = self.state.sources[name]
        if source_removal.find_pause_ended_by_removal(self.state, old):
            raise Conflict("the file needs --overwrite")
        self.submit(c.RemoveSource(name, release=True))
        self.submit(c.PutSource(Source(name="production", url=old.url, path=old.path)))
        self.submit(c.SetReleaseGates("production", old.gates, was=None))
        self.disruption = "rename"
        await self.poll_sources("production")


class HotfixWorld(BugWorld):
    """A world in which a hotfix repairs the running bugs, or adds one, and may be discarded.

    `hotfixes` has the bugs of each. `good` are the versions that have run and were neither rolled
    back nor discarded, oldest first. Here, every watch passes unless it finds a loud bug.
    """

    hotfixes: tuple[frozenset[Bug], ...] = ()
    good: tuple[int, ...] = (0,)

    def find_running_bugs(self, source: str = "prod") -> frozenset[Bug]:
        version = self.find_running(source)
        return self.bugs[version] if version < HOTFIX else self.hotfixes[version - HOTFIX]

    def find_task_version(self, source: str, _commit: int) -> int | None:
        return self.find_running(source)

    def describe(self) -> object:
        return self.hotfixes, self.good, super().describe()

    def list_events(self, max_commits: int) -> Iterator[str]:
        is_held = self.facts["prod"].is_held
        if len(self.commits) + len(self.hotfixes) < max_commits:
            yield from ("push fix" if self.bugs[-1] else "push bug", "push readme")
            yield from (
                ("hotfix fix",) if self.find_running_bugs() else ("hotfix bug", "hotfix loud")
            )
        if self.find_running("prod") >= HOTFIX and not is_held:
            yield "discard prod"
        if len(self.good) > 1:
            yield "rollback prod"
        if is_held and not self.bugs[-1]:
            yield "resume prod"

    def check_state(self) -> None:
        super().check_state()
        if (version := self.find_running("prod")) != self.good[-1]:
            self.good += (version,)

    async def hotfix(self, kind: str) -> None:
        version = HOTFIX + len(self.hotfixes)
        self.hotfixes += (frozenset(() if kind == "fix" else {Bug(version, kind == "loud")}),)
        image = f'image = "registry.test/web@{make_digest(version)}"'
        text = MANIFEST % {"suffix": "", "image": image}
        await self.start(DeployRequest(files={"app.mill": text.encode()}))
        if kind == "loud":
            await self.fail_watch("prod")
            self.removed |= self.hotfixes[-1]

    async def discard(self, source: str) -> None:
        names = running.list_workloads_of_same_hotfix(self.state, source, "web")
        commit = await self.read_commit(None, "", source, self.commits[-1].sha)
        await LeaderLoopSupervisor._start_commit_deploy(
            self, self.state.sources[source], commit, SyncOptions(discards=tuple(names))
        )
        require(not self.state.tasks["report"].diverged, 4, "a part of the hotfix still runs")
        while self.good[-1] >= HOTFIX:
            self.removed |= self.hotfixes[self.good[-1] - HOTFIX]
            self.good = self.good[:-1]

    async def rollback(self, source: str, to: str = "") -> None:
        self.good = tuple(version for version in self.good if version != self.good[-1])
        expected = self.good[-1]
        # Undoing a fix asks for its bug.
        self.removed -= (
            self.bugs[expected] if expected < HOTFIX else self.hotfixes[expected - HOTFIX]
        )
        try:
            await super().rollback(source, to)
        except MillError as error:
            require(False, 4, f"the last good release is out of reach: {error}")
        require(
            self.find_running(source) == expected, 8, "another release than the last good one runs"
        )


async def run_events(events: str, *, is_gated: bool = False) -> World:
    """Return the world after some events. It has bugs if they push one."""
    kind = BugWorld if "bug" in events else World
    if kind is BugWorld and "hotfix" in events:
        kind = HotfixWorld
    world = await create_world(is_gated=is_gated or "staging" in events, kind=kind)
    for event in events.split("; "):
        await world.run_event(event)
    return world
