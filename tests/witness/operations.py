"""The operations during which a fault is injected, and what each promises if it exits with 0."""

from __future__ import annotations

import random
import time
from collections.abc import Iterator

from tests.witness.faults import Scene
from tests.witness.record import Request
from tests.witness.site import MIGRATION_S, NODES, VOLUMES


class Operation:
    """One command. The constructor prepares it, before the round starts."""

    duration_s = 3.0
    """The fault is injected within this time after the command's start."""
    paused_kinds: tuple[str, ...] = ()
    """The kinds of request that the manual allows to fail during the command."""
    own_alarms: tuple[str, ...] = ()
    """The kinds of alarm that the operation raises without any fault."""
    started_at = ended_at = float("inf")
    exit_code: int | None = None

    def __init__(self, scene: Scene, chance: random.Random) -> None:
        self.scene, self.site, self.record = scene, scene.site, scene.site.record
        self.before = self.record.list_requests(time.monotonic() - 5)
        on_node = [name for name in VOLUMES if self.site.find_volume_node(name) == scene.node]
        self.volume = on_node[0] if on_node else chance.choice(VOLUMES)
        self.prepare(chance)

    def prepare(self, chance: random.Random) -> None:
        pass

    def start(self) -> tuple[str, ...]:
        """Return the arguments of the command."""
        raise NotImplementedError

    def run(self) -> None:
        self.started_at = time.monotonic()
        self.exit_code = self.site.mill(self.scene.bystander, *self.start()).returncode
        self.ended_at = time.monotonic()

    def follow_up(self) -> None:
        """Do what a user does after the command, once the fault is over."""

    def check_success(self, recent: list[Request]) -> Iterator[str]:
        """Yield what contradicts exit code 0. `recent` are requests to the recovered cluster."""
        return iter(())

    def clean_up(self) -> None:
        """Undo what would hinder the next round."""

    def _list_releases_served_at_exit(self) -> set[str]:
        """If the fault let no request through, judge by the first ones after it."""
        answered = [r for r in self.record.list_requests(self.ended_at, kind="small") if r.status]
        first_at = min((r.sent_at for r in answered), default=self.ended_at)
        requests = [r for r in answered if r.sent_at < first_at + 5]
        return {r.body["release"] for r in requests if "release" in r.body}


class ListNodes(Operation):
    """A command that changes nothing, for a round that is only about its faults."""

    def start(self) -> tuple[str, ...]:
        return ("nodes",)


class Deploy(Operation):
    duration_s = MIGRATION_S + 10

    def start(self) -> tuple[str, ...]:
        self.site.push()
        self.release = self.site.release
        return "git", "wait", "app", "--commit", self.site.commit, "--timeout", "3m"

    def check_success(self, recent: list[Request]) -> Iterator[str]:
        if self.release not in (served := self._list_releases_served_at_exit()):
            yield f"{self.release} was reported as running, but {served} responded"


class BadRelease(Operation):
    duration_s = 15
    own_alarms = ("source", "deploy")

    def prepare(self, chance: random.Random) -> None:
        self.flaw = chance.choice(("-unhealthy", "-errors"))

    def start(self) -> tuple[str, ...]:
        self.site.push(self.flaw, migration_s=2)
        return "git", "wait", "app", "--commit", self.site.commit, "--watch", "--timeout", "2m"

    def follow_up(self) -> None:
        self.site.push(migration_s=0)

    def check_success(self, recent: list[Request]) -> Iterator[str]:
        yield "a release that fails every request has passed its watch"


class Rollback(Operation):
    own_alarms = ("source",)

    def start(self) -> tuple[str, ...]:
        self.release = self.site.release
        return "git", "rollback", "app", "--yes"

    def follow_up(self) -> None:
        self.site.push(migration_s=0)
        self.site.mill(self.scene.bystander, "git", "resume", "app", "--yes")

    def check_success(self, recent: list[Request]) -> Iterator[str]:
        served = self._list_releases_served_at_exit()
        if not any(release < self.release for release in served):
            yield f"{self.release} was reported as rolled back, but {served} responded"


class Restart(Operation):
    paused_kinds = ("db",)

    def start(self) -> tuple[str, ...]:
        return "restart", "web", "worker", "db"

    def check_success(self, recent: list[Request]) -> Iterator[str]:
        for key in ("alloc", "database_started"):
            before, after = (
                {r.body.get(key) for r in requests if r.kind == "db" and not r.failed}
                for requests in (self.before, recent)
            )
            if before & after:
                yield f"a container was not restarted: its {key} is still {before & after}"


class Backup(Operation):
    def start(self) -> tuple[str, ...]:
        return "volume", "backup", self.volume

    def run(self) -> None:
        super().run()
        if self.exit_code == 0:
            self.backup = self.site.find_newest_backup(self.volume, self.scene.bystander)

    def check_success(self, recent: list[Request]) -> Iterator[str]:
        site, volume = self.site, self.volume
        expected = self.record.list_acknowledged_rows(volume, 0, self.started_at)
        if site.mill(1, "volume", "restore", volume, "--at", self.backup, "--yes").returncode:
            yield f"the backup {self.backup} cannot be restored"
            return
        restored_at = time.monotonic()
        rows = site.read_rows(volume)
        if missing := expected - site.lost_rows[volume] - rows:
            yield f"the backup {self.backup} lacks {len(missing)} rows that were written before it"
        site.lost_rows[volume] |= self.record.list_acknowledged_rows(volume, 0, restored_at) - rows


class Restore(Operation):
    duration_s = 6

    def prepare(self, chance: random.Random) -> None:
        self.paused_kinds = (self.volume,)
        self.scene.may_lose_writes_since.setdefault(self.volume, time.monotonic())
        self.backup = self.site.back_up(self.volume)
        self.backed_up_at = time.monotonic()
        self.site.cluster.wait_until(lambda: bool(self._list_rows_since_backup(time.monotonic())))

    def _list_rows_since_backup(self, end: float) -> set[str]:
        return self.record.list_acknowledged_rows(self.volume, self.backed_up_at, end)

    def start(self) -> tuple[str, ...]:
        return "volume", "restore", self.volume, "--at", self.backup, "--yes"

    def check_success(self, recent: list[Request]) -> Iterator[str]:
        if self._list_rows_since_backup(self.started_at) & self.site.read_rows(self.volume):
            yield f"{self.volume} still has rows that are newer than the restored backup"


class Move(Operation):
    def prepare(self, chance: random.Random) -> None:
        self.paused_kinds = (self.volume,)
        source = self.site.find_volume_node(self.volume)
        others = [node for node in NODES if node != source]
        self.target = chance.choice(others) if source == self.scene.node else self.scene.node

    def start(self) -> tuple[str, ...]:
        return "volume", "move", self.volume, f"node-{self.target}"

    def check_success(self, recent: list[Request]) -> Iterator[str]:
        nodes = {find_storing_node(self.scene, r) for r in recent if r.kind == self.volume}
        if nodes != {self.target}:
            yield f"{self.volume} was reported on node {self.target}, but is written on {nodes}"


class Drain(Operation):
    paused_kinds = VOLUMES

    def prepare(self, chance: random.Random) -> None:
        self.drained = chance.choice((self.scene.node, self.scene.peer))

    def start(self) -> tuple[str, ...]:
        return "drain", f"node-{self.drained}", "--timeout", "3m"

    def check_success(self, recent: list[Request]) -> Iterator[str]:
        name = f"node-{self.drained}"
        workers = self.record.list_runs("worker", time.monotonic() - 1)
        if any(worker.node == name for worker in workers) or any(
            r.body["node"] == name or find_storing_node(self.scene, r) == self.drained
            for r in recent
        ):
            yield f"{name} was reported as drained, but still runs a service"

    def clean_up(self) -> None:
        self.site.mill(1, "undrain", f"node-{self.drained}")


def find_storing_node(scene: Scene, request: Request) -> int:
    """Return the node that stored a successful write, or that responded to another request."""
    if request.kind != "db":
        return int(request.body["node"].removeprefix("node-"))
    subnets = {scene.site.cluster.dns_address(node).rpartition(".")[0]: node for node in NODES}
    return subnets[request.body["database"].rpartition(".")[0]]


OPERATIONS: dict[str, type[Operation]] = {
    "deploy": Deploy,
    "bad-release": BadRelease,
    "rollback": Rollback,
    "restart": Restart,
    "backup": Backup,
    "restore": Restore,
    "move": Move,
    "drain": Drain,
    "none": ListNodes,
}
