"""Check the host directories that a container mounts, before each start. mill never creates or
changes them.
"""

from __future__ import annotations

import asyncio
import contextlib
import json
import os
import sys
from collections.abc import Iterable
from functools import partial
from pathlib import Path

from msgspec.structs import replace

from reconciler.executor.agent import host_directory_inspector
from reconciler.executor.agent.container_runtime_interface import ContainerStartError
from reconciler.executor.agent.folder_mounts import LearnedFolderMounts
from reconciler.executor.containerd.oci_runtime_spec import BindMount
from reconciler.executor.rpc.messages import HostMount
from reconciler.fsm.state import State
from reconciler.fsm.state_records import HostFolder
from reconciler.language.host_paths import (
    find_overlapping_directory,
    folder_path_error,
    is_within_directory,
)
from reconciler.ledger.replicated_state import Ledger
from reconciler.util.containment import contain
from reconciler.util.disposable_processes import start_disposable_process

CHECK_TIMEOUT_S = 10.0
"""Long enough for a sleeping disk to spin up, or for an automount."""


class HostDirectoryChecker:
    """Validates the host directories that containers mount, and turns them into bind mounts.

    `data_dirs` are mill's own directories, which no mounted directory may overlap. `learned` has
    the mounts of the folders that name none.
    """

    def __init__(
        self,
        data_dirs: Iterable[Path],
        learned: LearnedFolderMounts,
        timeout_s: float = CHECK_TIMEOUT_S,
    ) -> None:
        self._learned = learned
        self._data_dirs = [os.path.realpath(directory) for directory in data_dirs]
        self._program_dirs = [
            os.path.realpath(sys.prefix),
            str(Path(__file__).resolve().parents[2]),
        ]
        self._timeout_s = timeout_s
        self._timed_out: dict[str, asyncio.subprocess.Process] = {}

    async def build_bind_mounts(
        self, mounts: Iterable[HostMount], empty_dir: Path | None = None
    ) -> tuple[BindMount, ...]:
        """Return the bind mounts for a container's host directories. `empty_dir` is created for
        those with `only_files`.

        Raises ContainerStartError, as the node's fault, if a directory is missing, unresponsive or
        forbidden.
        """
        binds = []
        for mount in mounts:
            bind = BindMount(await self._resolve(mount), mount.path, mount.read_only, foreign=True)
            if mount.only_files:
                assert empty_dir is not None, "an overlay needs two directories"
                await asyncio.to_thread(empty_dir.mkdir, parents=True, exist_ok=True)
                bind = replace(bind, read_only=True, overlay_on=str(empty_dir))
            binds.append(bind)
        return tuple(binds)

    async def learn_mounts(self, ledger: Ledger) -> None:
        """Learn the mounts of this node's folders, at the start and after each change to them.

        A container's start would be too late: the next one may follow a boot without the mount.
        """
        seen: set[HostFolder] = set()
        while True:
            state = ledger.state
            folders = set(self._learned.list_folders())
            for folder in folders - seen:
                mount = HostMount(name=folder.name, path="", source=folder.path, mount=folder.mount)
                # A container's start reports why a folder cannot be used.
                with contain("folder", folder.name), contextlib.suppress(ContainerStartError):
                    await self._inspect_and_learn(mount)
            seen = folders
            await ledger.wait_until(partial(_have_folders_changed, state))

    async def _inspect_and_learn(self, mount: HostMount) -> dict[str, str]:
        registration = self._learned.find_registration(mount.source)
        learned = "" if mount.mount else self._learned.find_mount(mount.source)
        resolved = await self._inspect(replace(mount, mount=mount.mount or learned))
        if learned and "missing" in resolved:
            raise _unusable(
                mount,
                f"{resolved['error']}, which held the folder before; mount it, or repeat "
                f"`mill folder set {mount.name}` if the folder no longer needs that mount",
            )
        if "error" in resolved:
            raise _unusable(mount, resolved["error"])
        if not mount.mount:
            self._learned.record(mount.source, resolved["holder"], registration)
        return resolved

    async def _resolve(self, mount: HostMount) -> str:
        if not mount.source:
            raise _unusable(mount, "it is no longer registered for this workload on this node")
        resolved = await self._inspect_and_learn(mount)
        path = resolved["path"]
        subject = path if path == mount.source else f"{mount.source} leads to {path}, which"
        if error := folder_path_error(path):
            raise _unusable(mount, f"{subject} {error}")
        if own := find_overlapping_directory(path, [*self._data_dirs, *self._program_dirs]):
            raise _unusable(mount, f"{subject} overlaps mill's own directory {own}")
        for outer in (mount.mount and resolved["mount"], resolved["parent"]):
            if outer and not is_within_directory(path, outer):
                raise _unusable(mount, f"{subject} is outside {outer}")
        return path

    async def _inspect(self, mount: HostMount) -> dict[str, str]:
        unresponsive = f"{mount.source} did not respond within {self._timeout_s:g} s"
        # A process that is blocked in the kernel may survive SIGKILL. Do not pile up more of them.
        self._timed_out = {
            source: child for source, child in self._timed_out.items() if child.returncode is None
        }
        if mount.source in self._timed_out:
            raise _unusable(mount, unresponsive)
        child = await start_disposable_process(
            *(sys.executable, "-I", "-S", host_directory_inspector.__file__),
            *(mount.source, mount.mount, mount.parent),
            stdin=asyncio.subprocess.DEVNULL,
            stdout=asyncio.subprocess.PIPE,
        )
        try:
            async with asyncio.timeout(self._timeout_s):
                stdout, _ = await child.communicate()
        except TimeoutError:
            self._timed_out[mount.source] = child
            raise _unusable(mount, unresponsive) from None
        finally:
            if child.returncode is None:
                with contextlib.suppress(ProcessLookupError):
                    child.kill()
        if child.returncode:
            raise _unusable(mount, f"its check exited with code {child.returncode}")
        resolved: dict[str, str] = json.loads(stdout)
        return resolved


def _have_folders_changed(before: State, after: State) -> bool:
    return after.folders is not before.folders


def _unusable(mount: HostMount, reason: str) -> ContainerStartError:
    return ContainerStartError(f"cannot use folder {mount.name}: {reason}", node_fault=True)
