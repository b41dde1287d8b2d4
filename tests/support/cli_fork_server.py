"""Run `mill` commands in forks of a process that has already imported the CLI.

Imports take half a second of processor time for each command, and a second for `mill join`. A fork
gets the caller's standard streams, environment, directory, and network and mount namespaces.
Start the real program to test its start-up, signals or terminal, or to measure its speed.
"""

from __future__ import annotations

import atexit
import contextlib
import ctypes
import fcntl
import functools
import gc
import importlib
import marshal
import os
import select
import shlex
import socket
import subprocess
import sys
import tempfile
import threading
import traceback
from pathlib import Path

ROOT = Path(__file__).parents[2]
CLIENT_SCRIPT = Path(__file__).with_name("cli_fork_client.py")
MAX_REQUEST_BYTES = 200_000
LATE_IMPORTS = ("httpcore", "anyio._backends._asyncio", "reconciler.machine.join_and_leave")
"""Large modules that commands import only when they run."""
_start_lock = threading.Lock()


def forked_mill_argv() -> tuple[str, ...]:
    """Return a command line that stands for `mill`. The first call starts the server."""
    with _start_lock:
        return sys.executable, "-IS", str(CLIENT_SCRIPT), _start_server()


def write_forked_mill_script(directory: Path) -> Path:
    """Write a `mill` script that runs each command in the fork server, and return its path."""
    directory.mkdir(parents=True, exist_ok=True)
    script = directory / "mill"
    script.write_text(f'#!/bin/sh\nexec {shlex.join(forked_mill_argv())} "$@"\n')
    script.chmod(0o755)
    return script


@functools.cache
def _start_server() -> str:
    """Start a server that exits with this process, and return the path of its socket."""
    pipe = subprocess.PIPE
    server = subprocess.Popen(
        [sys.executable, "-m", __name__], cwd=ROOT, stdin=pipe, stdout=pipe, stderr=pipe, text=True
    )
    assert server.stdout is not None
    path = server.stdout.readline().strip()
    assert path, server.communicate()[1]
    atexit.register(server.communicate)
    return path


def _serve() -> None:
    """Fork for each connection, until standard input is closed."""
    gc.disable()
    from reconciler.cli.main import COMMANDS

    commands = (f"reconciler.cli.commands.{module}" for module, _, _ in COMMANDS.values())
    for module in (*commands, *LATE_IMPORTS):
        importlib.import_module(module)
    gc.freeze()
    gc.enable()
    with (
        tempfile.TemporaryDirectory(prefix="mill-cli-") as directory,
        socket.socket(socket.AF_UNIX, socket.SOCK_SEQPACKET) as listener,
    ):
        listener.bind(f"{directory}/socket")
        listener.listen()
        print(listener.getsockname(), flush=True)
        while sys.stdin not in select.select([sys.stdin, listener], [], [])[0]:
            with listener.accept()[0] as client:
                if not os.fork():
                    try:
                        listener.close()
                        client.send(bytes([_run_command(client)]))
                    except BaseException:  # noqa: BLE001  # a fork must never return to this loop
                        traceback.print_exc()
                    finally:
                        os._exit(0)
            with contextlib.suppress(ChildProcessError):
                while os.waitpid(-1, os.WNOHANG)[0]:
                    pass


def _run_command(client: socket.socket) -> int:
    """Take the client's place, run its command, and return the exit code."""
    from reconciler.cli import main

    request, descriptors, _, _ = socket.recv_fds(client, MAX_REQUEST_BYTES, 5)
    arguments, environment, directory = marshal.loads(request)
    # SIGIO ends this process if the client is killed, as after a timeout.
    fcntl.fcntl(client, fcntl.F_SETOWN, os.getpid())
    fcntl.fcntl(client, fcntl.F_SETFL, os.O_ASYNC)
    for standard, descriptor in enumerate(descriptors[:3]):
        os.dup2(descriptor, standard)
    for kind, descriptor in zip(("net", "mnt"), descriptors[3:], strict=True):
        _enter_namespace(kind, descriptor)
    for descriptor in descriptors:
        os.close(descriptor)
    os.chdir(directory)
    os.environb.clear()
    os.environb.update(environment)
    sys.argv = [main.__file__, *arguments]
    try:
        return main.run_command_line(arguments)
    except SystemExit as error:
        return int(error.code or 0)
    finally:
        sys.stdout.flush()
        sys.stderr.flush()


def _enter_namespace(kind: str, descriptor: int) -> None:
    if os.path.samestat(os.fstat(descriptor), os.stat(f"/proc/self/ns/{kind}")):
        return
    if ctypes.CDLL(None, use_errno=True).setns(descriptor, 0):
        raise OSError(ctypes.get_errno(), f"cannot enter the client's {kind} namespace")


if __name__ == "__main__":
    _serve()
