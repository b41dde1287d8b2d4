"""Run a rehearsal from the leader: send the admitted deploy to a worker process and stream its
results.

Nothing is written to the log, and no secret leaves this process.
"""

from __future__ import annotations

import contextlib
import sys
import tempfile
from asyncio.subprocess import PIPE
from collections.abc import AsyncGenerator, Mapping
from pathlib import Path

import msgspec
from msgspec.structs import replace

from reconciler import IMPORT_ROOT
from reconciler.errors import Unavailable
from reconciler.executor.leader.admission.deploy_commands import AdmittedDeploy
from reconciler.executor.leader.agent_connections import AgentConnection, AgentPool
from reconciler.executor.leader.rehearsal.simulation_report import RehearsalReport
from reconciler.fsm.codec import LogEntry, encode_log_entry, encode_state_snapshot
from reconciler.fsm.state import State
from reconciler.fsm.state_records import EncryptedText, SecretChange
from reconciler.util.disposable_processes import start_disposable_process

MAX_LINE_BYTES = 16 << 20
PLACEHOLDER_DIGEST = "sha256:" + "0" * 64
"""The digest used for an image that has not been built or resolved yet."""
# only a private subdirectory is used
TMPFS_DIR = "/dev/shm" if Path("/dev/shm").is_dir() else None  # noqa: S108


class DeployRehearsalRequest(msgspec.Struct, frozen=True):
    """The input of the process that simulates a deploy: a copy of the cluster's state, and the
    commands that start the deploy.

    `full` lists the nodes whose disks are nearly full. `folder` is a directory for the agents'
    files.
    """

    state: bytes
    commands: tuple[bytes, ...]
    images: Mapping[str, tuple[tuple[str, str], ...]]
    full: tuple[str, ...]
    leader: str
    now_ms: int
    folder: str


async def run_rehearsal(
    state: State, admitted: AdmittedDeploy, agents: AgentPool, leader: str, now_ms: int
) -> AsyncGenerator[RehearsalReport]:
    """Simulate a deploy in a worker process, and yield a report after each scenario.

    Raises Unavailable if the worker fails.
    """
    start = replace(
        admitted.start,
        changes=tuple(
            replace(change, digest=change.digest or PLACEHOLDER_DIGEST)
            if change.action in ("create", "update")
            else change
            for change in admitted.start.changes
        ),
        tasks=tuple(
            replace(change, digest=change.digest or PLACEHOLDER_DIGEST)
            for change in admitted.start.tasks
        ),
        secrets=_redact_secret_changes(admitted.start.secrets),
    )
    with tempfile.TemporaryDirectory(prefix="mill-rehearsal-", dir=TMPFS_DIR) as work_dir:
        request = DeployRehearsalRequest(
            encode_state_snapshot(_redact_state(state)),
            tuple(
                encode_log_entry(LogEntry(now_ms, command))
                for command in (*admitted.store_commands, start)
            ),
            {agent.node: tuple(sorted(agent.images)) for agent in agents.all_connections()},
            tuple(agent.node for agent in agents.all_connections() if _is_disk_nearly_full(agent)),
            leader,
            now_ms,
            work_dir,
        )
        child = await start_disposable_process(
            sys.executable,
            "-m",
            "reconciler.executor.leader.rehearsal.simulation_process",
            stdin=PIPE,
            stdout=PIPE,
            limit=MAX_LINE_BYTES,
            cwd=IMPORT_ROOT,
        )
        assert child.stdin is not None
        assert child.stdout is not None
        try:
            with contextlib.suppress(OSError):
                # The worker has died, which its exit code reports below.
                child.stdin.write(msgspec.msgpack.encode(request))
                await child.stdin.drain()
                child.stdin.close()
            async for line in child.stdout:
                yield msgspec.json.decode(line, type=RehearsalReport)
        except BaseException:  # the caller is gone; otherwise the worker exits by itself
            with contextlib.suppress(ProcessLookupError):
                child.kill()
            raise
        finally:
            await child.wait()
    if child.returncode:
        raise Unavailable(
            "cannot simulate the deploy: the rehearsal process failed (exit code "
            f"{child.returncode})",
            hint="preview the changes instead with: mill plan",
        )


def _is_disk_nearly_full(agent: AgentConnection) -> bool:
    usage = agent.heartbeat.use
    return usage is not None and usage.disk_free_bytes * 10 < usage.disk_bytes


def _redact_secret_changes(changes: tuple[SecretChange, ...]) -> tuple[SecretChange, ...]:
    return tuple(
        replace(change, value=EncryptedText(b"", b"")) if change.value else change
        for change in changes
    )


def _redact_state(state: State) -> State:
    """Return the state without credentials, and without the parts that no deploy reads."""
    secrets = {
        name: replace(
            secret,
            versions=tuple(replace(version, nonce=b"", sealed=b"") for version in secret.versions),
        )
        for name, secret in state.secrets.items()
    }
    return replace(
        state,
        secrets=secrets,
        deploys={
            name: replace(deploy, secrets=_redact_secret_changes(deploy.secrets))
            for name, deploy in state.deploys.items()
        },
        tokens={},
        authority=None,
        acme=None,
        certificates={},
        requests={},
        events=(),
        store=None,
        repositories={},
        receipts=(),
    )
