"""A replicated log without consensus: the story decides which node leads."""

from __future__ import annotations

from collections.abc import Callable

from reconciler.errors import Unavailable
from reconciler.executor.leader.rehearsal.simulation_fakes import OrderedDelay
from reconciler.ledger.replicated_state import StateMachine
from reconciler.raft.history_archive import SnapshotAndEntriesToReplay
from reconciler.raft.settings_and_members import Membership, RaftSettings

COMMIT_DELAY_S = 0.002


class SharedLog:
    """The committed entries, and the replica of each running node."""

    def __init__(self) -> None:
        self.entries: list[bytes] = []
        self.replicas: dict[str, LogReplica] = {}
        self.leader: str | None = None
        self.term = 0
        self.allows_transfers = False

    def open_replica(self, settings: RaftSettings, machine: StateMachine) -> LogReplica:
        """Return a replacement for `RaftReplica`."""
        replica = self.replicas[settings.me.name] = LogReplica(self, settings, machine)
        return replica

    def elect(self, name: str) -> None:
        self.leader, self.term = name, self.term + 1
        self.replicas[name].on_leadership_changed(True, self.term)


class LogReplica:
    """One process's view of the log. It can no longer write once its process is killed."""

    disk_failure_reason = ""

    def __init__(self, log: SharedLog, settings: RaftSettings, machine: StateMachine) -> None:
        self.membership = Membership(tuple(settings.members))
        self.on_applied: Callable[[int], None] = lambda _: None
        self.on_leadership_changed: Callable[[bool, int], None] = lambda _leading, _term: None
        self._log, self._name, self._machine = log, settings.me.name, machine
        self._commit_delay = OrderedDelay(COMMIT_DELAY_S)
        for index, entry in enumerate(log.entries, 1):
            machine.apply(index, entry)

    @property
    def leader(self) -> str | None:
        return self._log.leader

    @property
    def term(self) -> int:
        return self._log.term

    @property
    def is_leader(self) -> bool:
        return self._log.leader == self._name and self._log.replicas.get(self._name) is self

    has_quorum = is_leader

    async def propose(self, command: bytes, timeout_s: float = 10.0) -> tuple[int, object]:
        await self._commit_delay.wait()
        self._require_leadership()
        self._log.entries.append(command)
        index, results = len(self._log.entries), {}
        for replica in self._log.replicas.values():
            results[replica] = replica._machine.apply(index, command)
            replica.on_applied(index)
        return index, results[self]

    async def read_index(self, timeout_s: float = 5.0) -> int:
        self._require_leadership()
        return len(self._log.entries)

    async def read_replay_input_for_index(self, index: int) -> SnapshotAndEntriesToReplay:
        return SnapshotAndEntriesToReplay(0, None, list(enumerate(self._log.entries[:index], 1)))

    async def transfer_leadership(self, to: str | None = None) -> None:
        if to is None or not self._log.allows_transfers:
            raise Unavailable("this log cannot transfer the leadership")
        self._require_leadership()
        self.on_leadership_changed(False, self.term)
        self._log.elect(to)

    async def change_membership(self, _change: object) -> None:
        raise Unavailable("this log cannot change its members")

    def follower_progress(self) -> dict[str, object]:
        return {}

    def _require_leadership(self) -> None:
        if not self.is_leader:
            raise Unavailable("this node is not the leader")
