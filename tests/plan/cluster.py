"""A cluster state for planner tests, in which every change goes through the real `apply`."""

from __future__ import annotations

import hashlib
from dataclasses import dataclass, field

import msgspec

from reconciler.fsm import commands as c
from reconciler.fsm.apply import apply
from reconciler.fsm.codec import LogEntry
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ENDED_STATUSES, DeployTrigger, ServiceChange
from reconciler.language.spec import (
    EnvVar,
    HealthCheckSpec,
    Route,
    SecretRef,
    ServiceSpec,
    encode_canonical_spec,
    spec_hash,
)
from reconciler.plan.deploy_plan import DeployPlan, make_deploy_plan
from reconciler.plan.diff import MANUAL_OWNER, DesiredService
from reconciler.plan.watch.handover import find_inherited_services, review_built_deploy
from reconciler.plan.watch.planner import with_watches
from reconciler.versioned_structs import FORMAT

GIB = 1 << 30


def make_service(name: str, **fields: object) -> ServiceSpec:
    """Return a service spec with a port, a tenth of a core and 128 MiB of memory."""
    defaults: dict[str, object] = {
        "image": f"registry.example.com/{name}:v1",
        "port": 8080,
        "cpu_milli": 100,
        "memory_bytes": GIB // 8,
        "health": HealthCheckSpec(kind="tcp"),
        "requests_standby": bool(fields.get("watch_ms") and fields.get("standby", True)),
    }
    return ServiceSpec(name=name, **{**defaults, **fields})


def make_routes(host: str, path: str = "/") -> tuple[Route, ...]:
    return (Route(host=host, path=path),)


def make_secret_env(key: str, name: str) -> EnvVar:
    return EnvVar(key, (SecretRef(name),))


def fake_digest(spec: ServiceSpec, build: int = 1) -> str:
    """Return a digest for the spec's image. A different `build` simulates a moved tag."""
    return "sha256:" + hashlib.sha256(f"{spec.image} {build}".encode()).hexdigest()


@dataclass
class PlanningCluster:
    """Builds a cluster state from commands only. A rejected command fails the test."""

    state: State = field(default_factory=State)
    _id_counter: int = 0

    def submit(self, command: c.AnyCommand) -> State:
        entry = LogEntry(self.state.time_ms + 1, command)
        self.state, rejection = apply(self.state, self.state.index + 1, entry)
        assert rejection is None, rejection
        return self.state

    def add_node(
        self,
        name: str,
        number: int,
        cpu_milli: int = 4000,
        memory_bytes: int = 8 * GIB,
        format: int = FORMAT,
    ) -> None:
        self.submit(
            c.RegisterNode(
                name=name,
                number=number,
                api="",
                agent="",
                cpu_milli=cpu_milli,
                memory_bytes=memory_bytes,
                format=format,
            )
        )

    def set_secret(self, name: str) -> None:
        self.submit(c.SetSecret(name, b"n" * 12, name.encode()))

    def plan(
        self, *specs: ServiceSpec, owner: str = MANUAL_OWNER, prune: bool = False, build: int = 1
    ) -> DeployPlan:
        desired_services = [DesiredService(spec, fake_digest(spec, build)) for spec in specs]
        plan = make_deploy_plan(desired_services, self.state, owner=owner, prune=prune)
        if not any(spec.watch_ms for spec in specs):
            return plan
        by_hash = {diff.spec_hash: diff.spec for diff in plan.diffs if diff.spec}
        changes = with_watches(self.state, DeployTrigger(), plan.changes, by_hash)
        return msgspec.structs.replace(plan, changes=changes)

    def deploy(
        self, *specs: ServiceSpec, owner: str = MANUAL_OWNER, prune: bool = False, build: int = 1
    ) -> DeployPlan:
        plan = self.plan(*specs, owner=owner, prune=prune, build=build)
        kind = "manual" if owner == MANUAL_OWNER else "git"
        self.execute_plan(
            plan, DeployTrigger(kind=kind, source="" if owner == MANUAL_OWNER else owner)
        )
        return plan

    def execute_plan(self, plan: DeployPlan, origin: DeployTrigger | None = None) -> str:
        """Apply all commands that the executor would log for a successful deploy, and return its
        id.
        """
        for diff in plan.diffs:
            if diff.spec is not None:
                self.submit(
                    c.StoreSpec(spec_hash(diff.spec), 0, 1, encode_canonical_spec(diff.spec))
                )
        return self.run_deploy(
            c.StartDeploy(changes=plan.changes, origin=origin or DeployTrigger(), budget_ms=60_000)
        )

    def run_deploy(self, command: c.StartDeploy) -> str:
        deploy = self.submit(command).active_deploy
        for review in review_built_deploy(self.state, self.state.deploys[deploy]):
            self.submit(review)
        for change in command.changes:
            self._start_new_allocs(deploy, change)
        inherited = find_inherited_services(self.state, self.state.deploys[deploy])
        self.submit(c.CommitDeploy(deploy, inherited=inherited))
        self.submit(c.ConfirmDeployRoutes(deploy))
        for alloc in list(self.state.allocations.values()):
            if alloc.status == "stopping":
                self.submit(c.SetAllocStatus(alloc=alloc.id, status="stopped", was="stopping"))
        self.submit(c.FinishDeploy(deploy))
        if self.state.deploys[deploy].has_default_watch:  # the leader would let it pass
            self.submit(c.EndDeployWatch(deploy, records_pass=True))
        return deploy

    def _start_new_allocs(self, deploy: str, change: ServiceChange) -> None:
        for number, slot in enumerate(change.slots):
            if slot.keep:
                continue
            self._id_counter += 1
            while f"{change.service}-{self._id_counter:06}" in self.state.allocations:
                self._id_counter += 1
            alloc = f"{change.service}-{self._id_counter:06}"
            self.submit(
                c.ScheduleAlloc(
                    alloc=alloc, service=change.service, node=slot.node, slot=number, deploy=deploy
                )
            )
            self.submit(c.SetAllocStatus(alloc=alloc, status="starting", was="pending"))
            self.submit(c.SetAllocStatus(alloc=alloc, status="running", was="starting"))
            self.submit(c.SetAllocStatus(alloc=alloc, status="healthy", was="running"))

    def live_alloc_nodes(self, name: str) -> dict[str, str]:
        """Map the ids of a service's live allocations to their nodes."""
        return {
            a.id: a.node
            for a in self.state.active_allocs_of_service(name)
            if a.live and a.status not in ENDED_STATUSES
        }


def make_three_node_cluster() -> PlanningCluster:
    cluster = PlanningCluster()
    for number in (1, 2, 3):
        cluster.add_node(f"node-{number}", number)
    return cluster
