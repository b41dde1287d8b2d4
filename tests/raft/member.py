"""Run one Raft replica, controlled by JSON lines on stdin and stdout.

`python -m tests.raft.member DIRECTORY NAME NAME=HOST:PORT,… SNAPSHOT_BYTES BOOTSTRAP_COUNT`. The
first BOOTSTRAP_COUNT members are the initial voters.
"""

from __future__ import annotations

import asyncio
import base64
import json
import sys
from pathlib import Path

import msgspec

from reconciler.errors import MillError
from reconciler.raft.async_replica import (
    AddLearner,
    MembershipChange,
    PromoteLearner,
    RaftMember,
    RaftReplica,
    RaftSettings,
    RemoveMember,
)


class RecordingMachine:
    """A state machine that records every command and returns their count."""

    def __init__(self) -> None:
        self.items: list[tuple[int, bytes]] = []

    @property
    def commands(self) -> list[bytes]:
        return [command for _, command in self.items]

    def apply(self, index: int, command: bytes) -> object:
        self.items.append((index, command))
        return len(self.items)

    def serialize_snapshot(self) -> bytes:
        return msgspec.msgpack.encode(self.items)

    def load_snapshot(self, snapshot: bytes) -> None:
        self.items = msgspec.msgpack.decode(snapshot, type=list[tuple[int, bytes]])

    def reset(self) -> None:
        self.items = []


def build_settings(
    directory: Path,
    name: str,
    members_arg: str,
    snapshot_bytes: int,
    bootstrap_count: int | None = None,
) -> RaftSettings:
    members = []
    for item in members_arg.split(","):
        member, _, address = item.partition("=")
        host, _, port = address.rpartition(":")
        members.append(RaftMember(member, host, int(port)))
    me = next(member for member in members if member.name == name)
    return RaftSettings(
        directory / name,
        me,
        tuple(members[:bootstrap_count]),
        directory / "ca.pem",
        directory / f"{name}.pem",
        directory / f"{name}.key",
        snapshot_bytes,
    )


async def handle_request(
    replica: RaftReplica, machine: RecordingMachine, request: dict[str, str]
) -> object:
    match request:
        case {"propose": text}:
            try:
                index, result = await replica.propose(base64.b64decode(text))
            except MillError as error:
                return {"error": type(error).__name__}
            return {"index": index, "result": result}
        case {"add": [name, host, int(port)]}:
            return await try_change(replica, AddLearner(RaftMember(name, host, port)))
        case {"promote": name}:
            return await try_change(replica, PromoteLearner(name))
        case {"remove": name}:
            return await try_change(replica, RemoveMember(name))
        case {"read": _}:
            try:
                return {"index": await replica.read_index(2.0)}
            except MillError as error:
                return {"error": type(error).__name__}
        case {"commands": int(at_least)}:  # empty until there are enough, as they may be megabytes
            commands = machine.commands if len(machine.commands) >= at_least else []
            return {"commands": [base64.b64encode(item).decode() for item in commands]}
        case {"status": _}:
            return {
                "leading": replica.is_leader,
                "leader": replica.leader,
                "term": replica.term,
                "applied": replica.applied_index,
                "closed": replica.disk_failure_reason,
                "voters": sorted(item.name for item in replica.membership.voters),
                "members": replica.membership.index,
            }
        case other:
            raise AssertionError(f"unknown request: {other}")


async def try_change(replica: RaftReplica, change: MembershipChange) -> object:
    try:
        return {"index": await replica.change_membership(change)}
    except MillError as error:
        return {"error": type(error).__name__}


async def main() -> None:
    directory, name, members_arg, snapshot_bytes, bootstrap_count = sys.argv[1:]
    machine = RecordingMachine()
    replica = RaftReplica(
        build_settings(
            Path(directory), name, members_arg, int(snapshot_bytes), int(bootstrap_count)
        ),
        machine,
    )
    await replica.start()
    reader = asyncio.StreamReader(limit=64 << 20)
    await asyncio.get_running_loop().connect_read_pipe(
        lambda: asyncio.StreamReaderProtocol(reader), sys.stdin
    )
    while line := await reader.readline():
        reply = await handle_request(replica, machine, json.loads(line))
        sys.stdout.write(json.dumps(reply) + "\n")
        sys.stdout.flush()
    await replica.stop()


if __name__ == "__main__":
    asyncio.run(main())
