"""Simulated users who deploy, scale, restart, roll back, cancel and retry."""

from __future__ import annotations

import asyncio
import random
from collections import Counter
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, field

import msgspec
from msgspec.structs import replace

from reconciler.errors import MillError
from reconciler.executor.leader.admission.change_requests import (
    RestartRequest,
    RollbackRequest,
    ScaleRequest,
)
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger
from reconciler.language.spec import HealthCheckSpec, Route, ServiceSpec, TaskSpec, Volume
from tests.sim.invariants import InvariantViolationError
from tests.sim.progress import ignore_progress
from tests.sim.whole.containers import TAG_DONE, TAG_EXITS, TAG_MISSING, TAG_OK, TAG_UNHEALTHY
from tests.sim.whole.process import SimProcess
from tests.sim.whole.world import SimCluster, SimClusterNode

PULL_BUDGET_MS = 20_000
RESPONSE_TIMEOUT_S = 20.0
MAX_ATTEMPTS = 5
SERVICE_NAMES = ("web", "api", "db", "worker", "clock")

UserAction = Callable[[SimProcess], Awaitable[str]]


@dataclass
class UserOperation:
    """One user operation. `key` makes retries idempotent. With `retry_forever`, it is retried until
    it succeeds.
    """

    kind: str
    key: str
    action: UserAction
    attempts: int = 0
    sent_at_s: float = 0.0
    answered: bool = True
    retry_forever: bool = False


@dataclass
class SimUsers:
    """A generator of user operations.

    `acknowledged` maps idempotency keys to acknowledged deploys.
    """

    world: SimCluster
    interval_s: float
    pending: list[UserOperation] = field(default_factory=list)
    acknowledged: dict[str, str] = field(default_factory=dict)
    secrets: dict[str, bytes] = field(default_factory=dict)
    outcomes: Counter[str] = field(default_factory=Counter)
    desired_specs: dict[str, ServiceSpec] = field(default_factory=dict)
    _count: int = 0
    _next_s: float = 0.0

    def step(self, *, start_new: bool = True) -> None:
        """Retry unanswered operations, and occasionally start a new one."""
        now_s, rng = self.world.now_s, self.world.rng
        for operation in list(self.pending):
            if not operation.answered and now_s - operation.sent_at_s > RESPONSE_TIMEOUT_S:
                operation.answered = True
            if operation.answered and now_s - operation.sent_at_s > 0.5:
                self._send(operation)
        self._forget_lost_volumes()
        if start_new and now_s >= self._next_s and len(self.pending) < 5:
            self._next_s = now_s + rng.uniform(0.2, 2.0) * self.interval_s
            self.pending.append(self._new_operation())

    def _forget_lost_volumes(self) -> None:
        """Forget the volumes of permanently removed machines, as an operator would."""
        state = self.world.cluster_invariants.newest
        for name, record in state.volumes.items():
            if (
                record.node
                and record.node not in state.nodes
                and record.move is None
                and all(operation.kind != "forget" for operation in self.pending)
            ):
                self.pending.append(UserOperation("forget", "", _make_forget_volume(name)))

    def check(self) -> None:
        """Check at the end that every acknowledged deploy exists exactly once and no secret is
        lost.
        """
        state = self.world.cluster_invariants.newest
        keys = Counter(d.key for d in state.deploys.values() if d.key)
        for key, deploy in self.acknowledged.items():
            if keys[key] != 1 or state.deploys[deploy].key != key:
                raise InvariantViolationError(
                    f"{deploy} was acknowledged for {key}, which has {keys[key]}"
                )
        for name, sealed in self.secrets.items():
            if sealed not in [v.sealed for v in state.secrets[name].versions]:
                raise InvariantViolationError(f"the acknowledged value of secret {name} is lost")

    def _send(self, operation: UserOperation) -> None:
        operation.attempts += 1
        if operation.attempts > MAX_ATTEMPTS and not operation.retry_forever:
            self.pending.remove(operation)
            return
        operation.sent_at_s = self.world.now_s
        node = self._pick_node()
        if node is None or node.process is None:
            return
        operation.answered = False
        task = node.process.loop.create_task(_run_action(operation.action, node.process))
        task.add_done_callback(lambda t: self._on_response(operation, t))

    def _pick_node(self) -> SimClusterNode | None:
        """Pick a node to call: usually one that believes it is the leader, possibly a stale one."""
        up = [n for n in self.world.present if n.process is not None and not n.frozen]
        leaders = [n for n in up if n.process is not None and n.process.replica.is_leader]
        candidates = leaders if leaders and self.world.rng.random() < 0.9 else up
        return self.world.rng.choice(candidates) if candidates else None

    def _on_response(self, operation: UserOperation, task: asyncio.Task[str]) -> None:
        if task.cancelled():
            return
        error = task.exception()
        if operation not in self.pending:
            return  # a response to an abandoned operation
        operation.answered = True
        if error is not None:
            self.outcomes[f"{operation.kind}: {type(error).__name__}"] += 1
            if not isinstance(error, MillError):
                self.world.fail(f"{operation.kind} raised {error!r}")
            elif not operation.retry_forever and (
                error.status not in (502, 503, 409) or self.world.rng.random() < 0.2
            ):
                self.pending.remove(operation)
            return
        self.pending.remove(operation)
        self.outcomes[f"{operation.kind}: done"] += 1
        if operation.key and self.world.rng.random() < 0.1:
            self.pending.append(
                UserOperation("cancel", "", _cancel_latest_deploy)
            )  # the user changes their mind
        if (
            operation.key
            and self.acknowledged.setdefault(operation.key, task.result()) != task.result()
        ):
            self.world.fail(
                f"{operation.key} is {self.acknowledged[operation.key]} and {task.result()}"
            )

    # -- operations --------------------------------------------------------------------------------

    def _new_operation(self) -> UserOperation:
        rng = self.world.rng
        self._count += 1
        key = f"k{self._count}"
        name = rng.choice(SERVICE_NAMES)
        match rng.choices(range(7), (10, 2, 2, 2, 3, 1, 2))[0]:
            case 0:
                return self._make_deploy(key, prune=rng.random() < 0.3)
            case 1:
                replicas = rng.randrange(4)
                return UserOperation(
                    "scale",
                    key,
                    lambda p: p.deploys.start(
                        ScaleRequest(name, replicas, DeployTrigger(), key), ignore_progress
                    ),
                )
            case 2:
                return UserOperation(
                    "restart",
                    key,
                    lambda p: p.deploys.start(
                        RestartRequest([name], DeployTrigger(), key), ignore_progress
                    ),
                )
            case 3:
                return UserOperation(
                    "rollback",
                    key,
                    lambda p: p.deploys.start(
                        RollbackRequest(name, None, DeployTrigger(), key), ignore_progress
                    ),
                )
            case 4:
                return UserOperation("cancel", "", _cancel_latest_deploy)
            case 5:
                return UserOperation("read", "", _read_state)
            case _:
                return UserOperation(
                    "secret", "", self._make_set_secret(f"s{rng.randrange(3)}", key.encode())
                )

    def _make_deploy(self, key: str, *, prune: bool) -> UserOperation:
        """Return a deploy of random services, some changed and a few broken."""
        rng = self.world.rng
        names = rng.sample(SERVICE_NAMES, rng.choice((1, 1, 1, 2, 3, len(SERVICE_NAMES))))
        specs = []
        for name in sorted(names):
            good = self.desired_specs.get(name) or service(name)
            if rng.random() < 0.6:
                replicas = rng.choice((0, 1, 1, 1) if good.singleton else (0, 1, 2, 3))
                good = replace(
                    good,
                    user=str(rng.randrange(5)),
                    replicas=replicas,
                    strategy=rng.choice(("auto", "auto", "rolling", "recreate")),
                    watch_ms=(watch_ms := rng.choice((0, 3_000, 20_000))),
                    requests_standby=bool(watch_ms),
                )
                good = replace(good, watch_errors=5 if good.watch_ms and good.routes else 0)
            self.desired_specs[name] = good
            tag = rng.choices((TAG_OK, TAG_UNHEALTHY, TAG_EXITS, TAG_MISSING), (20, 1, 1, 1))[0]
            specs.append(replace(good, image=f"registry/{name}:{tag}"))
        service_names = {spec.name for spec in specs}
        specs = [
            replace(s, depends_on=tuple(d for d in s.depends_on if d in service_names))
            for s in specs
        ]
        files = {
            "app.mill": msgspec.msgpack.encode(specs),
            "tasks.mill": msgspec.msgpack.encode(self._make_tasks(key, service_names)),
        }
        request = DeployRequest(files=files, prune=prune, key=key, pull_budget_ms=PULL_BUDGET_MS)
        return UserOperation("deploy", key, lambda p: p.deploys.start(request, ignore_progress))

    def _make_tasks(self, key: str, service_names: set[str]) -> list[TaskSpec]:
        """Return, for half of the deploys, a migration that sometimes fails and a
        scheduled task.
        """
        rng = random.Random(f"{key} {sorted(service_names)}")
        if rng.random() < 0.5:
            return []
        dependencies = ("db",) if "db" in service_names and rng.random() < 0.5 else ()
        tag = rng.choices((TAG_DONE, TAG_EXITS, TAG_MISSING), (10, 1, 1))[0]
        return [
            task(
                "migrate",
                tag,
                run=rng.choice(("before", "before", "after")),
                user=key[1:],
                depends_on=dependencies,
                timeout_ms=5_000,
            ),
            task(
                "tick",
                rng.choice((TAG_DONE, TAG_EXITS, TAG_OK)),
                schedule="* * * * *",
                timeout_ms=9_000,
                overlap=rng.choice(("skip", "queue", "allow")),
                user=str(rng.randrange(3)),
            ),
        ]

    def _make_set_secret(self, name: str, sealed: bytes) -> UserAction:
        async def action(process: SimProcess) -> str:
            await process.ledger.propose_command(c.SetSecret(name, b"n" * 12, sealed))
            self.secrets[name] = sealed
            return ""

        return action


async def _run_action(action: UserAction, process: SimProcess) -> str:
    return await action(process)


def _make_forget_volume(volume: str) -> UserAction:
    async def action(process: SimProcess) -> str:
        await process.ledger.propose_command(c.MarkVolumeLost(volume))
        return ""

    return action


async def _cancel_latest_deploy(process: SimProcess) -> str:
    running = process.ledger.state.running_deploys()
    if running:
        await process.deploys.cancel(running[-1].id)
    return ""


async def _read_state(process: SimProcess) -> str:
    await process.ledger.read_linearizable()
    return ""


def task(name: str, tag: str = TAG_DONE, **changes: object) -> TaskSpec:
    """Return a task spec whose image tag decides how it exits. `changes` override its fields."""
    return replace(TaskSpec(name=name, image=f"registry/{name}:{tag}"), **changes)


def service(name: str, **changes: object) -> ServiceSpec:
    """Return a service spec with a health check. `changes` override its fields."""
    health = HealthCheckSpec(
        kind="command", command=("check",), interval_ms=1_000, timeout_ms=500, deadline_ms=5_000
    )
    depends_on = {"web": ("api",), "api": ("db",)}.get(name, ())
    return replace(
        ServiceSpec(
            name=name,
            image=f"registry/{name}:ok",
            health=health,
            depends_on=depends_on,
            port=None if name == "worker" else 80,
            bake_ms=300,
            requests_standby=bool(changes.get("watch_ms") and changes.get("standby", True)),
            stop_timeout_ms=500,
            singleton=name == "clock",
            volumes=(Volume(name="ticks", path="/data", size_bytes=10**9),)
            if name == "clock"
            else (),
            routes=(Route(host=f"{name}.example.com"),) if name == "web" else (),
        ),
        **changes,
    )
