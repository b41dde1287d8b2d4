"""A model for the exhaustive test: two sources on one branch, and the promises that they keep.

The source controller, admission and `apply` are the real ones. Containers and builds finish at
once, and a watch ends only if an event says so. Each poll starts without the controller's caches,
as after a change of leader, so a world is one immutable value.
"""

from __future__ import annotations

import copy
import hashlib
import os
from collections.abc import Callable, Iterator, Mapping
from dataclasses import dataclass, replace
from functools import cache
from typing import Any, NamedTuple

import msgspec

from reconciler.alarms.rollback_announcements import list_rollback_announcements
from reconciler.errors import MillError
from reconciler.executor.leader.admission.change_requests import (
    RollbackRequest,
    SourceRollbackRequest,
)
from reconciler.executor.leader.admission.deploy_admission import DeployAdmission
from reconciler.executor.leader.builds import revise_deploy_command_after_builds
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.apply import apply
from reconciler.fsm.apply_images import images_still_to_build
from reconciler.fsm.codec import LogEntry
from reconciler.fsm.images import strip_cluster_registry_prefix
from reconciler.fsm.secret_encryption import encrypt_with_new_nonce
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, DeployFailure, DeployTrigger, ReleaseGates, Source
from reconciler.git.reader.reader_messages import BranchUnchanged, CommitManifests
from reconciler.git.sources.release_gate_evaluator import ReleaseGateDependencies
from reconciler.git.sources.source_controller import SourceController
from reconciler.git.sources.source_sync import SourceSync
from reconciler.language.read import read_manifest
from reconciler.node.leadership import LeaderLoopSupervisor
from reconciler.plan.releases import status
from reconciler.plan.releases.history import find_release_history
from reconciler.plan.releases.running import find_service_difference
from reconciler.plan.releases.sync_requests import SyncOptions
from reconciler.plan.watch import handover
from reconciler.plan.watch.revert_commands import make_revert_commands
from reconciler.plan.watch.revert_plan import plan_deploy_revert
from tests.plan.cluster import PlanningCluster

WATCH_MS = 60_000
ADA = DeployTrigger(kind="rollback", author="ada")
MANIFEST = """
service "web%(suffix)s" {
  %(image)s
  port  = 80
  watch = "1m"; standby = true
  env { PASSWORD = "${secret(smtp)}" }
  route "shop%(suffix)s.example.com" { }
}
task "report%(suffix)s" {
  %(image)s
  schedule = "0 3 * * *"
}
"""
KEY = bytes(32)
HOTFIX = 99
"""The version of a hotfix. The versions of commits are numbered from 0."""


class BrokenPromiseError(AssertionError):
    """The last event has broken a promise. The message starts with the promise's number."""


class Commit(NamedTuple):
    """A commit. One that changes only the README has the version of the commit before it."""

    number: int
    version: int
    is_revert: bool = False

    @property
    def sha(self) -> str:
        return f"{self.number + 1:x}" * 40


@dataclass(frozen=True)
class Facts:
    """What has been done to a source, recorded independently of mill.

    `undone` are the versions that were rolled back, and `asked` is the head at which a user has
    since resumed the source. `failed_targets` are the versions to which a rollback was undone.
    `watched` is the version whose watch is running, with the version and the commit before it.
    `passed` are the versions that have completed a watch.
    """

    commit: int = 0
    is_suspended: bool = False
    is_held: bool = False
    undone: frozenset[int] = frozenset()
    undone_commits: frozenset[int] = frozenset()
    failed_targets: frozenset[int] = frozenset()
    asked: int | None = None
    approved: frozenset[int] = frozenset()
    watched: tuple[int, int, int] | None = None
    passed: frozenset[int] = frozenset({0})


def make_digest(version: int) -> str:
    return f"sha256:{version:064x}"


def _suffix(source: str) -> str:
    return "" if source == "prod" else f"-{source}"


@cache
def _render(commit: Commit, source: str) -> dict[str, bytes]:
    text = MANIFEST % {"suffix": _suffix(source), "image": "build { }"}
    return {
        "app.mill": text.encode(),
        "./": hashlib.sha256(repr(commit).encode()).hexdigest().encode(),
    }


@cache
def _parse(files: tuple[tuple[str, bytes], ...]) -> Any:
    return read_manifest(dict(files), {})


class World:
    """The cluster, the repository and the facts. It is also the controller's ledger and clock."""

    is_leader = True
    agents = None

    def __init__(
        self, state: State, commits: tuple[Commit, ...], facts: Mapping[str, Facts]
    ) -> None:
        self.state, self.commits, self.facts = state, commits, dict(facts)
        self.clock = self.ledger = self.deploys = self

    def copy(self) -> World:
        other = copy.copy(self)
        World.__init__(other, self.state, self.commits, self.facts)
        return other

    def update(self, source: str, **changes: Any) -> None:
        self.facts[source] = replace(self.facts[source], **changes)

    # -- the outside world -------------------------------------------------------------------------

    def wall_ms(self) -> int:
        return self.state.time_ms

    def submit(self, command: c.AnyCommand, delay_ms: int = 1) -> int:
        entry = LogEntry(self.state.time_ms + delay_ms, command)
        self.state, rejection = apply(self.state, self.state.index + 1, entry)
        assert rejection is None, rejection
        return self.state.index

    async def propose_command(self, command: c.AnyCommand) -> int:
        return self.submit(command)

    async def read_state(self) -> State:
        return self.state

    async def wait_until(self, condition: Callable[[State], bool]) -> State:
        assert condition(self.state)
        return self.state

    async def parse_manifest(self, files: Mapping[str, bytes], *_: object) -> Any:
        return _parse(tuple(files.items()))

    async def poll(self, location: Any, _branch: str, path: str, last: str, **_: object) -> Any:
        head = self.commits[-1].sha
        return (
            BranchUnchanged(head)
            if last == head
            else await self.read_commit(location, "", path, head)
        )

    async def read_commit(
        self, _location: Any, _branch: str, path: str, sha: str, **_: object
    ) -> CommitManifests:
        commit = self.find_commit(sha)
        subject = "Revert" if commit.is_revert else "Change"
        return CommitManifests(sha, _render(commit, path), subject=subject)

    async def is_ancestor(
        self, _location: Any, _branch: str, old: str, new: str, **_: object
    ) -> bool:
        return old <= new

    def open_repositories(self) -> Any:
        """Return the reader with which admission compares hotfixes, if the commits have files."""
        return None

    def find_commit(self, sha: str) -> Commit:
        return self.commits[int(sha[0], 16) - 1]

    async def start(self, request: Any) -> str:
        """Admit a deploy and run it to its end, as the pipeline does."""
        repositories = self.open_repositories()
        admission = DeployAdmission(
            self.read_state, self, None, None, now_ms=self.wall_ms, repositories=repositories
        )
        admitted = await admission.admit(self.state, request)
        for command in admitted.store_commands:
            self.submit(command)
        deploy_id = f"d-{self.submit(admitted.start)}"
        self._build_images(self.state.deploys[deploy_id])
        for command in handover.review_built_deploy(self.state, self.state.deploys[deploy_id]):
            self.submit(command)
        deploy = self.state.deploys[deploy_id]
        if deploy.outcome != "running":
            outcome = "cancelled" if deploy.failure.cancelled else "rolled_back"
            self.submit(c.EndRollback(deploy_id, outcome))
            return deploy_id
        source = "staging" if "staging" in deploy.origin.source else "prod"
        before = self.find_running(source)
        for change in deploy.changes:
            for number, slot in enumerate(change.slots):
                if not slot.keep:
                    self.start_container(deploy_id, change.service, slot.node, number)
        self.submit(c.CommitDeploy(deploy_id))
        self._finish(deploy_id)
        self.check_deploy(source, deploy, before)
        return deploy_id

    def _build_images(self, deploy: Deploy) -> None:
        for image, name in images_still_to_build(self.state, deploy).items():
            digest = make_digest(self.find_commit(deploy.origin.commit).version)
            repository, _, tag = strip_cluster_registry_prefix(image).partition(":")
            self.submit(
                c.PushImage(
                    repository=repository, tag=tag, digest=digest, size_bytes=1, nodes=("node-1",)
                )
            )
            self.submit(c.FinishBuild(deploy.id, name, image, digest, 1))
        if revision := revise_deploy_command_after_builds(
            self.state, self.state.deploys[deploy.id]
        ):
            self.submit(revision)

    def start_container(self, deploy: str, service: str, node: str, slot: int) -> None:
        alloc = f"{service}-{self.state.index:06}"
        self.submit(
            c.ScheduleAlloc(alloc=alloc, service=service, node=node, slot=slot, deploy=deploy)
        )
        for was, now in (("pending", "starting"), ("starting", "running"), ("running", "healthy")):
            self.submit(c.SetAllocStatus(alloc=alloc, status=now, was=was))

    def _finish(self, deploy: str) -> None:
        self.submit(c.ConfirmDeployRoutes(deploy))
        for alloc in list(self.state.allocations.values()):
            if alloc.status == "stopping":
                self.submit(c.SetAllocStatus(alloc=alloc.id, status="stopped", was="stopping"))
        self.submit(c.FinishDeploy(deploy))

    def set_secret(self) -> None:
        value = encrypt_with_new_nonce(KEY, os.urandom, "smtp", "password")
        self.submit(c.SetSecret("smtp", value.nonce, value.sealed))

    def make_controller(self) -> SourceController:
        def start(source: Source, commit: CommitManifests, options: SyncOptions) -> Any:
            return LeaderLoopSupervisor._start_commit_deploy(self, source, commit, options)

        return SourceController(
            self,
            self.poll,
            start,
            lambda _: None,
            gate_readers=ReleaseGateDependencies(self),
        )

    async def poll_sources(self, *names: str) -> None:
        """Run one iteration of each source's loop, the earlier stage first."""
        controller = self.make_controller()
        for name in sorted(self.state.sources.keys() & names, reverse=True):
            await SourceSync(name, controller._dependencies).poll()

    # -- the oracle --------------------------------------------------------------------------------

    def find_running(self, source: str) -> int | None:
        """Return the version that a source's container runs."""
        allocs = self.state.active_allocs_of_service(f"web{_suffix(source)}")
        return next((int(alloc.digest[7:], 16) for alloc in allocs if alloc.live), None)

    def find_task_version(self, source: str, commit: int) -> int | None:
        """Return the task's version in the running release. The hotfix changes only the service."""
        version = self.find_running(source)
        return self.commits[commit].version if version == HOTFIX else version

    def find_watch(self, source: str) -> Deploy | None:
        deploys = self.state.deploys_in_post_deploy_watch()
        return next((d for d in deploys if d.find_service_change(f"web{_suffix(source)}")), None)

    def check_deploy(self, source: str, deploy: Deploy, before: int | None) -> None:
        facts, version = self.facts[source], self.find_running(source)
        if before not in (None, version):
            self.update(
                source,
                watched=(version, before, facts.commit),
                undone=facts.undone - {version},
                failed_targets=facts.failed_targets - {version},
            )
        is_back = version != before and version in facts.undone
        if deploy.origin.kind != "git":
            require(not is_back, 1, "a rollback has brought back what was rolled back")
            return
        commit = self.find_commit(deploy.origin.commit)
        is_asked_for = commit.is_revert or (
            facts.asked is not None
            and self.commits[facts.asked].version == commit.version
            and (commit == self.commits[-1] or commit.number not in facts.undone_commits)
        )
        require(not is_back or is_asked_for, 1, "a commit has brought back what was rolled back")
        is_older = commit.number != facts.commit and commit.number < (facts.asked or 0)
        require(not is_older, 8, "a commit from before the resumed head is deployed")
        require(not facts.is_suspended, 2, "a suspended source has deployed")
        require(not facts.is_held or version == before, 2, "a held source has deployed")
        if source == "prod" and "staging" in self.facts and commit.number != facts.commit:
            require(commit.number in facts.approved, 1, "a commit had no valid approval")
            has_passed = commit.version in self.facts["staging"].passed
            require(has_passed, 5, "a commit has not run on staging for its whole watch")
            self.update(source, approved=facts.approved - {facts.commit})
        self.update(source, commit=commit.number, is_held=False, asked=None)

    def check_state(self) -> None:
        for name, facts in self.facts.items():
            source, version = self.state.sources[name], self.find_running(name)
            shown = {item.status for item in status.list_source_conditions(self.state, source)}
            require(("suspended" in shown) == facts.is_suspended, 2, "the suspension is wrong")
            require((source.hold is not None) == facts.is_held, 2, "the hold is wrong")
            if version < HOTFIX or facts.is_held:  # a hotfix may hold a commit too
                require(("held" in shown) == facts.is_held, 2, "the status is wrong")
            approved = {self.find_commit(a.commit).number for a in source.gate_progress.approvals}
            require(facts.approved - {facts.commit} <= approved, 2, "an approval is lost")
            live = self.find_commit(status.find_live_commit(self.state, source))
            is_marked = find_service_difference(
                self.state, self.state.services[f"web{_suffix(name)}"]
            )
            require(live.number == facts.commit, 3, f"{name} names the wrong commit")
            require(is_marked or live.version == version, 3, f"{name} runs another version")

    def describe(self) -> object:
        """Return a value that is equal for worlds which differ only in ids and times."""
        return self.commits, tuple(
            (self.facts[name], *self._describe_source(name)) for name in self.facts
        )

    def _describe_source(self, name: str) -> tuple[object, ...]:
        source, history = self.state.sources[name], find_release_history(self.state, name)
        service, task = (
            self.state.services[f"web{_suffix(name)}"],
            self.state.tasks[f"report{_suffix(name)}"],
        )
        watch = self.find_watch(name)
        return (
            (source.head, source.applied, source.quarantined, source.resumed),
            source.hold and (source.hold.commit, source.hold.services),
            frozenset(approval.commit for approval in source.gate_progress.approvals),
            tuple(
                (r.commit, r.state, r.deploy.watch_ended_early) for r in history.releases.values()
            ),
            (len(history.rollbacks_since_last_release), history.undone_rollback is None),
            (
                tuple(r.digest for r in service.revisions),
                service.diverged,
                task.digest,
                task.diverged,
            ),
            watch and watch.origin.kind,
        )

    # -- events ------------------------------------------------------------------------------------

    async def run_event(self, event: str) -> None:
        """Run an event such as `rollback prod`, and the polls after it. Raises MillError if mill
        refuses it.
        """
        name, argument = event.split()
        await getattr(self, name.replace("-", "_"))(argument)
        await self.poll_sources("prod", "staging" if name == "push" else argument)
        self.check_state()

    def list_events(self, max_commits: int) -> Iterator[str]:
        """Yield the events that may have an effect now."""
        prod, is_gated = self.facts["prod"], "staging" in self.facts
        if len(self.commits) < max_commits:
            yield from ("push change", "push readme")
            if prod.is_held and self.commits[-1].version:
                yield "push revert"
        for name, facts in self.facts.items():
            if facts.watched:
                yield from (f"pass-watch {name}", f"fail-watch {name}")
        if is_gated and self.find_watch("staging"):
            yield "interrupt-watch staging"
        if (
            is_gated
            and (head := self.find_commit(self.state.sources["prod"].head).number) != prod.commit
        ):
            yield "withdraw prod" if head in prod.approved else "approve prod"
        yield "resume prod" if prod.is_suspended else "suspend prod"
        if prod.is_held and not prod.is_suspended:
            yield "resume prod"
        if len(self.state.services["web"].revisions) > 1:
            yield from ("rollback prod", "rollback-service prod")
        if (
            self.find_running("prod") != HOTFIX
            and HOTFIX not in prod.undone
            and (prod.is_held or not is_gated)
        ):
            yield "hotfix prod"

    async def push(self, kind: str) -> None:
        number = len(self.commits)
        versions = {"change": number, "readme": self.commits[-1].version, "revert": 0}
        self.commits += (Commit(number, versions[kind], is_revert=kind == "revert"),)

    async def pass_watch(self, source: str) -> None:
        """Let the period of a watch pass without a failure."""
        facts, watch = self.facts[source], self.find_watch(source)
        self.state = msgspec.structs.replace(self.state, time_ms=self.state.time_ms + WATCH_MS)
        self.update(source, watched=None)
        if watch is not None:
            self.submit(c.EndDeployWatch(watch.id))
            self.update(source, passed=facts.passed | {facts.watched[0]})

    async def interrupt_watch(self, source: str) -> None:
        watch = self.find_watch(source)
        self.submit(handover.make_early_watch_end(self.state, watch, "no capacity"), WATCH_MS)
        self.update(source, watched=None)

    async def fail_watch(self, source: str) -> None:
        """Let the watched version fail, so that mill rolls it back."""
        facts, watch = self.facts[source], self.find_watch(source)
        require(watch is not None, 5, "a watch has ended although its containers still run")
        (failed, before, commit), failure = (
            facts.watched,
            DeployFailure(reason="500s", service=f"web{_suffix(source)}"),
        )
        was_taken_over = not self.state.services[f"web{_suffix(source)}"].diverged
        changes = plan_deploy_revert(self.state, watch, self.state.allocations, failure.service)
        for command in make_revert_commands(self.state, watch, changes, failure):
            index = self.submit(command)
        self._finish(f"d-{index}")
        if self.find_running(source) is None:  # no old container could take over
            self.start_container("", failure.service, "node-1", 0)
        require(self.find_running(source) == before, 4, "an automatic rollback has changed nothing")
        self.update(source, watched=None, undone=facts.undone - {before})
        # A commit that took over a watched hotfix or rollback is undone with it.
        if watch.origin.kind == "git" or (watch.hold and watch.hold.commit) or was_taken_over:
            self.update(
                source, commit=commit, approved=facts.approved - ({facts.commit} - {commit})
            )
        if watch.origin.kind == "rollback":
            self.update(source, failed_targets=facts.failed_targets | {failed})
            text = self._find_announcement(f"d-{index}")
            require("is running again" in text, 4, "an undone rollback is not reported")
        elif watch.origin.kind == "git":
            earlier = [d for d in self.state.deploys.values() if d.origin.source == source]
            lost = {
                c.number
                for c in self.commits
                if c.version == failed
                and any(d.origin.commit == c.sha and d.committed for d in earlier)
            }
            self.update(
                source,
                undone=self.facts[source].undone | ({failed} - {self.commits[commit].version}),
                approved=self.facts[source].approved - lost,
            )
            require(
                watch.origin.commit[:7] in self._find_announcement(f"d-{index}"),
                6,
                "no commit is named",
            )

    def _find_announcement(self, deploy: str) -> str:
        items = list_rollback_announcements(self.state, "team", self.state.time_ms)
        texts = [item.alarm.summary for item in items if item.deploy == deploy]
        require(len(texts) == 1, 6, f"a rollback is announced {len(texts)} times")
        return texts[0]

    async def approve(self, source: str) -> None:
        sha = self.state.sources[source].head
        self.submit(c.ApproveCommit(source, sha, "lead", outlasts_later_commits=True))
        self.update(source, approved=self.facts[source].approved | {self.find_commit(sha).number})

    async def withdraw(self, source: str) -> None:
        sha = self.state.sources[source].head
        self.submit(c.WithdrawApproval(source, sha, "lead"))
        self.update(source, approved=self.facts[source].approved - {self.find_commit(sha).number})

    async def suspend(self, source: str) -> None:
        await self.make_controller().requests.suspend(source, "ada")
        self.update(source, is_suspended=True)

    async def resume(self, source: str) -> None:
        facts, head = self.facts[source], self.commits[-1].number
        await self.make_controller().requests.resume(source, "ada")
        if facts.is_suspended:
            self.update(source, is_suspended=False)
        else:
            self.update(source, is_held=False, asked=head)

    async def rollback(self, source: str, to: str = "") -> None:
        before, was_held = self.find_running(source), self.facts[source].is_held
        deploy = await self._roll_back(source, SourceRollbackRequest(source, to, ADA), bool(to))
        is_told = "already" in deploy.warnings[0] and "ada" in deploy.warnings[0]
        require(is_told == was_held, 7, "a second rollback does not mention the first")
        facts, commit = self.facts[source], self.find_commit(deploy.hold.commit).number
        expected = make_digest(self.find_task_version(source, commit))
        require(self.state.tasks["report"].digest == expected, 4, "a task is not rolled back")
        self.update(source, commit=commit, approved=facts.approved - {facts.commit})
        if facts.watched and self.find_running(source) == before:
            # The watch is that of an earlier rollback, and its failure does not undo this one.
            self.update(source, watched=(*facts.watched[:2], commit))

    async def rollback_service(self, source: str) -> None:
        await self._roll_back(source, RollbackRequest("web", None, ADA, hold=True))

    async def _roll_back(self, source: str, request: Any, is_named: bool = False) -> Deploy:
        before, task = self.find_running(source), self.state.tasks["report"].digest
        failed_targets = set() if is_named else self.facts[source].failed_targets - {before}
        deploy_id = await self.start(request)
        version, facts = self.find_running(source), self.facts[source]
        require(version not in failed_targets, 1, "a rollback that was undone is repeated")
        has_changed = (version, self.state.tasks["report"].digest) != (before, task)
        require(has_changed, 4, "a rollback has changed nothing")
        require(source in self._find_announcement(deploy_id), 6, "no source is named")
        self.update(
            source,
            is_held=True,
            asked=None,
            undone=facts.undone | {before} - {version},
            undone_commits=facts.undone_commits | {facts.commit},
        )
        return self.state.deploys[deploy_id]

    async def hotfix(self, _source: str) -> None:
        text = MANIFEST.partition("task")[0] % {
            "suffix": "",
            "image": f'image = "registry.test/web@{make_digest(HOTFIX)}"',
        }
        await self.start(DeployRequest(files={"app.mill": text.encode()}))


def require(condition: object, promise: int, message: str) -> None:
    if not condition:
        raise BrokenPromiseError(f"promise {promise}: {message}")


async def create_world(*, is_gated: bool, kind: type[World] = World) -> World:
    """Return a world that runs its first commit. With gates, `prod` needs staging and approval."""
    cluster = PlanningCluster()
    cluster.add_node("node-1", 1)
    names = ("staging", "prod") if is_gated else ("prod",)
    world = kind(cluster.state, (Commit(0, 0),), dict.fromkeys(names, Facts()))
    world.set_secret()
    for name in names:
        world.submit(c.PutSource(Source(name=name, url="https://git.test/app.git", path=name)))
    await world.poll_sources(*names)
    if is_gated:
        world.submit(
            c.SetReleaseGates("prod", ReleaseGates(after="staging", approval=True), was=None)
        )
    return world


class Exploration(NamedTuple):
    """The number of distinct worlds, the depth reached, and the first broken promise, if any."""

    worlds: int
    depth: int
    failure: str = ""


async def explore(
    start: World, depth: int, max_commits: int, should_stop: Callable[[], bool] = bool
) -> Exploration:
    """Run every order of up to `depth` events, breadth first, and merge equal worlds."""
    seen, frontier = {start.describe()}, [(start, ())]
    for level in range(depth):
        worlds, frontier = frontier, []
        for world, path in worlds:
            if should_stop():
                return Exploration(len(seen), level)
            for event in world.list_events(max_commits):
                successor = world.copy()
                try:
                    await successor.run_event(event)
                except MillError:
                    continue  # mill has refused the command, and nothing has changed
                except BrokenPromiseError as error:
                    return Exploration(
                        len(seen), level, f"{error}, after: {'; '.join((*path, event))}"
                    )
                if (key := successor.describe()) not in seen:
                    seen.add(key)
                    frontier.append((successor, (*path, event)))
    return Exploration(len(seen), depth)
