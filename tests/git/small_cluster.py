"""A single-node ledger, and a fake executor that deploys services without replicas through it.

The state machine and the ledger are real; there is no consensus and there are no containers. Each
manifest file is one service, and its text selects the outcome: `ok`, `invalid`, `ill` (rolls back),
`busy` and `away` (rejected until `finish` is set), `slow` (runs until then), `builds` (never
finishes building) or `#` (no service).
"""

from __future__ import annotations

import asyncio
from collections.abc import Mapping
from pathlib import PurePosixPath

from reconciler.errors import Conflict, Unavailable
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployFailure, DeployTrigger, ServiceChange, Source
from reconciler.git.reader.reader_messages import CommitManifests
from reconciler.language.source_text_and_errors import InvalidManifestError, Problem
from reconciler.language.spec import (
    HealthCheckSpec,
    ImageBuildSpec,
    ServiceSpec,
    encode_canonical_spec,
    spec_hash,
)
from reconciler.ledger.replicated_state import Ledger, StateMachine
from reconciler.plan.releases.obstacles import services_owned_by_source
from reconciler.plan.releases.sync_requests import SyncOptions
from reconciler.util.clock import RealClock


class InstantReplica:
    """A fake Raft replica that commits and applies each command at once."""

    def __init__(self, machine: StateMachine) -> None:
        self.machine = machine
        self.index = 0
        self.is_leader = True
        self.term = 1
        self.leader: str | None = "node-1"
        self.ledger: Ledger | None = None

    async def propose(self, command: bytes, timeout_s: float = 10.0) -> tuple[int, object]:
        await asyncio.sleep(0)
        self.index += 1
        result = self.machine.apply(self.index, command)
        assert self.ledger is not None
        self.ledger.notify_state_changed(self.index)
        return self.index, result

    async def read_index(self, timeout_s: float = 5.0) -> int:
        return self.index


def create_single_node_ledger() -> tuple[Ledger, InstantReplica]:
    """Return a ledger and the fake replica behind it."""
    replica = InstantReplica(StateMachine())
    replica.ledger = Ledger(replica, replica.machine, RealClock())
    return replica.ledger, replica


class ScriptedExecutor:
    """A fake executor whose deploys end as the manifest's text dictates. `requested_commits`
    records each attempt.
    """

    def __init__(self, ledger: Ledger) -> None:
        self.ledger = ledger
        self.finish = asyncio.Event()
        self.requested_commits: list[str] = []
        self.options = SyncOptions()
        self.illness = "web is ill"
        self._deploy_tasks: set[asyncio.Task[None]] = set()

    async def start(self, source: Source, commit: CommitManifests, options: SyncOptions) -> str:
        """Admit the commit and run its deploy in the background, or raise as the real executor
        does.
        """
        self.requested_commits.append(commit.sha)
        self.options = options
        texts = self.parse_service_texts(commit.files)
        for name, text in texts.items():
            if text == "invalid":
                raise InvalidManifestError(
                    [Problem(f"{name}.mill", 1, 1, "unknown word `invalid`")]
                )
        if "busy" in texts.values() and not self.finish.is_set():
            raise Conflict("node-1 has no memory left")
        if "away" in texts.values() and not self.finish.is_set():
            raise Unavailable("registry.example.com does not answer")
        origin = DeployTrigger(
            kind="git",
            source=source.name,
            commit=commit.sha,
            author=commit.author,
            subject=commit.subject,
        )
        index = await self.ledger.propose_command(
            c.StartDeploy(
                changes=await self._plan_changes(source, texts), origin=origin, budget_ms=1000
            )
        )
        task = asyncio.create_task(self._run_deploy(f"d-{index}", set(texts.values())))
        self._deploy_tasks.add(task)
        task.add_done_callback(self._deploy_tasks.discard)
        return f"d-{index}"

    def parse_service_texts(self, files: Mapping[str, bytes]) -> dict[str, str]:
        """Return each service's manifest text, by service name."""
        texts = {PurePosixPath(n).stem: d.decode().strip() for n, d in files.items()}
        return {name: text for name, text in texts.items() if text != "#"}

    async def _run_deploy(self, deploy: str, behaviours: set[str]) -> None:
        if "builds" in behaviours:  # the build never ends
            await self.ledger.wait_until(lambda state: state.deploys[deploy].outcome != "running")
            await self.ledger.propose_command(c.EndRollback(deploy, "cancelled"))
            return
        if "slow" in behaviours:
            await self.finish.wait()
        if "ill" in behaviours:
            failure = DeployFailure(reason=self.illness)
            await self.ledger.propose_command(c.RollBackDeploy(deploy, failure))
            await self.ledger.propose_command(c.EndRollback(deploy, "rolled_back"))
            return
        for command in (
            c.CommitDeploy(deploy),
            c.ConfirmDeployRoutes(deploy),
            c.FinishDeploy(deploy),
        ):
            await self.ledger.propose_command(command)

    async def _plan_changes(
        self, source: Source, texts: dict[str, str]
    ) -> tuple[ServiceChange, ...]:
        changes = []
        for name, text in sorted(texts.items()):
            spec = ServiceSpec(
                name=name,
                image=text,
                replicas=0,
                health=HealthCheckSpec(kind="running"),
                build=ImageBuildSpec(content="c") if text == "builds" else None,
            )
            live = self.ledger.state.live_spec(name)
            if live == spec:
                continue
            key = spec_hash(spec)
            await self.ledger.propose_command(c.StoreSpec(key, 0, 1, encode_canonical_spec(spec)))
            number = self.live_revision(name)
            changes.append(
                ServiceChange(
                    service=name,
                    action="update" if number else "create",
                    spec_hash=key,
                    from_revision=number,
                    to_revision=number + 1,
                    watch_ms=3_600_000 if number and text.startswith("watched") else 0,
                    owner=source.name,
                )
            )
        changes += [
            ServiceChange(service=name, action="remove", from_revision=self.live_revision(name))
            for name in services_owned_by_source(self.ledger.state, source.name)
            if name not in texts
        ]
        return tuple(changes)

    def live_revision(self, name: str) -> int:
        """Return the live revision of a service, or 0 if it has none."""
        service = self.ledger.state.services.get(name)
        return service.live if service else 0


def live_service_images(state: State) -> dict[str, str]:
    """Return the image of each live service, by service name."""
    specs = {name: state.live_spec(name) for name in sorted(state.services)}
    return {name: spec.image for name, spec in specs.items() if spec}
