"""Helpers that several test modules share."""

from __future__ import annotations

from reconciler.fsm import commands as c
from reconciler.fsm.backup_contents import BackupContents, backup_digest, encode_backup_contents
from tests.fsm.machine import FsmDriver, make_cluster


def make_push_command(
    name: str, digest: str, *nodes: str, subject: str = "", builds: tuple[str, ...] = ()
) -> c.PushImage:
    repository, _, tag = name.partition(":")
    return c.PushImage(
        repository=repository,
        tag=tag,
        digest=digest,
        size_bytes=10,
        by="ann",
        nodes=nodes or ("node-1", "node-2"),
        subject=subject,
        builds=builds,
    )


def make_restore_chunks(data: bytes, size: int = 100) -> list[c.RestoreState]:
    parts = [data[offset : offset + size] for offset in range(0, len(data), size)]
    return [
        c.RestoreState(backup_digest(data), n, len(parts), part) for n, part in enumerate(parts)
    ]


def restore_into_new_cluster(backup: BackupContents) -> FsmDriver:
    machine = make_cluster(nodes=2)
    for chunk in make_restore_chunks(encode_backup_contents(backup)):
        assert not machine.submit(chunk)
    return machine
