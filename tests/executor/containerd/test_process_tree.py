"""A command that mill ends leaves nothing to the container's first process, and does not go on.

That process is `sleep`, which never reaps, so everything that it inherits stays visible.
"""

from __future__ import annotations

import asyncio
import contextlib
import signal
from collections.abc import AsyncIterator, Awaitable
from dataclasses import dataclass
from pathlib import Path

import pytest

from reconciler.executor.agent.backups.commands import BackupCommandRunner
from reconciler.executor.containerd import pull
from reconciler.executor.containerd.cgroups import freeze_cgroups
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.containers import create_and_start
from reconciler.executor.containerd.exec import (
    ExecOptions,
    ExecProcess,
    kill_orphaned_execs,
    run_probe_command,
    start_exec,
)
from reconciler.executor.containerd.oci_runtime_spec import BindMount
from tests.executor.containerd.conftest import TEST_CGROUP, ContainerSpecFactory, ignore_progress
from tests.images.build import BuiltTestImage, shell_image
from tests.images.fake_registry import serve_fake_registry
from tests.support.wait import wait_until

pytestmark = pytest.mark.containers

HANG = "/usr/bin/tail -f /marks/hang"
"""Prints a line, which shows that it has started, and then never ends."""
GO_ON = "echo > /marks/went-on"
COMMANDS = (
    ("/bin/busybox", "sh", "-c", f"({HANG}; {GO_ON}) | busybox cat; {GO_ON}"),
    ("/usr/bin/dash", "-c", f"/usr/bin/setsid /usr/bin/sleep 999 & {HANG}; {GO_ON}"),
    ("/usr/bin/dash", "-c", f"while :; do /usr/bin/timeout 999 {HANG}; {GO_ON}; done"),
    ("/usr/bin/bash", "-c", f"trap : EXIT; x=$({HANG} & {HANG}; {GO_ON}); {GO_ON}"),
    ("/usr/bin/dash", "-c", f"/usr/bin/nohup {HANG}; {GO_ON}"),
    ("/usr/bin/dash", "-c", f"trap '' HUP; {HANG} & while :; do /usr/bin/true; done; {GO_ON}"),
)
"""A pipeline, a new session, a loop, a shell that catches SIGHUP, a child that ignores it, and a
shell that ignores it and forks all the time.
"""
SLEEP = ("/usr/bin/sleep", "999")
POSTGRES = (
    "/usr/bin/python3",
    "-Sc",
    "import time; open('/proc/1/comm', 'w').write('postgres'); time.sleep(999)",
)
"""A first process that only has PostgreSQL's name."""
PYTHON_PRELUDE = f"""
import os, threading
def start(): return os.spawnl(os.P_NOWAIT, "/usr/bin/tail", *{HANG.split()})
def go_on(): open("/marks/went-on", "w")
def run(): os.waitpid(start(), 0); go_on()
"""
IMPATIENT_PROGRAMS = (
    "threading.Thread(target=run).start()",
    "r, w = os.pipe(); os.dup2(w, 1); start(); os.close(w); os.close(1); open(r).read(); go_on()",
    "start(); run()",
)
"""They work in a thread, read a child's output before waiting, or wait for one of two children."""


@dataclass
class Container:
    """A container with the host's programs. `marks` is its directory /marks."""

    client: ContainerdClient
    pid: int
    marks: Path
    exec_dir: Path

    async def start(self, *args: str, size: tuple[int, int] | None = None) -> ExecProcess:
        return await start_exec(
            self.client, "one", ExecOptions(args=args, size=size), self.exec_dir
        )

    def list_other_processes(self) -> list[str]:
        """Return the status line of each process but the first, including zombies."""
        lines = []
        # A pattern that includes the file would raise ProcessLookupError if a process exits.
        for process in Path(f"/proc/{self.pid}/root/proc").glob("[0-9]*"):
            with contextlib.suppress(OSError):
                lines.append((process / "stat").read_text()[:40])
        return [line for line in lines if not line.startswith("1 ")]

    async def wait_for_hanging(self, count: int) -> None:
        await wait_until(
            lambda: sum("(tail)" in line for line in self.list_other_processes()) >= count,
            "the commands hang",
        )

    def assert_untouched(self, *marks: str) -> None:
        assert self.list_other_processes() == []
        assert {path.name for path in self.marks.iterdir()} == {"hang", *marks}


@pytest.fixture(scope="module")
def busybox() -> BuiltTestImage:
    return shell_image()


@pytest.fixture
async def container(
    client: ContainerdClient,
    tmp_path: Path,
    busybox: BuiltTestImage,
    request: pytest.FixtureRequest,
) -> AsyncIterator[Container]:
    with serve_fake_registry() as registry:
        registry.add_image("v1", busybox)
        image = await pull.pull_image(
            client, f"{registry.host}/web:v1", None, None, ignore_progress
        )
    marks = tmp_path / "marks"
    marks.mkdir()
    (marks / "hang").write_text("started\n")
    programs = [path for path in map(Path, ("/usr", "/lib", "/lib64")) if path.exists()]
    binds = [BindMount(str(path.resolve()), str(path), True) for path in programs]
    spec = ContainerSpecFactory(tmp_path, image).spec(
        entrypoint=getattr(request, "param", SLEEP),
        user="0",
        binds=(*binds, BindMount(str(marks), "/marks", False)),
    )
    yield Container(client, await create_and_start(client, spec), marks, tmp_path / "exec")
    assert not list((tmp_path / "exec").glob("*"))


async def _disconnect(container: Container, args: tuple[str, ...], end: asyncio.Event) -> None:
    process = await container.start(*args)
    await end.wait()
    await process.clean_up(has_exited=False, grace_s=1.0)


async def _cancel_when_set(work: Awaitable[object], end: asyncio.Event) -> None:
    task = asyncio.ensure_future(work)
    await end.wait()
    task.cancel()
    with pytest.raises(asyncio.CancelledError):
        await task


async def _cancel_probe(container: Container, args: tuple[str, ...], end: asyncio.Event) -> None:
    probe = run_probe_command(container.client, "one", args, 999, container.exec_dir)
    await _cancel_when_set(probe, end)


async def _restart_agent(container: Container, args: tuple[str, ...], end: asyncio.Event) -> None:
    directory = container.exec_dir / str(COMMANDS.index(args))
    process = await start_exec(container.client, "one", ExecOptions(args=args), directory)
    await end.wait()
    await kill_orphaned_execs(container.client, directory)
    process.close()
    directory.rmdir()


@pytest.mark.slow
async def test_ended_command_leaves_no_process_and_starts_no_further_step(
    container: Container,
) -> None:
    for run in (_disconnect, _cancel_probe, _restart_agent):
        end = asyncio.Event()
        runs = asyncio.gather(*(run(container, args, end) for args in COMMANDS))
        await container.wait_for_hanging(len(COMMANDS) + 1)
        end.set()
        await runs
        container.assert_untouched()


async def test_abandoned_dump_and_timed_out_probe_are_ended_after_a_pause(
    container: Container,
) -> None:
    dump = BackupCommandRunner(container.client, container.exec_dir).stream_output(
        "one", COMMANDS[0]
    )
    assert await anext(dump) == b"started\n"
    async with freeze_cgroups([f"{TEST_CGROUP}/one"]):
        closing = asyncio.ensure_future(dump.aclose())
        assert not (await asyncio.wait([closing], timeout=0.1))[0]
    await closing
    assert (await run_probe_command(container.client, "one", COMMANDS[0], 0.3))[0] is None
    container.assert_untouched()


async def test_next_agent_ends_a_probe(container: Container) -> None:
    probe = asyncio.ensure_future(
        run_probe_command(container.client, "one", COMMANDS[0], 999, container.exec_dir)
    )
    await container.wait_for_hanging(1)
    await wait_until(lambda: any(container.exec_dir.glob("*")), "the probe is recorded")
    await kill_orphaned_execs(container.client, container.exec_dir)
    assert (await probe)[0] == 128 + signal.SIGKILL
    container.assert_untouched()


async def test_shell_on_a_terminal_reaps_its_jobs_and_a_trap_has_time_to_run(
    container: Container,
) -> None:
    shell = await container.start("/usr/bin/bash", "--norc", size=(80, 24))
    await shell.write_stdin(f"unset HISTFILE; {HANG} &\n{HANG}; {GO_ON}\n".encode())
    script = f"trap '/usr/bin/sleep 0.2 && echo > /marks/cleaned; exit' HUP; {HANG}; {GO_ON}"
    trapping = await container.start("/usr/bin/dash", "-c", script)
    await container.wait_for_hanging(3)
    await asyncio.gather(*(process.clean_up(has_exited=False) for process in (shell, trapping)))
    container.assert_untouched("cleaned")


async def test_forwarded_interrupt_reaches_children_first(container: Container) -> None:
    process = await container.start(*COMMANDS[0])
    await container.wait_for_hanging(1)
    await process.send_signal(signal.SIGINT)
    assert await process.wait() == 128 + signal.SIGINT
    await process.clean_up(has_exited=True)
    container.assert_untouched()


def _run_python(program: str) -> tuple[str, ...]:
    return "/usr/bin/python3", "-Sc", PYTHON_PRELUDE + program


@pytest.mark.slow
@pytest.mark.parametrize("grace_s", [5.0, 0.0])
async def test_ended_program_takes_no_further_step(container: Container, grace_s: float) -> None:
    processes = [
        await container.start(*shell, *_run_python(program))
        for program in IMPATIENT_PROGRAMS
        for shell in ((), ("/usr/bin/dash", "-c", f'"$@"; {GO_ON}', "sh"))
    ]
    await container.wait_for_hanging(len(processes) + 2)
    await asyncio.gather(*(item.clean_up(has_exited=False, grace_s=grace_s) for item in processes))
    assert not (container.marks / "went-on").exists()
    assert all("(tail) Z" in line for line in container.list_other_processes())


@pytest.mark.parametrize(
    ("container", "program"),
    [
        (SLEEP, "run()"),
        (POSTGRES, "start(); start(); os.wait(); os.wait(); go_on()"),
        (POSTGRES, "start(); threading.Thread(target=os.wait).start()"),
    ],
    indirect=["container"],
)
async def test_program_reaps_its_children_if_it_only_waits_or_postgres_would_inherit_them(
    container: Container, program: str
) -> None:
    process = await container.start(*_run_python(program))
    await container.wait_for_hanging(program.count("start();") or 1)
    await wait_until(
        lambda: all(") S" in line for line in container.list_other_processes()), "the parent waits"
    )
    await process.clean_up(has_exited=False)
    container.assert_untouched()


async def test_trap_of_a_script_below_a_shell_has_time_to_run(container: Container) -> None:
    script = f"trap '/usr/bin/sleep 0.2 && echo > /marks/cleaned; exit' HUP; {HANG}; {GO_ON}"
    process = await container.start("/usr/bin/dash", "-c", f'/usr/bin/dash -c "{script}"; {GO_ON}')
    await container.wait_for_hanging(1)
    await process.clean_up(has_exited=False)
    container.assert_untouched("cleaned")
