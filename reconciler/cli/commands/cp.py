"""`mill cp`: copy files into and out of a container."""

from __future__ import annotations

import os
import re
import threading
from collections.abc import Callable
from typing import BinaryIO, NamedTuple

import click

from reconciler.api.calls.exec_sessions import OpenExecSession
from reconciler.cli.api_requests import run_with_client
from reconciler.cli.commands.exec import (
    _alloc_option,
    _node_option,
    _report_exit,
    resolve_allocation_id,
)
from reconciler.cli.options import MillCommand, pass_settings
from reconciler.cli.settings import CliSettings
from reconciler.cli.short_names import accept_short_names
from reconciler.cli.terminal import CHUNK_BYTES, read_stdin_chunk, relay_exec_session_io, write_all
from reconciler.errors import MillError
from reconciler.executor.rpc.exec_session_frames import STDOUT, ExitFrame
lazy from reconciler.api.client import Client
lazy from reconciler.api.client.exec_session import ExecClientSession
lazy from reconciler.util.tarstream import extract_tar_stream, pack_to_tar_stream

STDIO_PATH = "-"
_CONTAINER_PATH_RE = re.compile(r" *([A-Za-z][A-Za-z0-9-]*):(?!\\)(.*)", re.DOTALL)


class ContainerPath(NamedTuple):
    """A path inside a container, which is identified by a service name or an allocation ID."""

    name: str
    path: str


class CopyFailedError(MillError):
    """A copy failed. Files that were already copied completely are kept."""

    problem_type = "not-copied"


def parse_copy_path(text: str) -> ContainerPath | str:
    """Parse a `mill cp` argument as a container path, such as `web:/etc/app`, or else as a local
    path.

    Anything not of the form NAME:PATH, such as `./web:x`, is local.
    """
    match = _CONTAINER_PATH_RE.fullmatch(text)
    return ContainerPath(match[1].lower(), match[2] or "/") if match else text


@click.command("cp", cls=MillCommand)
@click.argument("source", metavar="FROM")
@click.argument("target", metavar="TO")
@click.option(
    "--inherit-owner",
    is_flag=True,
    help="Give the files to the owner of the directory that they are copied into, even if the "
    "container's user is not root",
)
@_node_option
@_alloc_option
@pass_settings
@accept_short_names("workload", "changes", "source", "target", pattern=r"([\w-]+):")
def copy_files(
    settings: CliSettings, source: str, target: str, inherit_owner: bool, node: str, alloc: str
) -> int:
    """Copy files to or from a container.

    One of FROM and TO is SERVICE:PATH or ALLOCATION:PATH, and the other is a local path, or - for a
    tar stream. Files in the container belong to its user or, if that is root, to the owner of their
    directory.

    Arguments:
      FROM: File or directory to copy; DIR/. copies only the contents
      TO: Existing directory to copy into, or the new name

    Examples:
      mill cp web:/app/report.csv .
      mill cp ./fixtures web:/tmp
      mill cp uploads/. web:/app/uploads
    """
    source_path = parse_copy_path(source)
    target_path = parse_copy_path(target)
    match source_path, target_path:
        case str(), ContainerPath(name, path):
            direction = "in"
            local = source_path
        case ContainerPath(name, path), str():
            direction = "out"
            local = target_path
        case _:
            raise click.UsageError(
                "exactly one of the two paths must be in a container, for example: "
                "mill cp web:/etc/app.conf app.conf"
            )

    if inherit_owner and direction == "out":
        raise click.UsageError("--inherit-owner applies only to a copy into a container")
    if direction == "in" and local != STDIO_PATH and not os.path.lexists(local):
        raise CopyFailedError(
            f"cannot copy to the container: local path {local} not found", hint="check the path"
        )

    async def work(client: Client) -> int:
        alloc_id = await resolve_allocation_id(settings, client, name, alloc=alloc, node=node)
        call = OpenExecSession(alloc_id, copy=direction, path=path, inherit_owner=inherit_owner)
        async with client.open_session(call) as session:
            exit_frame = await (_upload if direction == "in" else _download)(session, local)
        return _report_exit(exit_frame)

    return run_with_client(settings, work)


async def _upload(session: ExecClientSession, local: str) -> ExitFrame:
    if local == STDIO_PATH:
        return await relay_exec_session_io(session, read_stdin_chunk, {})
    read_fd, write_fd = os.pipe()
    packing = _TarThread(
        lambda stream: pack_to_tar_stream(local, stream), os.fdopen(write_fd, "wb")
    )

    def read_chunk() -> bytes:
        data = os.read(read_fd, CHUNK_BYTES)
        if not data:
            packing.finish()  # raises on failure, or a truncated tar would look complete
        return data

    try:
        return await relay_exec_session_io(session, read_chunk, {})
    finally:
        os.close(read_fd)


async def _download(session: ExecClientSession, local: str) -> ExitFrame:
    if local == STDIO_PATH:
        return await relay_exec_session_io(session, None, {STDOUT: lambda data: write_all(1, data)})
    read_fd, write_fd = os.pipe()
    unpacking = _TarThread(
        lambda stream: extract_tar_stream(stream, local), os.fdopen(read_fd, "rb")
    )
    exit_frame = ExitFrame(0)
    try:
        exit_frame = await relay_exec_session_io(
            session, None, {STDOUT: lambda data: write_all(write_fd, data)}
        )
    except BrokenPipeError:
        pass  # unpacking failed, and `finish` raises its error below
    finally:
        os.close(write_fd)
        unpacking.thread.join()
    if exit_frame.code == 0:
        unpacking.finish()
    return exit_frame


class _TarThread:
    """A background thread that packs or unpacks a tar stream while the copy's data is transferred.
    It closes `stream` when done.
    """

    def __init__(self, work: Callable[[BinaryIO], None], stream: BinaryIO) -> None:
        self._work = work
        self._stream = stream
        self._error: Exception | None = None
        self.thread = threading.Thread(target=self._run, daemon=True)
        self.thread.start()

    def finish(self) -> None:
        """Wait for the thread to exit. Raises CopyFailedError if it failed."""
        self.thread.join()
        if self._error is not None:
            raise CopyFailedError(str(self._error)) from self._error

    def _run(self) -> None:
        try:
            with self._stream:
                self._work(self._stream)
        except Exception as error:  # noqa: BLE001  # re-raised by `finish`
            self._error = error
