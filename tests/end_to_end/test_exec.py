"""`mill exec`, `run`, `cp` and `logs`, through a node that does not run the container."""

from __future__ import annotations

import asyncio
import contextlib
import fcntl
import json
import os
import pty
import select
import struct
import subprocess
import sys
import termios
import time
from collections.abc import Callable, Iterator
from pathlib import Path

import pytest

from reconciler.api.calls.services import ShowService
from reconciler.util.processes import iter_command_lines
from tests.end_to_end.conftest import EndToEndCluster
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.busybox import find_busybox
from tests.support.cli_fork_server import forked_mill_argv

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300), pytest.mark.slow]

BOX = """
service "box" {
  image = "REG/box:v1"; cpu = 0.5; memory = "64M"
  command = ["sh", "-c", <<-EOT
    trap exit TERM
    echo begins
    while [ ! -e /tmp/die ]; do busybox sleep 0.1; done
    busybox rm /tmp/die
    echo last words
    exit 3
  EOT
  ]
}
"""
TIMEOUT_S = 60.0
PROMPT = " # "
"""The end of the prompt. Before it, versions of busybox show the directory as `/` or as `~`."""


class RemoteCli:
    """Runs the CLI against a node other than the container's."""

    def __init__(self, cluster: EndToEndCluster, node: str) -> None:
        self._env = os.environ | {
            "MILL_ADDRESS": cluster.dev.api_url(node),
            "TERM": "xterm",
            "MILL_TOKEN": cluster.bootstrap.token,
        }

    async def run(self, *args: str, stdin_data: bytes = b"") -> tuple[int, bytes, str]:
        """Run a command and return its exit code, stdout and stderr."""
        process = await self._spawn(*forked_mill_argv(), *args)
        out, errors = await asyncio.wait_for(process.communicate(stdin_data), TIMEOUT_S)
        return process.returncode or 0, out, errors.decode()

    async def start(self, *args: str) -> asyncio.subprocess.Process:
        """Start a command with pipes for stdin, stdout and stderr."""
        return await self._spawn(sys.executable, "-m", "reconciler.cli.main", *args)

    async def _spawn(self, *argv: str) -> asyncio.subprocess.Process:
        return await asyncio.create_subprocess_exec(
            *argv,
            env=self._env,
            stdin=subprocess.PIPE,
            stdout=subprocess.PIPE,
            stderr=subprocess.PIPE,
        )

    @contextlib.contextmanager
    def run_in_terminal(self, *args: str) -> Iterator[PseudoTerminal]:
        """Run a command in a pseudo-terminal."""
        master_fd, slave_fd = pty.openpty()
        terminal = PseudoTerminal(master_fd)
        terminal.resize(101, 33)
        terminal.process = subprocess.Popen(
            [sys.executable, "-m", "reconciler.cli.main", *args],
            env=self._env,
            stdin=slave_fd,
            stdout=slave_fd,
            stderr=slave_fd,
            start_new_session=True,
            # make it the controlling terminal
            preexec_fn=lambda: fcntl.ioctl(0, termios.TIOCSCTTY, 0),  # noqa: PLW1509
        )
        os.close(slave_fd)
        try:
            yield terminal
        finally:
            terminal.process.kill()
            terminal.process.wait()
            os.close(master_fd)


class PseudoTerminal:
    """The user's side of a pseudo-terminal."""

    process: subprocess.Popen[bytes]

    def __init__(self, master_fd: int) -> None:
        self._master_fd = master_fd
        self.output = b""

    def resize(self, columns: int, rows: int) -> None:
        fcntl.ioctl(self._master_fd, termios.TIOCSWINSZ, struct.pack("HHHH", rows, columns, 0, 0))

    def write_stdin(self, text: str) -> None:
        os.write(self._master_fd, text.encode())

    def expect(self, text: str) -> None:
        """Wait for `text`, and discard the output up to its end."""
        deadline = time.monotonic() + TIMEOUT_S
        while text.encode() not in self.output:
            remaining_s = max(deadline - time.monotonic(), 0)
            assert select.select([self._master_fd], [], [], remaining_s)[0], self.output
            try:
                self.output += os.read(self._master_fd, 65536)
            except OSError:
                raise AssertionError(f"it ended: {self.output!r}") from None
        self.output = self.output.partition(text.encode())[2]


def is_sleep_running(seconds: str) -> bool:
    """Return True if `busybox sleep` is running with this duration."""
    return any(argv == ["busybox", "sleep", seconds, ""] for _, argv in iter_command_lines())


def wait_until(condition: Callable[[], bool], message: str) -> None:
    """Poll a condition on other processes, for which there is no event to wait on."""
    deadline = time.monotonic() + TIMEOUT_S
    while not condition():
        if time.monotonic() > deadline:
            raise TimeoutError(message)
        time.sleep(0.05)


@pytest.fixture
async def mill(cluster: EndToEndCluster) -> RemoteCli:
    program = find_busybox().read_bytes()
    files = [
        LayerFile("bin", is_directory=True, mode=0o755),
        LayerFile("bin/sh", program, mode=0o755),
        LayerFile("bin/busybox", program, mode=0o755),
        LayerFile("tmp", is_directory=True, mode=0o1777),
    ]
    push_image(f"http://{cluster.registry}", "box", "v1", build_image([build_layer(files)], {}))
    steps = await cluster.deploy(BOX)
    assert steps[-1][0] == "done", steps[-1]
    async with cluster.client() as client:
        (alloc,) = (await client.call(ShowService("box"))).allocations
    return RemoteCli(cluster, next(name for name in cluster.dev.node_names if name != alloc.node))


async def test_exec_and_cp_transfer_binary_data_unchanged(mill: RemoteCli, tmp_path: Path) -> None:
    dump = os.urandom(20_000_000)
    code, out, errors = await mill.run("exec", "box", "--", "busybox", "cat", stdin_data=dump)
    assert (code, out == dump) == (0, True), errors
    assert errors.startswith("box-")
    code, out, errors = await mill.run("exec", "-q", "-it", "box", "sh", "-c", "echo e >&2; exit 9")
    assert (code, out, errors) == (9, b"", "e\n")
    code, _, errors = await mill.run("exec", "-q", "box", "--", "psql")
    assert code == 127
    assert "executable psql not found" in errors
    app = tmp_path / "app"
    app.mkdir()
    (app / "run").write_bytes(dump)
    (app / "run").chmod(0o751)
    assert (await mill.run("cp", f"{app}", "box:/tmp"))[0] == 0
    assert (await mill.run("cp", "box:/tmp/app", f"{tmp_path}/back"))[0] == 0
    assert (tmp_path / "back/run").read_bytes() == dump
    assert (tmp_path / "back/run").stat().st_mode & 0o777 == 0o751
    code, _, errors = await mill.run("cp", "-q", "box:/tmp/none", f"{tmp_path}")
    assert (code, errors) == (1, "error: /tmp/none: no such file or directory\n")


async def test_files_can_inherit_an_owner_and_a_run_can_have_a_user(
    mill: RemoteCli, tmp_path: Path
) -> None:
    (tmp_path / "2027").mkdir()
    (tmp_path / "2027/old.txt").write_text("old")
    in_box = ("exec", "-q", "box", "--", "busybox")
    for command in (("mkdir", "-p"), ("chown", "33:34")):
        assert (await mill.run(*in_box, *command, "/tmp/uploads"))[0] == 0
    for name, options, owner in (("plain", (), b"33:34"), ("own", ("--inherit-owner",), b"33:34")):
        target = f"/tmp/uploads/{name}"
        assert (await mill.run("cp", *options, f"{tmp_path}/.", f"box:{target}"))[0] == 0
        paths = (target, f"{target}/2027", f"{target}/2027/old.txt")
        assert set((await mill.run(*in_box, "stat", "-c", "%u:%g", *paths))[1].split()) == {owner}
    assert (await mill.run("run", "--user", "33", "box", "--", "busybox", "id", "-u"))[1] == b"33\n"


async def test_exec_and_run_cannot_create_namespaces(mill: RemoteCli) -> None:
    status = (await mill.run("exec", "-q", "box", "--", "busybox", "cat", "/proc/1/status"))[1]
    assert b"Seccomp:\t2\n" in status
    for subcommand in ("exec", "run"):
        code, _, errors = await mill.run(
            subcommand, "-q", "box", "--", "busybox", "unshare", "-U", "-r", "busybox", "true"
        )
        assert code == 1
        assert "Operation not permitted" in errors


async def test_run_passes_stdin_and_stdout_unchanged(mill: RemoteCli) -> None:
    dump = os.urandom(20_000_000)
    code, out, errors = await mill.run("run", "box", "--", "busybox", "cat", stdin_data=dump)
    assert (code, out == dump, errors) == (0, True, "")
    script = "busybox printf 'a\\tb\\0c'; echo oops >&2; exit 9"
    code, out, errors = await mill.run("run", "box", "--env", "A=1", "--", "sh", "-c", script)
    assert (code, out) == (9, b"a\tb\0c")
    assert errors.startswith("oops\nwarning: box-")
    run = errors.split()[2]
    logs = (await mill.run("logs", run))[1]
    assert sorted(logs.splitlines()) == [b"a\tb\\x00c", b"oops"]


async def test_piped_output_is_hidden_from_tokens_that_may_not_run_it(mill: RemoteCli) -> None:
    script = "echo oops >&2; echo row$((6 * 7)) Z stderr x; exit 1"
    _, out, errors = await mill.run("run", "box", "--", "sh", "-c", script)
    assert b"row42" in out
    run = errors.split()[2]
    assert b"row42" not in (await mill.run("--json", "tasks", run))[1]
    for number, (options, is_shown) in enumerate(
        [(["read"], False), (["deploy", "--no-exec"], False), (["deploy"], True)]
    ):
        created = await mill.run(
            "--json", "token", "create", "--name", f"piped-{number}", "--role", *options
        )
        logs = ("--token", json.loads(created[1])["token"], "logs", run)
        for search in ([], ["--grep", "row|oops"]):
            _, out, errors = await mill.run(*logs, *search)
            assert (b"oops" in out, b"row42" in out) == (True, is_shown)
            assert ("is hidden" in out.decode() + errors) != is_shown


async def test_run_is_killed_if_client_dies_before_end_of_input(mill: RemoteCli) -> None:
    script = ": half-read; echo reads; busybox cat >/dev/null; echo commits"
    process = await mill.start("run", "box", "--", "sh", "-c", script)
    assert process.stdin is not None
    assert process.stdout is not None
    assert await process.stdout.readline() == b"reads\n"
    process.stdin.write(b"half a dump")
    await process.stdin.drain()
    process.kill()
    await process.wait()
    async with asyncio.timeout(TIMEOUT_S):
        task_row = b" running "
        while b" running " in task_row:
            _, listing, _ = await mill.run("tasks", "box")
            (task_row,) = [row for row in listing.splitlines() if b"half-read" in row]
    assert task_row.endswith(b"was killed by signal 9")


async def test_sigterm_stops_the_run(mill: RemoteCli) -> None:
    script = "trap exit TERM; echo started; busybox sleep 4722 & wait"
    process = await mill.start("run", "box", "--", "sh", "-c", script)
    assert process.stdout is not None
    assert await process.stdout.readline() == b"started\n"
    await asyncio.to_thread(wait_until, lambda: is_sleep_running("4722"), "it begins")
    process.terminate()
    _, errors = await asyncio.wait_for(process.communicate(), TIMEOUT_S)
    assert (process.returncode, b"is being stopped" in errors) == (143, True), errors
    await asyncio.to_thread(wait_until, lambda: not is_sleep_running("4722"), "it ends")


async def test_shell_has_a_terminal_and_exits_when_client_disconnects(mill: RemoteCli) -> None:
    def use_terminals() -> None:
        with mill.run_in_terminal("exec", "box") as terminal:
            terminal.expect(PROMPT)
            terminal.write_stdin("busybox stty size\n")
            terminal.expect("33 101")
            terminal.resize(70, 20)
            terminal.write_stdin("while ! busybox stty size | busybox grep '20 70'; do :; done\n")
            terminal.expect("20 70\r\n")
            terminal.write_stdin("busybox sleep 4720\n")
            wait_until(lambda: is_sleep_running("4720"), "it begins")
            terminal.write_stdin("\x03")
            terminal.expect(PROMPT)
            terminal.write_stdin("exit 5\n")
            assert terminal.process.wait(TIMEOUT_S) == 5
        with mill.run_in_terminal("run", "box", "--entrypoint", "busybox", "--", "sh") as terminal:
            terminal.expect("the entrypoint `busybox` receives the command")
            terminal.expect(PROMPT)
            terminal.write_stdin("busybox stty size; echo $TERM $MILL_SERVICE\n")
            terminal.expect("33 101\r\nxterm box\r\n")
            terminal.write_stdin("exit 6\n")
            assert terminal.process.wait(TIMEOUT_S) == 6
        with mill.run_in_terminal("exec", "box", "busybox", "sleep", "4721") as abandoned:
            wait_until(lambda: is_sleep_running("4721"), "it begins")
            abandoned.process.kill()
            wait_until(lambda: not is_sleep_running("4721"), "it ends with its person")

    await asyncio.to_thread(use_terminals)


async def test_previous_logs_of_crashed_container_are_available_across_restart(
    mill: RemoteCli,
) -> None:
    assert (await mill.run("exec", "box", "--", "busybox", "touch", "/tmp/die"))[0] == 0
    async with asyncio.timeout(TIMEOUT_S):
        while (await mill.run("logs", "box"))[1].count(b"begins") < 2:
            _, out, _ = await mill.run("logs", "box", "--previous")
            assert b"begins\nlast words\n".startswith(out)  # the last line may not have arrived
    assert (await mill.run("logs", "box", "--previous"))[1] == b"begins\nlast words\n"
