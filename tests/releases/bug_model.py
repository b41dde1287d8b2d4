"""The model with an oracle that mill cannot see: bugs, which a commit inherits from its parent.

A watch finds a loud bug, and only a person finds a quiet one. That person is sensible: rolls back,
with or without `--to`, pushes a fix, and resumes only then. Others merge and approve at any time.
The check is the eighth promise: a bug that a rollback has removed stays out.
"""

from __future__ import annotations

import os
from collections.abc import Awaitable, Iterator
from typing import Any, NamedTuple

import msgspec

from reconciler.alarms.rollback_announcements import list_rollback_announcements
from reconciler.errors import Conflict, MillError
from reconciler.executor.checkout_listings import CheckoutListing, index_files, pack_listing
from reconciler.executor.leader.admission.change_requests import (
    RestartRequest,
    SourceRollbackRequest,
)
from reconciler.executor.leader.cluster_backup import DecryptedBackup, restore_backup
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.backup_contents import extract_backup_contents
from reconciler.fsm.cluster_restore import ClusterRestore
from reconciler.fsm.deploy_ids import deploy_order
from reconciler.fsm.images import strip_cluster_registry_prefix
from reconciler.fsm.state_records import Deploy, DeployTrigger, Source
from reconciler.git.reader.reader_messages import CommitHistory, CommitManifests, ListBuildContext
from reconciler.git.sources.hotfix_repositories import HotfixRepositories
from reconciler.git.sources.source_sync import SourceSync
from reconciler.node.leadership import LeaderLoopSupervisor
from reconciler.oci.build_context import FILE_MODE, BuildContextEntry
from reconciler.plan.releases import running, source_removal
from reconciler.plan.releases.sync_requests import SyncOptions, identify_manual_changes
from reconciler.plan.watch import periods
from reconciler.plan.watch.standbys import make_standby_stop
from tests.plan.cluster import PlanningCluster
from tests.releases.model import (
    ADA,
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
                self.submit(make_standby_stop(alloc))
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
        end_ms = periods.find_period_ends_ms(self.state, after)["web"]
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


class Tree(NamedTuple):
    """The files of a commit. `cart` is `bug`, the hotfix's `fix`, or a `rewrite` without bugs."""

    cart: str = "bug"
    feature: int = 0
    has_task: bool = True

    def list_entries(self) -> list[BuildContextEntry]:
        files = {"cart.py": self.cart, "feature.py": str(self.feature)}
        return [
            BuildContextEntry(path, FILE_MODE, text.encode().hex()) for path, text in files.items()
        ]


class Hotfix(NamedTuple):
    """A hotfix of the commit `base`, which began when the branch was at `head`.

    `resolved` is the commit that a user has declared to have the fix, or 0.
    """

    deploy: str
    base: int
    head: int
    hold: bool
    resolved: int = 0


class HotfixTableWorld(World):
    """A world whose first commit has a bug, which a hotfix repairs while others push.

    It checks the ninth promise, and each row of the hotfixes' table in `release-rules.md`. Commits
    wait while the source is suspended. `is_hotfixed` is what the oracle expects.
    """

    trees: tuple[Tree, ...] = (Tree(),)
    last_hotfix: Hotfix | None = None
    is_hotfixed = is_restored = False

    def open_repositories(self) -> HotfixRepositories:
        return HotfixRepositories(self, self, lambda _: None)

    async def read_commit(
        self, location: Any, branch: str, path: str, sha: str, **_: object
    ) -> CommitManifests:
        commit = await super().read_commit(location, branch, path, sha)
        if self.trees[self.find_commit(sha).number].has_task:
            return commit
        text = commit.files["app.mill"].partition(b"task")[0]
        return msgspec.structs.replace(commit, files=commit.files | {"app.mill": text})

    async def list_build_context(self, query: ListBuildContext) -> list[BuildContextEntry]:
        return self.trees[self.find_commit(query.commit).number].list_entries()

    async def list_commits_between(
        self, _location: Any, _branch: str, old: str, new: str, _credentials: Any
    ) -> CommitHistory:
        return CommitHistory(tuple(c.sha for c in reversed(self.commits) if old < c.sha <= new))

    def describe(self) -> object:
        hotfix = self.last_hotfix and self.last_hotfix[1:]
        oracle = self.trees, hotfix, self.is_hotfixed, self.is_restored
        if "report" not in self.state.tasks:
            return oracle, self.facts["prod"]
        return oracle, super().describe()

    def list_events(self, max_commits: int) -> Iterator[str]:
        prod, head = self.facts["prod"], self.trees[-1]
        if len(self.commits) < max_commits and head.has_task:
            yield from ("push feature", "push readme", "push rewrite", "push removal")
            yield "push fix" if head.cart == "bug" else "push revert"
        if self.is_hotfixed and head.cart == "rewrite" and not self.last_hotfix.resolved:
            yield "resolve prod"
        yield "resume prod" if prod.is_suspended else "suspend prod"
        if self.last_hotfix is None and self._has_bug():
            yield from ("hotfix plain", "hotfix hold")
        elif self.last_hotfix and not prod.is_suspended:
            if self.is_hotfixed:
                yield "discard prod"
            elif not self.is_restored:
                yield "restore-hotfix prod"

    def _has_bug(self) -> bool:
        version = self.find_running("prod")
        return version != HOTFIX and self.trees[version].cart == "bug"

    async def push(self, kind: str) -> None:
        number, tree = len(self.commits), self.trees[-1]
        changes = {"feature": {"feature": number}, "removal": {"has_task": False}, "readme": {}}
        changes["revert"] = {"cart": "bug"}
        self.trees += (tree._replace(**changes.get(kind, {"cart": kind})),)
        self.commits += (Commit(number, self.commits[-1].version if kind == "readme" else number),)

    async def hotfix(self, kind: str) -> None:
        """Deploy the live commit with the fix and an untracked file. Its image is built already."""
        base = self.find_commit(self.state.sources["prod"].applied)
        files = (await self.read_commit(None, "", "prod", base.sha)).files | {"./": b"f" * 64}
        entries = self.trees[base.number]._replace(cart="fix").list_entries()
        entries.append(BuildContextEntry("notes.txt", FILE_MODE, "ff"))
        listing = pack_listing(CheckoutListing(index_files(entries), ("notes.txt",)))
        image = (await self.parse_manifest(files)).manifest.services[0].image
        repository, _, tag = strip_cluster_registry_prefix(image).partition(":")
        digest = make_digest(HOTFIX)
        self.submit(
            c.PushImage(
                repository=repository, tag=tag, digest=digest, size_bytes=1, nodes=("node-1",)
            )
        )
        listings = {} if kind == "unlisted" else {"f" * 64: listing}
        request = DeployRequest(files=files, listings=listings, hold=kind == "hold")
        deploy = await self.start(request)
        self.last_hotfix = Hotfix(deploy, base.number, self.commits[-1].number, request.hold)
        self.is_hotfixed = True

    async def discard(self, source: str) -> None:
        sync = SourceSync(source, self.make_controller()._dependencies)
        changes = tuple(identify_manual_changes(self.state, source))
        await sync.recorder.add_request(SyncOptions(discard_hotfix=True, discarded_changes=changes))
        await sync.poll()
        self.is_hotfixed = False

    async def resolve(self, source: str) -> None:
        head = self.commits[-1]
        self.submit(c.ResolveHotfix(source, (self.last_hotfix.deploy,), head.sha))
        self.last_hotfix = self.last_hotfix._replace(resolved=head.number)

    async def restore_hotfix(self, source: str) -> None:
        """Roll back to the hotfix, and resume the source at once."""
        await self.start(SourceRollbackRequest(source, self.last_hotfix.deploy, ADA))
        require(self.find_running(source) == HOTFIX, 9, "a rollback was held")
        await self.make_controller().requests.resume(source, "ada")
        self.is_hotfixed = self.is_restored = True

    def check_deploy(self, source: str, deploy: Deploy, before: int | None) -> None:
        """Do nothing, because `check_state` follows each poll."""

    def _find_row(self, hotfix: Hotfix) -> int:
        """Return the number of the row for the head, or 0 if the head would replace nothing."""
        head = self.commits[-1]
        has_bug = self.trees[-1].cart == "bug"
        if hotfix.resolved and not has_bug:
            return 2
        if self.trees[hotfix.base].has_task and not self.trees[-1].has_task:
            return 1
        if head.version == self.commits[hotfix.base].version and not self.is_restored:
            return 0
        if not has_bug and any(tree.cart == "fix" for tree in self.trees[hotfix.base + 1 :]):
            return 2
        if head.number <= hotfix.head:
            return 3
        return 4 if hotfix.hold or hotfix.resolved else 5

    def check_state(self) -> None:
        source, head = self.state.sources["prod"], self.commits[-1]
        is_polled = not self.facts["prod"].is_suspended
        row = self._find_row(self.last_hotfix) if self.is_hotfixed and is_polled else 0
        if self.is_hotfixed and row != 5:
            require(not self._has_bug(), 9, "the bug is back")
        if row in (2, 5):
            self.is_hotfixed = False
            newest = max(self.state.deploys.values(), key=deploy_order)
            announced = list_rollback_announcements(self.state, "team", self.state.time_ms)
            is_announced = any(item.deploy == newest.id for item in announced)
            require(is_announced == (row == 5), 9, f"the notification of row {row} is wrong")
        require(not source.quarantined, 9, "a commit counts as rolled back")
        if is_polled:
            status = "held" if row in (1, 3, 4) else "synced"
            require(source.status == status, 9, f"row {row} is {source.status}: {source.reason}")
        if is_polled or self.is_hotfixed:
            version = HOTFIX if self.is_hotfixed else head.version
            require(self.find_running("prod") == version, 9, f"row {row} runs another version")


async def run_events(events: str, *, is_gated: bool = False) -> World:
    """Return the world after some events. It has bugs if they push one."""
    kind = BugWorld if "bug" in events else World
    if kind is BugWorld and "hotfix" in events:
        kind = HotfixWorld
    if "hotfix plain" in events or "hotfix hold" in events:
        kind = HotfixTableWorld
    world = await create_world(is_gated=is_gated or "staging" in events, kind=kind)
    for event in events.split("; "):
        await world.run_event(event)
    return world
