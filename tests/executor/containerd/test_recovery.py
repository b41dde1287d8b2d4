"""Recovery after an agent, daemon or shim dies at any moment: containers are found again or cleaned
up.
"""

import asyncio
import contextlib
import os
import re
import shutil
import signal
import subprocess
import sys
from pathlib import Path

import msgspec
import pytest

from reconciler.executor.containerd import containers, daemon, pull
from reconciler.executor.containerd.client import ContainerdClient, RuntimeNotFoundError
from reconciler.executor.containerd.containers import (
    create_and_start,
    list_containers,
    remove_container,
    stop_container,
    wait_for_container,
)
from reconciler.executor.containerd.generated import containers_pb2
from reconciler.executor.containerd.grpc_methods import CONTAINER_DELETE
from reconciler.executor.containerd.pull import list_snapshots
from reconciler.util.processes import iter_command_lines
from tests.executor.containerd.conftest import (
    ContainerSpecFactory,
    ignore_progress,
    is_process_alive,
    path_exists,
    read_file,
)
from tests.support.fault_points import sample_points
from tests.support.wait import wait_until

pytestmark = pytest.mark.containers
TIMEOUT_S = 60.0


async def test_new_client_finds_containers_that_a_previous_client_started(
    client: ContainerdClient, specs: ContainerSpecFactory, paths: daemon.DaemonPaths
) -> None:
    pid = await create_and_start(client, specs.spec("runs"))
    await create_and_start(client, specs.spec("ended", command=("exit", "4")))
    await wait_for_container(client, "ended")
    await containers.prepare_container(client, specs.spec("prepared"))
    async with ContainerdClient(
        paths.socket, client.namespace, runc_root=paths.runc_root
    ) as new_client:
        states = {state.id: state for state in await list_containers(new_client)}
        assert {name: state.status for name, state in states.items()} == {
            "ended": "stopped",
            "prepared": "prepared",
            "runs": "running",
        }
        assert states["runs"].pid == pid
        assert states["ended"].exit is not None
        assert states["ended"].exit.code == 4
        assert await containers.clean_up_after_crash(new_client) == []
        wait_task = asyncio.create_task(wait_for_container(new_client, "runs"))
        await stop_container(new_client, "runs", TIMEOUT_S)
        assert (await wait_task).code == 0


async def test_task_without_a_record_is_cleaned_up(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    pid = await create_and_start(client, specs.spec())
    delete_request = containers_pb2.DeleteContainerRequest(id="one")
    await client.call(CONTAINER_DELETE, delete_request)
    (state,) = await list_containers(client)
    assert (state.status, state.has_record) == ("running", False)

    assert await containers.clean_up_after_crash(client) == ["one"]
    assert await list_containers(client) == []
    assert not is_process_alive(pid)


async def test_container_with_killed_shim_exits_and_can_be_removed(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    pid = await create_and_start(client, specs.spec())
    wait_task = asyncio.create_task(wait_for_container(client, "one"))
    (shim,) = _find_shim_pids(client.namespace)
    os.kill(shim, signal.SIGKILL)
    await asyncio.wait({wait_task}, timeout=TIMEOUT_S)
    with contextlib.suppress(RuntimeNotFoundError):  # containerd may already have cleaned it up
        assert wait_task.result().code == 128 + 9
    await wait_until(lambda: not is_process_alive(pid), "its process ended")
    await remove_container(client, "one")
    await create_and_start(client, specs.spec())
    await remove_container(client, "one")
    assert await list_containers(client) == []


async def test_container_outlives_the_removal_of_its_image(
    client: ContainerdClient, specs: ContainerSpecFactory, registry: str
) -> None:
    """The container's snapshot keeps the image's layers, which are its parents."""
    await containers.prepare_container(client, specs.spec())
    await pull.remove_image(client, f"{registry}/web:v1", specs.image.digest)
    await containers.start_container(client, "one")
    assert [state.status for state in await list_containers(client)] == ["running"]
    await remove_container(client, "one")
    assert [key for key in await list_snapshots(client) if not key.startswith("sha256:")] == []


@pytest.mark.slow
async def test_wait_survives_a_daemon_restart(tmp_path: Path, registry: str) -> None:
    """This test uses its own daemon, because other tests keep using the shared one."""
    daemon_dir = tmp_path / "daemon"
    first = daemon.start_daemon(daemon_dir)
    try:
        assert daemon.start_daemon(daemon_dir) == first
        paths = daemon.daemon_paths(daemon_dir)
        async with ContainerdClient(paths.socket, "restart", runc_root=paths.runc_root) as client:
            await client.ensure_namespace()
            image = await pull.pull_image(client, f"{registry}/web:v1", None, None, ignore_progress)
            pid = await create_and_start(
                client, ContainerSpecFactory(tmp_path, image).spec("survivor")
            )
            wait_task = asyncio.create_task(wait_for_container(client, "survivor"))
            await asyncio.to_thread(daemon.stop_daemon, daemon_dir)
            assert daemon.find_daemon_pid(daemon_dir) is None
            assert is_process_alive(pid)
            second = await asyncio.to_thread(daemon.start_daemon, daemon_dir)
            assert second != first
            assert [state.status for state in await list_containers(client)] == ["running"]
            await stop_container(client, "survivor", TIMEOUT_S)
            assert (await asyncio.wait_for(wait_task, TIMEOUT_S)).code == 0
            await create_and_start(client, ContainerSpecFactory(tmp_path, image).spec("left"))
            # containerd 2 records the address in a JSON file.
            address_files = [
                *paths.state.glob("*/*/left/address"),
                *paths.state.glob("*/*/left/bootstrap.json"),
            ]
            (shim_socket,) = re.findall(r'unix://([^"\s]+)', read_file(str(address_files[0])))
            assert path_exists(shim_socket)
    finally:
        daemon.purge_daemon(daemon_dir)
    assert not daemon_dir.exists()
    assert not path_exists(shim_socket)
    assert str(daemon_dir) not in read_file("/proc/self/mountinfo")


@pytest.mark.slow
async def test_daemon_directory_is_reusable_after_all_processes_were_killed(
    tmp_path: Path, registry: str
) -> None:
    daemon_dir = tmp_path / "daemon"
    daemon_pid = daemon.start_daemon(daemon_dir)
    try:
        paths = daemon.daemon_paths(daemon_dir)
        async with ContainerdClient(paths.socket, "cut", runc_root=paths.runc_root) as client:
            await client.ensure_namespace()
            image = await pull.pull_image(client, f"{registry}/web:v1", None, None, ignore_progress)
            spec = ContainerSpecFactory(tmp_path, image).spec("cut")
            pid = await create_and_start(client, spec)
        for victim in (daemon_pid, *_find_shim_pids("cut"), pid):
            os.kill(victim, signal.SIGKILL)
        await wait_until(
            lambda: not is_process_alive(daemon_pid) and not is_process_alive(pid), "all are dead"
        )

        await asyncio.to_thread(daemon.start_daemon, daemon_dir)
        async with ContainerdClient(paths.socket, "cut", runc_root=paths.runc_root) as client:
            await containers.clean_up_after_crash(client)
            (state,) = await list_containers(client)
            assert (state.id, state.status) in {("cut", "prepared"), ("cut", "stopped")}
            assert (
                await pull.pull_image(client, f"{registry}/web:v1", None, None, ignore_progress)
            ).cached
            await create_and_start(client, spec)
            await remove_container(client, "cut")
            assert await list_containers(client) == []
    finally:
        daemon.purge_daemon(daemon_dir)


def _cut_power(paths: daemon.DaemonPaths, container_id: str, pid: int) -> None:
    """Leave a container as a power cut does: no process, no mount, and its new files empty."""
    for victim in (*_find_shim_pids(container_id), pid):
        os.kill(victim, signal.SIGKILL)
    (bundle,) = paths.state.glob(f"*/*/{container_id}")
    (runc_state,) = paths.runc_root.glob(f"*/{container_id}")
    subprocess.run(["umount", "--lazy", bundle / "rootfs"], check=True)
    for path in (*bundle.iterdir(), *runc_state.iterdir()):
        if path.is_file():
            path.write_bytes(b"")


@pytest.mark.slow
@pytest.mark.parametrize("is_daemon_running", [False, True])
async def test_container_starts_after_a_power_cut_emptied_its_state_and_others_keep_running(
    tmp_path: Path, registry: str, is_daemon_running: bool
) -> None:
    """The daemon is running if the machine booted with an older release, which kept the state."""
    daemon_dir, name = tmp_path / "daemon", f"cut-{os.getpid()}"
    daemon.start_daemon(daemon_dir)
    try:
        paths = daemon.daemon_paths(daemon_dir)
        async with ContainerdClient(paths.socket, "power", runc_root=paths.runc_root) as client:
            await client.ensure_namespace()
            image = await pull.pull_image(client, f"{registry}/web:v1", None, None, ignore_progress)
            specs = ContainerSpecFactory(tmp_path, image)
            pid = await create_and_start(client, specs.spec(name))
            other_pid = await create_and_start(client, specs.spec("other"))
        await asyncio.to_thread(daemon.stop_daemon, daemon_dir)
        _cut_power(paths, name, pid)
        await wait_until(
            lambda: not is_process_alive(pid) and not _find_shim_pids(name), "both are dead"
        )
        if is_daemon_running:
            daemon._wait_until_serving(paths, daemon._spawn_daemon(paths))

        assert await asyncio.to_thread(daemon.stop_daemon_if_outdated, daemon_dir) == ""
        daemon_pid = await asyncio.to_thread(daemon.start_daemon, daemon_dir)
        async with ContainerdClient(paths.socket, "power", runc_root=paths.runc_root) as client:
            assert is_process_alive(await create_and_start(client, specs.spec(name)))
            assert await containers.find_running_pid(client, "other") == other_pid
            assert await asyncio.to_thread(daemon.stop_daemon_if_outdated, daemon_dir) == ""
            assert daemon.find_daemon_pid(daemon_dir) == daemon_pid
            for container_id in (name, "other"):
                await remove_container(client, container_id)
    finally:
        daemon.purge_daemon(daemon_dir)


async def test_start_is_retried_if_late_cleanup_removes_the_bundle(
    tmp_path: Path, registry: str, monkeypatch: pytest.MonkeyPatch
) -> None:
    """After an agent is killed during a Create, containerd removes that bundle by its path, which
    may by then belong to the next Create. Here, the first shim removes it instead.
    """
    shim, removed = tmp_path / "containerd-shim-runc-v2", tmp_path / "removed"
    shim.write_text(
        f'#!/bin/sh\n[ -e {removed} ] || {{ touch {removed}; rm -r "$PWD"; }}\n'
        f'exec {shutil.which(shim.name)} "$@"\n'
    )
    shim.chmod(0o755)
    monkeypatch.setenv("PATH", str(tmp_path), prepend=os.pathsep)
    daemon_dir = tmp_path / "daemon"
    daemon.start_daemon(daemon_dir)
    try:
        paths = daemon.daemon_paths(daemon_dir)
        async with ContainerdClient(paths.socket, "late", runc_root=paths.runc_root) as client:
            await client.ensure_namespace()
            image = await pull.pull_image(client, f"{registry}/web:v1", None, None, ignore_progress)
            pid = await create_and_start(client, ContainerSpecFactory(tmp_path, image).spec("late"))
            assert removed.exists()
            assert is_process_alive(pid)
            await remove_container(client, "late")
    finally:
        daemon.purge_daemon(daemon_dir)


async def test_container_starts_if_containerd_failed_to_remove_its_earlier_bundle(
    client: ContainerdClient,
    specs: ContainerSpecFactory,
    paths: daemon.DaemonPaths,
    monkeypatch: pytest.MonkeyPatch,
) -> None:
    """containerd tries that only once, and for 5 s, after a Create was interrupted."""
    monkeypatch.setattr(containers, "_CREATE_RETRY_DELAY_S", 0.01)
    other_pid = await create_and_start(client, specs.spec("other"))
    (paths.bundles_dir / client.namespace / "one" / "rootfs").mkdir(parents=True)

    assert is_process_alive(await create_and_start(client, specs.spec("one")))
    assert await containers.find_running_pid(client, "other") == other_pid
    for container_id in ("one", "other"):
        await remove_container(client, container_id)


def test_socket_goes_in_run_if_the_directory_path_is_too_long(tmp_path: Path) -> None:
    daemon_dir = tmp_path / ("deep" * 30)
    try:
        pid = daemon.start_daemon(daemon_dir)
        paths = daemon.daemon_paths(daemon_dir)
        assert paths.socket.parent.parent == Path("/run")
        assert paths.socket.parent.name.startswith("mill-")
        assert daemon.find_daemon_pid(daemon_dir) == pid
    finally:
        daemon.purge_daemon(daemon_dir)
    assert not paths.socket.parent.exists()
    assert daemon.find_daemon_pid(daemon_dir) is None


@pytest.mark.slow
async def test_cancelled_start_completes_and_can_be_removed(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    for delay_s in (0.0, 0.005, 0.01, 0.02, 0.04, 0.08):
        start_task = asyncio.create_task(create_and_start(client, specs.spec()))
        await asyncio.wait({start_task}, timeout=delay_s)
        start_task.cancel()
        await asyncio.wait({start_task})
        await remove_container(client, "one")
        await create_and_start(client, specs.spec())
        await remove_container(client, "one")
    assert await list_containers(client) == []


CHURN_SCRIPT = """
import asyncio, sys
from pathlib import Path
import msgspec
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.containers import create_and_start, remove_container
from reconciler.executor.containerd.oci_runtime_spec import ContainerSpec

async def main():
    socket, namespace, runc_root, spec = sys.argv[1:]
    spec = msgspec.json.decode(spec, type=ContainerSpec)
    async with ContainerdClient(Path(socket), namespace, runc_root=Path(runc_root)) as client:
        print("up", flush=True)
        while True:
            await remove_container(client, spec.id)
            await create_and_start(client, spec)
            await remove_container(client, spec.id)

asyncio.run(main())
"""


@pytest.mark.slow
async def test_agent_killed_at_any_point_leaks_no_container_resources(
    client: ContainerdClient, specs: ContainerSpecFactory, paths: daemon.DaemonPaths
) -> None:
    spec = msgspec.json.encode(specs.spec("churn")).decode()
    args = [str(paths.socket), client.namespace, str(paths.runc_root), spec]
    for attempt in sample_points(range(8), 2):
        child = await asyncio.create_subprocess_exec(
            sys.executable, "-c", CHURN_SCRIPT, *args, stdout=subprocess.PIPE
        )
        assert child.stdout is not None
        assert await asyncio.wait_for(child.stdout.readline(), TIMEOUT_S) == b"up\n"
        # Kill at a different point of the 250 ms loop each time. Any point must be safe.
        await asyncio.wait({asyncio.create_task(child.wait())}, timeout=0.031 * (attempt + 1))
        assert child.returncode is None, "the script exited before it was killed"
        child.kill()
        await child.wait()
        await containers.clean_up_after_crash(client)
        await remove_container(client, "churn")

    await create_and_start(client, specs.spec("churn"))
    await remove_container(client, "churn")
    assert await list_containers(client) == []
    assert [key for key in await list_snapshots(client) if not key.startswith("sha256:")] == []
    state = paths.state / "io.containerd.runtime.v2.task" / client.namespace
    await wait_until(lambda: not list(state.glob("*")), "no bundle is left")
    await wait_until(
        lambda: not list((paths.runc_root / client.namespace).glob("*")), "runc forgot it"
    )
    mounts = read_file("/proc/self/mountinfo")
    assert f"{client.namespace}/churn" not in mounts
    assert not _find_shim_pids(client.namespace)


def _find_shim_pids(namespace: str) -> list[int]:
    return [
        pid
        for pid, args in iter_command_lines()
        if "containerd-shim" in args[0] and namespace in args
    ]
