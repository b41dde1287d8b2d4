"""Manifest options in real containers: mounted files, ulimits, capabilities, devices and init."""

from __future__ import annotations

import shutil
from collections.abc import Awaitable, Callable
from pathlib import Path

import pytest
from msgspec.structs import replace

from reconciler.errors import Unprocessable
from reconciler.executor.containerd.client import ContainerdClient, ContainerRuntimeError
from reconciler.executor.containerd.containers import (
    SIGNAL_HANDLER_TIMEOUT_S,
    create_and_start,
    remove_container,
    stop_container,
    wait_for_container,
)
from reconciler.executor.containerd.oci_runtime_spec import BindMount, MountedFile, TmpfsMount
from reconciler.executor.containerd.pull import PulledImage
from reconciler.language.spec import Device, Ulimit
from reconciler.util.processes import process_age_s
from tests.executor.containerd.conftest import ContainerSpecFactory, read_file
from tests.executor.containerd.helpers import pulled_shell_image
from tests.support.wait import wait_until

__all__ = ["pulled_shell_image"]

pytestmark = pytest.mark.containers
ScriptRunner = Callable[..., Awaitable[int]]


@pytest.fixture
def run_script(
    client: ContainerdClient, pulled_shell_image: PulledImage, tmp_path: Path
) -> ScriptRunner:
    """Return a function that runs a script in a container with the given spec options, and returns
    its exit code.
    """

    async def run_in_container(script: str, **options: object) -> int:
        spec = ContainerSpecFactory(tmp_path, pulled_shell_image).spec(
            command=("sh", "-c", script), **options
        )
        await create_and_start(client, spec)
        code = (await wait_for_container(client, "one")).code
        await remove_container(client, "one")
        return code

    return run_in_container


async def test_mounted_files_have_their_content_mode_and_owner(
    run_script: ScriptRunner, tmp_path: Path
) -> None:
    def mounted_file(
        name: str, target: str, data: bytes, mode: int, owner: str = ""
    ) -> MountedFile:
        return MountedFile(
            source=str(tmp_path / "files" / name), target=target, data=data, mode=mode, owner=owner
        )

    files = (
        mounted_file("0", "/etc/app/app.conf", b"listen 80\n", 0o400),
        mounted_file("1", "/etc/app/closed", b"", 0o400, "root"),
        mounted_file("2", "/scratch/run.sh", b"#!/bin/busybox sh\nexit 5\n", 0o555),
        mounted_file("3", "/etc/key.der", bytes(range(256)), 0o444),
    )
    script = """
      [ "$(busybox cat /etc/app/app.conf)" = "listen 80" ] || exit 1
      [ "$(busybox stat -c %u:%a /etc/app/app.conf)" = 1000:400 ] || exit 2
      busybox cat /etc/app/closed 2>/dev/null && exit 3
      echo x 2>/dev/null > /etc/app/app.conf && exit 4
      [ "$(busybox stat -c %s /etc/key.der)" = 256 ] || exit 6
      exec /scratch/run.sh"""
    assert (
        await run_script(
            script,
            user="app",
            files=files,
            read_only=True,
            tmpfs=(TmpfsMount("/scratch", 1 << 20),),
        )
        == 5
    )


async def test_mounted_files_are_rewritten_on_restart_after_a_reboot(
    client: ContainerdClient, pulled_shell_image: PulledImage, tmp_path: Path
) -> None:
    file = MountedFile(source=str(tmp_path / "files/0"), target="/a", data=b"1", mode=0o400)
    spec = ContainerSpecFactory(tmp_path, pulled_shell_image).spec(
        user="1000",
        files=(file,),
        command=("sh", "-c", "[ $(busybox cat /a) = 1 ] && exec busybox sleep 1000"),
    )
    await create_and_start(client, spec)
    await stop_container(client, "one", 0)
    shutil.rmtree(tmp_path / "files")  # as a reboot does
    pid = await create_and_start(client, spec)
    await wait_until(lambda: "sleep" in read_file(f"/proc/{pid}/cmdline"), "it has read its file")
    assert (tmp_path / "files/0").stat().st_uid == 1000


async def test_file_mounted_over_an_image_directory_is_rejected(run_script: ScriptRunner) -> None:
    with pytest.raises(Unprocessable, match="/data: that path is a directory in the image"):
        await run_script("", files=(MountedFile(source="/nowhere", target="/data", data=b""),))


async def test_nofile_ulimit_is_bounded_by_the_machines_limit(run_script: ScriptRunner) -> None:
    unlimited = Ulimit("nofile", -1, -1)
    assert await run_script("[ $(ulimit -n) -gt 4096 ] && exit 5", ulimits=(unlimited,)) == 5
    with pytest.raises(
        ContainerRuntimeError, match=r"exceeds this machine's limit of .* open files"
    ):
        await run_script("", ulimits=(Ulimit("nofile", 1, 2**40),))


async def test_ulimits_apply_to_container_processes(run_script: ScriptRunner) -> None:
    script = """
      [ "$(ulimit -n):$(ulimit -Hn)" = 100:200 ] || exit 1
      [ "$(ulimit -c)" = unlimited ] || exit 2
      exit 5"""
    assert (
        await run_script(script, ulimits=(Ulimit("core", -1, -1), Ulimit("nofile", 100, 200))) == 5
    )


@pytest.mark.parametrize(
    ("given", "effective", "bounding"),
    [
        ({}, "00000000a80425fb", "00000000a80425fb"),
        ({"capabilities": ("NET_ADMIN",)}, "00000000a80435fb", "00000000a80435fb"),
        (
            {"drop_capabilities": ("ALL",), "capabilities": ("NET_BIND_SERVICE",)},
            "0000000000000400",
            "0000000000000400",
        ),
        ({"user": "1000", "capabilities": ("NET_ADMIN",)}, "0000000000001000", "00000000a80435fb"),
    ],
)
async def test_capabilities_are_dockers_defaults_plus_added_minus_dropped(
    run_script: ScriptRunner, given: dict[str, object], effective: str, bounding: str
) -> None:
    script = f"""
      busybox grep -q 'CapEff:.{effective}' /proc/self/status || exit 1
      busybox grep -q 'CapBnd:.{bounding}' /proc/self/status || exit 2
      exit 5"""
    assert await run_script(script, **given) == 5


@pytest.mark.parametrize(
    ("given", "code"),
    [
        ({}, 1),
        ({"user": "1000"}, 1),
        ({"capabilities": ("NET_ADMIN",)}, 1),
        ({"capabilities": ("SYS_ADMIN",)}, 5),
        ({"privileged": True}, 5),
        ({"confined": False}, 5),
    ],
)
async def test_seccomp_blocks_namespace_creation_by_default(
    run_script: ScriptRunner, given: dict[str, object], code: int
) -> None:
    assert (
        await run_script("busybox unshare -U -r busybox true 2>&1 || exit 1; exit 5", **given)
        == code
    )


async def test_clone3_and_unknown_syscalls_return_enosys(run_script: ScriptRunner) -> None:
    """glibc creates threads with clone3, and falls back to clone on ENOSYS but not on EPERM. The
    same applies to system calls that are newer than this libseccomp.
    """
    program = """
import ctypes, os, subprocess, threading
call = ctypes.CDLL(None, use_errno=True).syscall
def told(number):
    return call(number, 0, 0) and os.strerror(ctypes.get_errno())
assert told(435) == "Function not implemented", "clone3"
assert told(425) == "Operation not permitted", "io_uring_setup"
assert told(999) == "Function not implemented", "one to come"
thread = threading.Thread(target=subprocess.check_call, args=(["/bin/busybox", "true"],))
thread.start(); thread.join()
os._exit(5)"""
    host_binds = tuple(
        BindMount(path, path) for path in ("/usr", "/lib", "/lib64") if Path(path).exists()
    )
    assert (
        await run_script(
            'exec /usr/bin/python3 -c "$PROGRAM"', env=(f"PROGRAM={program}",), binds=host_binds
        )
        == 5
    )


async def test_only_requested_host_devices_are_accessible(run_script: ScriptRunner) -> None:
    """Every container has /dev/full, so it is mapped to another name to represent any device."""
    device = Device("/dev/full", "/dev/modem", "rw")
    script = """
      busybox head -c 1 /dev/modem > /dev/null || exit 1
      busybox mknod /dev/other c 1 1 2>/dev/null && busybox head -c 1 /dev/other && exit 2
      exit 5"""
    assert await run_script(script, devices=(device,)) == 5
    with pytest.raises(ContainerRuntimeError, match="/dev/nothing does not exist on this machine"):
        await run_script("", devices=(Device("/dev/nothing", "/dev/nothing"),))


@pytest.mark.parametrize("has_init", [True, False])
async def test_init_reaps_orphans_and_forwards_signals(
    client: ContainerdClient, pulled_shell_image: PulledImage, tmp_path: Path, has_init: bool
) -> None:
    init = shutil.which("tini-static") if has_init else ""
    assert init is not None
    # A shell would reap the orphan, so it must not exit before the shell has called exec.
    wait_for_exec = "" if has_init else "while busybox grep -q ended /proc/1/cmdline; do :; done; "
    orphan = f"(sh -c '{wait_for_exec}echo > /ended' &)"
    spec = ContainerSpecFactory(tmp_path, pulled_shell_image).spec(
        command=("sh", "-c", f"{orphan}; exec busybox sleep 1000"), init=init
    )
    root = Path(f"/proc/{await create_and_start(client, spec)}/root")
    await wait_until((root / "ended").exists, "the orphan has ended")

    def states() -> list[str]:
        try:
            return sorted(
                read_file(str(process_dir / "stat")).rpartition(")")[2].split()[0]
                for process_dir in (root / "proc").iterdir()
                if process_dir.name.isdecimal()
            )
        except FileNotFoundError, ProcessLookupError:  # the orphan was reaped meanwhile
            return []

    await wait_until(
        lambda: states() == (["S", "S"] if has_init else ["S", "Z"]),
        "who left it behind sleeps, and cares only with an init",
    )
    process_exit = await stop_container(client, "one", 30 if has_init else 0)
    assert process_exit is not None
    assert process_exit.code == (143 if has_init else 137), (
        "no program hears TERM as a first process"
    )


@pytest.mark.parametrize("is_in_image", [False, True])
async def test_program_below_an_init_that_has_run_for_a_while_gets_its_stop_signal(
    client: ContainerdClient, pulled_shell_image: PulledImage, tmp_path: Path, is_in_image: bool
) -> None:
    tini = shutil.which("tini-static")
    assert tini is not None
    program = ("/bin/busybox", "sh", "-c", "trap 'exit 7' TERM; busybox sleep 1000 & wait")
    spec = ContainerSpecFactory(tmp_path, pulled_shell_image).spec(
        entrypoint=("/tini", "--", *program) if is_in_image else program,
        init="" if is_in_image else tini,
        binds=(BindMount(tini, "/tini"),),
    )
    pid = await create_and_start(client, spec)
    await wait_until(lambda: process_age_s(pid) > SIGNAL_HANDLER_TIMEOUT_S, "its start is over")
    process_exit = await stop_container(client, "one", 30)
    assert process_exit is not None
    assert process_exit.code == 7


async def test_stop_signal_overrides_that_of_the_image(
    client: ContainerdClient, pulled_shell_image: PulledImage, tmp_path: Path
) -> None:
    script = "trap 'exit 7' QUIT TERM; trap 'exit 8' USR1; busybox sleep 1000 & wait"
    config = replace(pulled_shell_image.config, stop_signal="SIGQUIT")
    spec = ContainerSpecFactory(tmp_path, replace(pulled_shell_image, config=config)).spec(
        entrypoint=("/bin/busybox", "sh", "-c", script), stop_signal="SIGUSR1"
    )
    await create_and_start(client, spec)
    process_exit = await stop_container(client, "one", 30)
    assert process_exit is not None
    assert process_exit.code == 8


async def test_privileged_container_can_mount_and_access_host_devices(
    run_script: ScriptRunner,
) -> None:
    script = """
      busybox mkdir /m && busybox mount -t tmpfs none /m || exit 1
      busybox grep -q ' /proc/sys ' /proc/mounts && exit 2
      busybox grep -q ' /sys sysfs rw' /proc/mounts || exit 3
      [ -e /dev/kmsg ] || exit 4
      exit 5"""
    assert await run_script(script, privileged=True) == 5
    assert await run_script(script) == 1
