"""Exec sessions in real containers: pipes, terminals, and cleanup after the client disconnects."""

from __future__ import annotations

import asyncio
import io
import tarfile
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from reconciler.executor.agent.backups.commands import BackupCommandError, BackupCommandRunner
from reconciler.executor.agent.exec import ExecSessionManager
from reconciler.executor.containerd import pull
from reconciler.executor.containerd.cgroups import freeze_cgroups
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.containers import (
    create_and_start,
    remove_container,
    wait_for_container,
)
from reconciler.executor.containerd.exec import ExecOptions, start_exec
from reconciler.executor.containerd.pull import PulledImage
from reconciler.executor.containerd.rootfs import CGROUP_LABEL, get_container_record
from reconciler.executor.rpc.exec_session_frames import (
    EXIT_CONNECTION_LOST,
    STDERR,
    STDOUT,
    EofFrame,
    ExitFrame,
    ResizeFrame,
    SignalFrame,
)
from reconciler.executor.rpc.messages import (
    AttachRequest,
    CopyInRequest,
    CopyOutRequest,
    ExecRequest,
)
from reconciler.util.processes import iter_command_lines
from reconciler.util.secret_masking import build_mask
from tests.executor.containerd.conftest import ContainerSpecFactory, ignore_progress
from tests.executor.containerd.exec_clients import (
    FakeExecClient,
    minimal_shell_image,
    shell_request,
)
from tests.images.fake_registry import serve_fake_registry
from tests.support.wait import wait_until

pytestmark = pytest.mark.containers


@pytest.fixture
async def pulled_shell_image(client: ContainerdClient) -> PulledImage:
    with serve_fake_registry() as registry:
        registry.add_image("v1", minimal_shell_image())
        return await pull.pull_image(client, f"{registry.host}/web:v1", None, None, ignore_progress)


@pytest.fixture
async def exec_sessions(
    client: ContainerdClient, tmp_path: Path, pulled_shell_image: PulledImage
) -> AsyncIterator[ExecSessionManager]:
    """Yield the exec sessions of a node that runs a single container, `one`."""
    await create_and_start(client, ContainerSpecFactory(tmp_path, pulled_shell_image).spec())
    sessions = ExecSessionManager(client, tmp_path / "exec")
    yield sessions
    await sessions.close()
    await remove_container(client, "one")
    assert not list((tmp_path / "exec").glob("*")), "no fifo is left"


@pytest.fixture
def short_hangup_grace(monkeypatch: pytest.MonkeyPatch) -> None:
    """Shorten the grace period for commands that ignore SIGHUP."""
    monkeypatch.setattr("reconciler.executor.agent.exec.HANGUP_GRACE_S", 0.3)


def is_command_running(command: str) -> bool:
    """Return True if any process on this machine has `command` in its command line."""
    return any(command in " ".join(argv) for _, argv in iter_command_lines())


async def wait_until_running(command: str) -> None:
    await wait_until(lambda: is_command_running(command), f"{command} runs")


@pytest.mark.slow
async def test_exec_relays_stdout_stderr_and_exit_code(exec_sessions: ExecSessionManager) -> None:
    session = FakeExecClient(
        exec_sessions, shell_request("read x; echo $x $HOME $A; echo e >&2; exit 7", env=("A=1",))
    )
    session.send_stdin("hello\n")
    assert await session.wait_for_exit() == ExitFrame(7)
    assert session.output == {STDOUT: b"hello / 1\n", STDERR: b"e\n"}


async def test_exec_runs_as_the_containers_user_or_the_requested_one(
    exec_sessions: ExecSessionManager,
) -> None:
    for user, expected in (("", b"1000 0000000000000000"), ("root", b"0 00000000a80425fb")):
        session = FakeExecClient(
            exec_sessions,
            shell_request(
                "echo $(busybox id -u) $(busybox awk '/CapEff/ {print $2}' /proc/self/status)",
                user=user,
            ),
        )
        assert await session.wait_for_exit() == ExitFrame(0)
        assert bytes(session.output[STDOUT]).strip() == expected


async def test_large_input_is_echoed_completely_after_eof(
    exec_sessions: ExecSessionManager,
) -> None:
    session = FakeExecClient(exec_sessions, ExecRequest(alloc="one", command=("busybox", "cat")))
    data = bytes(range(256)) * 256
    for _ in range(160):
        session.send_stdin(data)
    session.send_control(EofFrame())
    assert await session.wait_for_exit() == ExitFrame(0)
    assert session.output[STDOUT] == data * 160


async def test_terminal_supports_size_resize_and_control_keys(
    exec_sessions: ExecSessionManager,
) -> None:
    session = FakeExecClient(
        exec_sessions,
        ExecRequest(
            alloc="one", command=(), terminal=True, columns=101, rows=33, env=("TERM=xterm",)
        ),
    )
    session.send_stdin("busybox stty size; echo $TERM\n")
    await session.wait_for_output(b"33 101\r\nxterm")
    session.send_control(ResizeFrame(77, 22))
    session.send_stdin("busybox stty size\n")
    await session.wait_for_output(b"22 77\r\n")
    session.send_stdin("busybox sleep 4710\n")
    await wait_until_running("sleep 4710")
    session.send_stdin("\x03")
    session.send_stdin("exit 5\n")
    assert await session.wait_for_exit() == ExitFrame(5)
    session = FakeExecClient(
        exec_sessions, ExecRequest(alloc="one", command=("busybox", "cat"), terminal=True)
    )
    session.send_control(EofFrame())
    assert await session.wait_for_exit() == ExitFrame(0)


@pytest.mark.usefixtures("short_hangup_grace")
async def test_attachable_container_accepts_one_client_and_exits_on_disconnect(
    exec_sessions: ExecSessionManager,
    client: ContainerdClient,
    tmp_path: Path,
    pulled_shell_image: PulledImage,
) -> None:
    """Output from before the client attached is not lost."""

    async def start_attachable(name: str, script: str) -> None:
        fifos = exec_sessions.create_fifos(name, terminal=True)
        pid = await create_and_start(
            client,
            ContainerSpecFactory(tmp_path, pulled_shell_image).spec(
                name,
                stdin=str(fifos.stdin),
                stdout=str(fifos.stdout),
                stderr="",
                command=("sh", "-c", script),
            ),
        )
        await exec_sessions.make_container_attachable(name, fifos, pid, None)

    await start_attachable("two", "echo at once; exit 4")
    await wait_for_container(client, "two")
    session = FakeExecClient(exec_sessions, AttachRequest(alloc="two"))
    assert await session.wait_for_exit() == ExitFrame(4)
    assert session.output[STDOUT] == b"at once\r\n"
    await start_attachable("three", "busybox stty size; read x; busybox sleep 4716")
    session = FakeExecClient(exec_sessions, AttachRequest(alloc="three"))
    session.send_stdin("go\n")
    await wait_until_running("sleep 4716")
    second = await FakeExecClient(exec_sessions, AttachRequest(alloc="three")).wait_for_exit()
    assert second is not None
    assert "another client is already attached" in second.reason
    session.disconnect()
    assert await session.wait_for_exit() is None
    assert (await wait_for_container(client, "three")).code in (129, 137)
    await remove_container(client, "two")
    await remove_container(client, "three")


async def test_command_that_cannot_start_reports_reason_and_shell_exit_code(
    exec_sessions: ExecSessionManager,
) -> None:
    for request, code, reason in (
        (ExecRequest(alloc="one", command=("nope",)), 127, "executable nope not found in one"),
        (ExecRequest(alloc="one", command=(), env=("PATH=/none",)), 127, "the image has no shell"),
        (ExecRequest(alloc="one", command=("/tmp",)), 126, "cannot execute /tmp"),
        (shell_request("exit", user="nobody"), 126, "the image has no user 'nobody'"),
        (shell_request("exit", workdir="/none"), 126, "cannot execute sh: chdir"),
        (ExecRequest(alloc="two", command=("sh",)), EXIT_CONNECTION_LOST, "two is not running"),
    ):
        result = await FakeExecClient(exec_sessions, request).wait_for_exit()
        assert result is not None
        assert (result.code, result.reason[: len(reason)]) == (code, reason)


@pytest.mark.slow
@pytest.mark.usefixtures("short_hangup_grace")
async def test_disconnect_kills_a_command_that_ignores_sighup(
    exec_sessions: ExecSessionManager,
) -> None:
    session = FakeExecClient(exec_sessions, shell_request("trap '' HUP; busybox sleep 4711; true"))
    await wait_until_running("sleep 4711")
    session.disconnect()
    assert await session.wait_for_exit() is None
    await wait_until(lambda: not is_command_running("sleep 4711"), "it ends")


async def test_signal_reaches_the_commands_children(exec_sessions: ExecSessionManager) -> None:
    """A background process of a command that has exited keeps running."""
    session = FakeExecClient(exec_sessions, shell_request("busybox sleep 4712 & exit 3"))
    assert await session.wait_for_exit() == ExitFrame(3)
    session = FakeExecClient(exec_sessions, shell_request("busybox sleep 4713; true"))
    await wait_until_running("sleep 4713")
    session.send_control(SignalFrame("INT"))
    assert await session.wait_for_exit() == ExitFrame(130)
    assert is_command_running("sleep 4712")


async def test_container_stop_is_reported_as_the_exit_reason(
    exec_sessions: ExecSessionManager, client: ContainerdClient
) -> None:
    session = FakeExecClient(exec_sessions, shell_request("busybox sleep 4714; true"))
    await wait_until_running("sleep 4714")
    await remove_container(client, "one")
    assert await session.wait_for_exit() == ExitFrame(
        137, "the command was killed because one stopped"
    )


async def test_command_waits_for_a_container_that_a_backup_has_paused(
    exec_sessions: ExecSessionManager, client: ContainerdClient, tmp_path: Path
) -> None:
    record = await get_container_record(client, "one")
    options = ExecOptions(args=("busybox", "true"))
    async with freeze_cgroups([record.labels[CGROUP_LABEL]]):
        starting = asyncio.create_task(start_exec(client, "one", options, tmp_path / "exec"))
        done, _ = await asyncio.wait([starting], timeout=1)
        assert not done
    process = await starting
    assert await process.wait() == 0
    await process.clean_up(has_exited=True)


@pytest.mark.usefixtures("exec_sessions")
async def test_backup_commands_errors_are_masked_also_where_they_are_cut(
    client: ContainerdClient, tmp_path: Path
) -> None:
    secret = "".join(f"hunter{number}" for number in range(40))
    runner = BackupCommandRunner(client, tmp_path / "exec", lambda _: build_mask([secret]))
    script = f"for n in $(busybox seq 30); do echo $n: {secret}; done >&2; exit $0"

    async def produce_nothing(_: object) -> None:
        return

    warning = await runner.run_with_input("one", ("sh", "-c", script, "0"), produce_nothing)
    with pytest.raises(BackupCommandError, match=r"30: \*\*\*") as failure:
        await runner.read_output("one", ("sh", "-c", script, "1"))
    assert "more lines are omitted" in warning
    assert "hunter" not in warning + str(failure.value)


@pytest.mark.usefixtures("exec_sessions")
async def test_backup_command_with_empty_output_fails_also_in_gzip_and_shows_its_error(
    client: ContainerdClient, tmp_path: Path
) -> None:
    runner = BackupCommandRunner(client, tmp_path / "exec")

    async def dump(script: str) -> list[bytes]:
        return [chunk async for chunk in runner.stream_output("one", ("sh", "-c", script))]

    empty = "busybox cat /rows | busybox gzip"
    for script in ("busybox cat /rows; true", empty, f"{empty}; {empty}"):
        with pytest.raises(BackupCommandError, match=r"produced no output: .*No such file"):
            await dump(script)
    for script in ("echo", "echo | busybox gzip", f"{empty}; echo | busybox gzip"):
        assert await dump(script)


@pytest.mark.usefixtures("exec_sessions")
async def test_exit_of_a_restore_command_ends_its_input_and_fails_the_restore(
    client: ContainerdClient, tmp_path: Path
) -> None:
    async def produce(consume) -> None:
        while True:
            await consume(b"rows" * 4096)

    runner = BackupCommandRunner(client, tmp_path / "exec")
    with pytest.raises(BackupCommandError, match="exited with code 3: access denied"):
        await runner.run_with_input("one", ("sh", "-c", "echo access denied >&2; exit 3"), produce)
    with pytest.raises(BackupCommandError, match="before it had read the whole backup"):
        await runner.run_with_input("one", ("sh", "-c", "exit 0"), produce)

    async def produce_megabyte(consume) -> None:
        await consume(bytes(10**6))

    count = ("sh", "-c", "busybox wc -c >&2")
    assert await runner.run_with_input("one", count, produce_megabyte) == "1000000"


async def test_restarted_agent_kills_commands_of_the_previous_agent(
    exec_sessions: ExecSessionManager, client: ContainerdClient, tmp_path: Path
) -> None:
    await start_exec(
        client, "one", ExecOptions(args=("busybox", "sleep", "4715")), tmp_path / "exec"
    )
    await wait_until_running("sleep 4715")
    await exec_sessions.kill_leftover_commands()
    await wait_until(lambda: not is_command_running("sleep 4715"), "it ends")


@pytest.mark.slow
async def test_copy_does_not_follow_container_symlinks_to_host_files(
    exec_sessions: ExecSessionManager, tmp_path: Path
) -> None:
    """Copying also never runs or loads a program from the container."""
    (tmp_path / "host").write_text("host's own")
    session = FakeExecClient(
        exec_sessions,
        shell_request(
            f"busybox ln -s {tmp_path}/host /tmp/link; busybox mkdir /tmp/a; "
            "echo in > /tmp/a/file; busybox chmod 750 /tmp/a/file"
        ),
    )
    assert await session.wait_for_exit() == ExitFrame(0)
    result = await FakeExecClient(
        exec_sessions, CopyOutRequest(alloc="one", path="/tmp/link")
    ).wait_for_exit()
    assert result == ExitFrame(1, "/tmp/link: no such file or directory")
    session = FakeExecClient(exec_sessions, CopyOutRequest(alloc="one", path="/tmp/a"))
    assert await session.wait_for_exit() == ExitFrame(0)
    copy_in = FakeExecClient(exec_sessions, CopyInRequest(alloc="one", path="/tmp/b"))
    copy_in.send_stdin(bytes(session.output[STDOUT]))
    copy_in.send_control(EofFrame())
    assert await copy_in.wait_for_exit() == ExitFrame(0)
    session = FakeExecClient(
        exec_sessions, shell_request("cd /tmp/b; busybox stat -c '%a %u %n' file; busybox cat file")
    )
    assert await session.wait_for_exit() == ExitFrame(0)
    assert session.output[STDOUT] == b"750 1000 file\nin\n"


async def test_interrupted_copy_leaves_no_partial_file(exec_sessions: ExecSessionManager) -> None:
    session = FakeExecClient(exec_sessions, CopyInRequest(alloc="one", path="/tmp/half"))
    archive = io.BytesIO()
    with tarfile.open(fileobj=archive, mode="w") as tar:
        entry = tarfile.TarInfo("half")
        entry.size = 1 << 20
        tar.addfile(entry, io.BytesIO(bytes(entry.size)))
    session.send_stdin(archive.getvalue()[: 1 << 19])
    session.disconnect()
    assert await session.wait_for_exit() is None
    session = FakeExecClient(exec_sessions, shell_request("busybox ls -A /tmp"))
    assert await session.wait_for_exit() == ExitFrame(0)
    assert session.output[STDOUT] == b""
