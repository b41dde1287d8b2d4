"""A test driver that applies commands to the state machine and reports rejections."""

from __future__ import annotations

from reconciler.fsm import commands as c
from reconciler.fsm.apply import CommandRejectedError, apply
from reconciler.fsm.codec import LogEntry
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    DeployTrigger,
    PinnedSecretVersion,
    ReplicaSlot,
    ServiceChange,
)
from reconciler.language.spec import HealthCheckSpec, ServiceSpec, encode_canonical_spec, spec_hash
from reconciler.versioned_structs import FORMAT


class FsmDriver:
    """Applies commands in order, advancing the logged time by one second for each."""

    def __init__(self) -> None:
        self.state = State()
        self.now_ms = 1_000_000

    def submit(self, command: c.AnyCommand) -> str:
        """Apply a command, and return the reason for its rejection or ""."""
        self.now_ms += 1_000
        entry = LogEntry(self.now_ms, command)
        self.state, rejection = apply(self.state, self.state.index + 1, entry)
        return rejection.reason if isinstance(rejection, CommandRejectedError) else ""

    def add_node(self, number: int) -> str:
        name = f"node-{number}"
        assert not self.submit(
            c.RegisterNode(
                name=name,
                number=number,
                api=f"127.0.0.1:{4400 + number}",
                agent=f"127.0.0.1:{4500 + number}",
                cpu_milli=4_000,
                memory_bytes=8_000_000_000,
                format=FORMAT,
            )
        )
        return name

    def start_deploy(
        self,
        *specs: ServiceSpec,
        remove: tuple[str, ...] = (),
        nodes: int = 1,
        secrets: tuple[PinnedSecretVersion, ...] = (),
    ) -> str:
        """Start a deploy of `specs`, and return its id."""
        changes = []
        for spec in specs:
            key = spec_hash(spec)
            assert not self.submit(c.StoreSpec(key, 0, 1, encode_canonical_spec(spec)))
            service = self.state.services.get(spec.name)
            live = service.live if service else 0
            changes.append(
                ServiceChange(
                    service=spec.name,
                    action="update" if live else "create",
                    spec_hash=key,
                    digest="sha256:" + key,
                    from_revision=live,
                    secrets=secrets,
                    to_revision=(service.last_revision if service else 0) + 1,
                    slots=tuple(ReplicaSlot(f"node-{n % nodes + 1}") for n in range(spec.replicas)),
                )
            )
        changes += [
            ServiceChange(
                service=name, action="remove", from_revision=self.state.services[name].live
            )
            for name in remove
        ]
        rejection = self.submit(
            c.StartDeploy(changes=tuple(changes), origin=DeployTrigger(), budget_ms=60_000)
        )
        assert not rejection, rejection
        return self.state.active_deploy

    def schedule_allocs(self, deploy: str) -> list[str]:
        """Schedule every new slot of a deploy, and return the allocation ids."""
        alloc_ids = []
        for change in self.state.deploys[deploy].changes:
            for number, slot in enumerate(change.slots):
                if not slot.keep:
                    alloc = f"{change.service}-{deploy[2:]}x{number}"
                    assert not self.submit(
                        c.ScheduleAlloc(
                            alloc=alloc,
                            service=change.service,
                            node=slot.node,
                            slot=number,
                            deploy=deploy,
                        )
                    )
                    alloc_ids.append(alloc)
        return alloc_ids

    def advance_alloc(self, alloc: str, *statuses: str) -> None:
        """Move an allocation through the given statuses."""
        for status in statuses:
            was = self.state.allocations[alloc].status
            rejection = self.submit(c.SetAllocStatus(alloc=alloc, status=status, was=was))
            assert not rejection, rejection

    def deploy(self, *specs: ServiceSpec, nodes: int = 1, **options: object) -> str:
        """Run a successful deploy from start to finish, and return its id."""
        deploy = self.start_deploy(*specs, nodes=nodes, **options)
        for alloc_id in self.schedule_allocs(deploy):
            self.advance_alloc(alloc_id, "starting", "running", "healthy")
        assert not self.submit(c.CommitDeploy(deploy))
        assert not self.submit(c.ConfirmDeployRoutes(deploy))
        for alloc in list(self.state.allocations.values()):
            if alloc.status == "stopping":
                self.advance_alloc(alloc.id, "stopped")
        assert not self.submit(c.FinishDeploy(deploy))
        return deploy


def make_service(name: str = "web", **fields: object) -> ServiceSpec:
    return ServiceSpec(
        **{
            "name": name,
            "image": f"registry/{name}:v1",
            "port": 80,
            "health": HealthCheckSpec(kind="tcp"),
            **fields,
        }
    )


def make_cluster(nodes: int = 3) -> FsmDriver:
    """Return a bootstrapped cluster with the given number of nodes."""
    machine = FsmDriver()
    assert not machine.submit(c.InitCluster("test", "root", "0" * 64))
    for number in range(1, nodes + 1):
        machine.add_node(number)
    return machine
