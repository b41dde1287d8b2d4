"""Two states of a cluster that together show every form, and what each form must do."""

from __future__ import annotations

import os
from collections.abc import Awaitable, Callable
from typing import Any, NamedTuple, cast

from msgspec.structs import force_setattr

from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.volumes.backup_operations import BackupOperations
from reconciler.executor.leader.volumes.move_and_delete import VolumeMoveLoop, VolumeOperations
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import BackupSnapshot, HotfixComparison, ReleaseGates
from reconciler.git.reader.reader_messages import CommitHistory, CommitManifests
from reconciler.git.sources.hotfix_repositories import HotfixRepositories
from tests.api.admission_cluster import AdmissionCluster
from tests.api.cluster import CLUSTER_KEY, TOKENS
from tests.ui.gated_source import FIRST, SECOND, add_source, hold_at_gates
from tests.ui.sample_cluster import SampleCluster

GATES = ReleaseGates(
    checks=("test",), window="* 9-15 * * 1-4", approval=True, approvers=("t-admin",)
)
PROJECT = """project = "photos"
service "web" { image = "web:1"; memory = "64M" }
task "prune" { image = "prune:1"; memory = "64M"; schedule = "0 4 * * *" }
"""
ROLES = {
    "deploy": {"role": "deploy"},
    "project": {"role": "deploy", "project": "photos"},
    "read": {"role": "read"},
}
ADMIN, DEPLOY, PROJECT_TOO = ("admin",), ("admin", "deploy"), ("admin", "deploy", "project")
REASON = "checkout <fails>"


class FormCase(NamedTuple):
    """A form whose path begins with `path`, and the roles that may submit it.

    `has_acted` looks for the effect that the form names. `replace_target` changes what the form
    names, after which the old form must be refused, unless it still has exactly that effect.
    """

    path: str
    roles: tuple[str, ...]
    has_acted: Callable[[State], object]
    replace_target: Callable[[], Awaitable[object]] | None = None


class LinearRepository:
    """A repository whose head descends from every commit, and has another image of `site`."""

    async def read_commit(self, *arguments: Any, **_: object) -> CommitManifests:
        return CommitManifests(arguments[-1], {"a.mill": b'service "site" { image = "site:7" }'})

    poll = read_commit

    async def is_ancestor(self, *_: object, **__: object) -> bool:
        return True

    async def list_commits_between(self, *_: object) -> CommitHistory:
        return CommitHistory(())


class FormCluster:
    """A cluster with real admission, whose state can be saved and restored."""

    def __init__(self, admission: AdmissionCluster) -> None:
        self.admission, self.cluster = admission, admission.cluster
        self.node, self.sample = self.cluster.nodes[0], SampleCluster(self.cluster)
        self.propose = self.node.ledger.propose_command
        self.tokens = {"admin": TOKENS["admin"]}
        self._saved = self.node.state, 0

    def save(self) -> None:
        self._saved = self.node.state, len(self.cluster.log.entries)

    def restore(self) -> None:
        machine, _, applied = self.cluster.log.nodes[self.node.name]
        machine.state, applied[0] = self._saved
        del self.cluster.log.entries[applied[0] :]
        self.node.sources.synced.clear()
        self.node.sources.heads["website"] = FIRST

    async def prepare_calm_day(self) -> list[FormCase]:
        ledger, sample = self.node.ledger, self.sample
        # No agent is connected, so jobs start and never end.
        backups = BackupOperations(
            ledger, cast(Any, None), "node-1", CLUSTER_KEY, os.urandom, lambda _: ""
        )
        agents = AgentPool(
            ledger, "node-1", cast(Any, None), self.cluster.clock, is_leader=lambda: True
        )
        volumes = VolumeOperations(ledger, VolumeMoveLoop(ledger, agents, cast(Any, None)))
        backend = self.node.server.api.server_context.backend
        force_setattr(backend, "backups", lambda: backups)
        force_setattr(backend, "volumes", lambda: volumes)
        await sample.populate()
        assert (await self.admission.deploy(PROJECT)).status_code == 202
        await add_source(self.cluster)
        await sample.deploy(("thumbs",), "prod", "Live")
        await self.propose(c.SetReleaseGates("prod", GATES))
        await self.propose(c.SetReleaseGates("shop", ReleaseGates(protected=True)))
        self.node.sources.commits[FIRST] = b'service "new" { image = "new:1" }'
        await hold_at_gates(self.cluster, FIRST, GATES)
        good = await sample.deploy(("site",), "website", "Good", site="3")
        await sample.deploy(("site",), "website", "Bad", site="4")
        ids = {}
        for role, body in {**ROLES, "unused": {"role": "read"}}.items():
            created = (await self.admission.api.post("/v1/tokens", json=body)).json()
            self.tokens[role], ids[role] = created["token"], created["id"]
        del self.tokens["unused"]

        def deploy_newer() -> Awaitable[str]:
            return sample.deploy(("site",), "website", "Newer", site="5")

        def has_job(kind: str, snapshot: str = "") -> Callable[[State], object]:
            return lambda s: (
                (job := s.backups["db"].job) and (job.kind, job.snapshot) == (kind, snapshot)
            )

        def is_restarting(state: State) -> bool:
            return [(d.origin.kind, d.changes[0].service) for d in state.running_deploys()] == [
                ("restart", "site")
            ]

        def is_scaled(name: str, replicas: int) -> Callable[[State], object]:
            return lambda s: any(
                (change.service, len(change.slots)) == (name, replicas)
                for deploy in s.deploys.values()
                for change in deploy.changes
            )

        def is_rolling_back(state: State, release: str = "") -> bool:
            return any(
                (deploy.hold.reason, deploy.hold.release) == (REASON, release)
                and state.specs[deploy.changes[0].spec_hash].image.endswith("site:3")
                for deploy in state.running_deploys()
                if deploy.hold
            )

        return [
            FormCase("/services/site/restart", DEPLOY, is_restarting),
            FormCase("/services/site/rollback", DEPLOY, is_rolling_back, deploy_newer),
            FormCase("/services/shop/scale", ADMIN, is_scaled("shop", 4)),
            FormCase("/services/web-photos/scale", PROJECT_TOO, is_scaled("web-photos", 2)),
            FormCase(
                "/nodes/node-1/drain", ADMIN, lambda s: s.nodes["node-1"].status == "draining"
            ),
            FormCase("/volumes/db/backup", ADMIN, has_job("backup")),
            FormCase("/volumes/db/verify", ADMIN, has_job("verify", "s0"), self.back_up_again),
            FormCase("/volumes/db/restore", ADMIN, has_job("restore", "s0"), self.back_up_again),
            FormCase(
                "/sources/website/rollback",
                DEPLOY,
                lambda s: is_rolling_back(s, good),
                deploy_newer,
            ),
            FormCase("/sources/shop/sync", DEPLOY, lambda _: self.node.sources.synced),
            FormCase("/sources/shop/suspend", ADMIN, lambda s: s.sources["shop"].is_suspended),
            FormCase(
                "/sources/prod/approve",
                ADMIN,
                lambda s: [a.commit for a in s.sources["prod"].gate_progress.approvals] == [FIRST],
                lambda: hold_at_gates(self.cluster, SECOND, GATES),
            ),
            FormCase(
                f"/settings/tokens/{ids['unused']}/revoke",
                ADMIN,
                lambda s: ids["unused"] not in s.tokens,
            ),
            FormCase(
                "/tasks/prune-photos/spawn",
                PROJECT_TOO,
                lambda s: any(run.name == "prune-photos" for run in s.runs.values()),
            ),
            FormCase(
                "/tasks/stock/pause",
                DEPLOY,
                lambda s: (pause := s.tasks["stock"].pause) and pause.reason == REASON,
            ),
        ]

    async def prepare_incident(self) -> list[FormCase]:
        propose, api = self.propose, self.admission.api
        await self.roll_back_website()
        hotfix = await self.deploy_hotfix()
        await propose(c.RecordSourcePoll(name="website", status="held", head=FIRST))
        comparison = HotfixComparison(hotfix=hotfix, commit=FIRST, can_resolve=True)
        await propose(c.RecordPendingSync("website", None, (comparison,)))
        await propose(c.ApproveCommit("prod", FIRST, "t-admin"))
        await propose(c.SuspendSource("prod", "ada"))
        await propose(
            c.RecordSourcePoll(name="shop", status="failing", head=FIRST, quarantine=FIRST)
        )
        await api.post("/v1/tasks/prune-photos/pause")
        running = (await api.post("/v1/services/web-photos/restart?detach=true")).json()["id"]
        run = (await api.post("/v1/tasks/spawn", json={"task": "prune-photos"})).json()["id"]
        await propose(c.DrainNode("node-1"))
        await self.sample.fail_node("node-3")
        await api.put("/v1/alarms/source:shop/silence", json={"for": "1h"})

        def push(source: str, status: Any) -> Callable[[], Awaitable[object]]:
            return lambda: propose(c.RecordSourcePoll(name=source, status=status, head=SECOND))

        async def move_head() -> None:
            self.node.sources.heads["website"] = SECOND

        async def approve_second() -> None:
            await hold_at_gates(self.cluster, SECOND, GATES)
            await propose(c.ApproveCommit("prod", SECOND, "t-admin"))

        def has_withdrawn_only_first(state: State) -> bool:
            progress = state.sources["prod"].gate_progress
            expected = {progress.verdict.commit} - {FIRST}
            return {approval.commit for approval in progress.approvals} == expected

        return [
            FormCase(
                f"/deploys/{running}/cancel", PROJECT_TOO, lambda s: s.deploys[running].failure
            ),
            FormCase(f"/tasks/{run}/stop", PROJECT_TOO, lambda s: s.runs[run].status != "pending"),
            FormCase("/nodes/node-1/undrain", ADMIN, lambda s: s.nodes["node-1"].status == "ready"),
            FormCase(
                "/volumes/thumbs/forget",
                ADMIN,
                lambda s: s.volumes["thumbs"].node != "node-3",
                lambda: propose(c.SetNodeStatus("node-3", "ready")),
            ),
            FormCase(
                "/sources/shop/release",
                ADMIN,
                lambda s: self.node.sources.synced and s.sources["shop"].head == FIRST,
                push("shop", "failing"),
            ),
            FormCase("/sources/prod/resume", ADMIN, lambda s: not s.sources["prod"].is_suspended),
            FormCase(
                "/sources/website/resolve",
                DEPLOY,
                lambda s: s.deploys[hotfix].resolutions,
                move_head,
            ),
            FormCase(
                "/sources/website/discard",
                DEPLOY,
                lambda _: (
                    [options.discards for _, options in self.node.sources.synced] == [("site",)]
                ),
                lambda: propose(c.RemoveSource("website")),
            ),
            FormCase("/sources/prod/withdraw", ADMIN, has_withdrawn_only_first, approve_second),
            FormCase(
                "/tasks/prune-photos/unpause",
                PROJECT_TOO,
                lambda s: not s.tasks["prune-photos"].pause,
            ),
            FormCase(
                "/alarms/node:node-3/silence",
                DEPLOY,
                lambda s: "node:node-3" in s.silences,
            ),
            FormCase(
                "/alarms/source:shop/unsilence",
                DEPLOY,
                lambda s: "source:shop" not in s.silences,
            ),
        ]

    async def deploy_hotfix(self) -> str:
        response = await self.admission.deploy(
            'service "site" { image = "site:6"; memory = "64M" }'
        )
        assert response.status_code == 202, response.text
        repositories = HotfixRepositories(self.node.ledger, LinearRepository(), lambda _: None)
        admission = self.node.server.api.server_context.backend.deploys.admission
        force_setattr(admission, "repositories", repositories)
        return response.json()["id"]

    async def roll_back_website(self) -> None:
        started = await self.admission.api.post(
            "/v1/sources/website/rollback?detach=true", json={"reason": REASON}
        )
        await self.admission.finish_deploy(started.json()["id"])

    async def back_up_again(self) -> None:
        snapshots = self.node.state.backups["db"].snapshots
        newer = BackupSnapshot(id="newer", at_ms=self.cluster.clock.wall_ms())
        await self.propose(c.BeginBackupJob(job="b", kind="backup", volume="db", node="node-2"))
        await self.propose(c.EndBackupJob(volume="db", job="b", snapshots=(*snapshots, newer)))
