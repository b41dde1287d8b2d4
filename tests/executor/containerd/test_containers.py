"""Creating, limiting, stopping, listing and removing real containers."""

import asyncio
import os
from pathlib import Path

import pytest

from reconciler.executor.containerd import cgroups, containers
from reconciler.executor.containerd.client import (
    ContainerdClient,
    ContainerRuntimeError,
    RuntimeNotFoundError,
)
from reconciler.executor.containerd.containers import (
    ContainerExitEvent,
    OomKillEvent,
    TaskEvent,
    create_and_start,
    list_containers,
    reapply_cpu_limit,
    remove_container,
    stop_container,
    wait_for_container,
)
from reconciler.executor.containerd.exec import run_probe_command
from reconciler.executor.containerd.oci_runtime_spec import BindMount, TmpfsMount
from reconciler.executor.containerd.pull import list_snapshots
from tests.executor.containerd.conftest import TEST_CGROUP, ContainerSpecFactory, read_file
from tests.support.wait import wait_until

pytestmark = pytest.mark.containers
TIMEOUT_S = 60.0


@pytest.mark.slow
async def test_container_starts_writes_stdout_and_stderr_and_stops(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    spec = specs.spec(labels={"mill.service": "web"})
    pid = await create_and_start(client, spec)

    (state,) = await list_containers(client)
    assert (state.id, state.status, state.pid) == ("one", "running", pid)
    assert state.labels["mill.service"] == "web"
    assert await _read_first_line(spec.stdout) == b"web v1: serving on port 3000\n"
    assert await _read_first_line(spec.stderr) == b"web v1: errors go here\n"

    process_exit = await stop_container(client, "one", TIMEOUT_S)
    assert process_exit is not None
    assert process_exit.code == 0
    (state,) = await list_containers(client)
    assert (state.status, state.exit) == ("stopped", containers.ProcessExit(0, process_exit.at_ms))


async def test_starting_a_container_twice_starts_it_once(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    first = await create_and_start(client, specs.spec())
    assert await create_and_start(client, specs.spec()) == first


async def test_stopped_container_is_restarted_in_place(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    first = await create_and_start(client, specs.spec())
    await stop_container(client, "one", TIMEOUT_S)
    second = await create_and_start(client, specs.spec())
    assert second != first
    assert [state.status for state in await list_containers(client)] == ["running"]


@pytest.mark.parametrize("code", [0, 3, 255])
async def test_wait_returns_the_programs_exit_code(
    client: ContainerdClient, specs: ContainerSpecFactory, code: int
) -> None:
    await create_and_start(client, specs.spec(command=("exit", str(code))))
    assert (await wait_for_container(client, "one")).code == code
    assert (await wait_for_container(client, "one")).code == code  # also after the exit


async def test_program_that_ignores_sigterm_is_killed_after_the_grace_period(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    await create_and_start(client, specs.spec(command=("sleep",)))
    process_exit = await stop_container(client, "one", 0.3)
    assert process_exit is not None
    assert process_exit.code == 128 + 9


async def test_program_without_sigterm_handler_is_killed_before_the_grace_period_ends(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    await create_and_start(client, specs.spec(command=("sleep",)))
    process_exit = await asyncio.wait_for(stop_container(client, "one", 24 * 3600), TIMEOUT_S)
    assert process_exit is not None
    assert process_exit.code == 128 + 9


async def test_sigterm_right_after_start_is_delivered(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    for name in ("one", "two", "three"):
        await create_and_start(client, specs.spec(name))
        process_exit = await stop_container(client, name, TIMEOUT_S)
        assert process_exit is not None
        assert process_exit.code == 0


async def test_stopping_a_missing_or_unstarted_container_succeeds(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    assert await stop_container(client, "nobody", 1.0) is None
    await containers.prepare_container(client, specs.spec())
    assert await stop_container(client, "one", 1.0) is None
    with pytest.raises(RuntimeNotFoundError):
        await wait_for_container(client, "one")
    await remove_container(client, "one")
    await remove_container(client, "one")
    assert await list_containers(client) == []


async def test_missing_program_raises_and_removal_leaves_no_snapshot(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    with pytest.raises(ContainerRuntimeError, match="no such file or directory"):
        await create_and_start(client, specs.spec(entrypoint=("/nowhere",)))
    await remove_container(client, "one")
    assert await list_containers(client) == []
    assert [key for key in await list_snapshots(client) if not key.startswith("sha256:")] == []


async def test_cpu_and_memory_limits_are_written_to_the_cgroup(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    await create_and_start(client, specs.spec(cpu_max_milli=250, memory_bytes=48 << 20))
    if cgroups.host_cgroup_version() == 1:
        assert _read_cgroup_file("memory", "memory.limit_in_bytes") == str(48 << 20)
        quota, period = (
            _read_cgroup_file("cpu", "cpu.cfs_quota_us"),
            _read_cgroup_file("cpu", "cpu.cfs_period_us"),
        )
    else:
        assert _read_cgroup_file("", "memory.max") == str(48 << 20)
        quota, period = _read_cgroup_file("", "cpu.max").split()
    assert int(quota) / int(period) == 0.25
    cgroups.limit_cpu(specs.spec().cgroup, 100_000)  # as if the agent died during startup
    for state in await list_containers(client):
        reapply_cpu_limit(state)
    reapplied_quota = (
        _read_cgroup_file("cpu", "cpu.cfs_quota_us")
        if cgroups.host_cgroup_version() == 1
        else _read_cgroup_file("", "cpu.max").split()[0]
    )
    assert reapplied_quota == quota
    usage = cgroups.read_container_usage(specs.spec().cgroup)
    assert usage is not None
    assert 0 < usage.memory_bytes < 48 << 20
    assert usage.cpu_ns > 0


async def test_oom_kill_is_distinguished_from_exit_code_137(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    events: list[TaskEvent] = []
    collector = asyncio.create_task(_collect_events(client, events))
    await _wait_until_subscribed(client, specs, events)
    await create_and_start(client, specs.spec("glutton", command=("eat", "200")))
    await create_and_start(client, specs.spec("killed", command=("exit", "137")))
    oom_exit = await wait_for_container(client, "glutton")
    plain_exit = await wait_for_container(client, "killed")
    await wait_until(
        lambda: (
            {ContainerExitEvent("glutton", oom_exit), ContainerExitEvent("killed", plain_exit)}
            <= set(events)
        ),
        "two exits",
    )
    collector.cancel()

    assert (oom_exit.code, plain_exit.code) == (137, 137)
    assert OomKillEvent("glutton") in events
    assert OomKillEvent("killed") not in events
    assert cgroups.count_oom_kills(f"{TEST_CGROUP}/glutton") == 1
    assert cgroups.count_oom_kills(f"{TEST_CGROUP}/killed") == 0


async def test_oom_kill_of_a_child_leaves_the_container_running(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    events: list[TaskEvent] = []
    collector = asyncio.create_task(_collect_events(client, events))
    await _wait_until_subscribed(client, specs, events)
    await create_and_start(client, specs.spec(memory_bytes=32 << 20))
    assert await run_probe_command(client, "one", ("/server", "eat", "100"), TIMEOUT_S) == (
        128 + 9,
        "",
    )
    await wait_until(lambda: OomKillEvent("one") in events, "the kill is told")
    collector.cancel()
    assert {state.id: state.status for state in await list_containers(client)}["one"] == "running"
    assert cgroups.count_oom_kills(f"{TEST_CGROUP}/one") == 1


async def test_non_root_container_joins_network_namespace_and_binds_low_port(
    client: ContainerdClient, specs: ContainerSpecFactory, netns: str
) -> None:
    pid = await create_and_start(client, specs.spec(netns=netns, user="app", env=("PORT=80",)))
    assert os.stat(f"/proc/{pid}/ns/net").st_ino == os.stat(netns).st_ino
    await wait_until(lambda: _is_listening(pid, 80), "it listens on port 80")
    await remove_container(client, "one")


async def test_exec_probe_runs_as_the_containers_user(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    spec = specs.spec(user="app", netns="")
    pid = await create_and_start(client, spec)
    await wait_until(lambda: "runc:[" not in read_file(f"/proc/{pid}/status"), "the program runs")
    status = read_file(f"/proc/{pid}/status")
    assert "Uid:\t1000\t1000\t1000\t1000" in status
    assert "Groups:\t10 1000 \n" in status
    await wait_until(lambda: _is_listening(pid), "the server listens")
    assert await run_probe_command(
        client, "one", ("/server", "get", "3000", "/health"), TIMEOUT_S
    ) == (
        0,
        "",
    )
    assert await run_probe_command(client, "one", ("/server",), TIMEOUT_S) in {
        (1, "listen: Address in use"),  # musl
        (1, "listen: Address already in use"),  # glibc
    }
    assert (await run_probe_command(client, "one", ("/server", "sleep"), 0.2))[0] is None
    with pytest.raises(ContainerRuntimeError):
        await run_probe_command(client, "one", ("/nowhere",), TIMEOUT_S)
    with pytest.raises(RuntimeNotFoundError):
        await run_probe_command(client, "nobody", ("/server",), TIMEOUT_S)
    assert [state.status for state in await list_containers(client)] == ["running"]


async def test_exec_probe_can_write_more_output_than_a_pipe_holds(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    await create_and_start(client, specs.spec())
    result = await run_probe_command(client, "one", ("/server", "read", "/etc/version"), TIMEOUT_S)
    assert result == (0, "v1")
    code, _ = await run_probe_command(client, "one", ("/server", "read", "/server"), TIMEOUT_S)
    assert code == 0, "more than a pipe holds"


async def test_mounts_workdir_and_environment_follow_the_spec(
    client: ContainerdClient, specs: ContainerSpecFactory, tmp_path: Path
) -> None:
    hosts = tmp_path / "hosts"
    hosts.write_text("10.77.0.9 db\n")
    spec = specs.spec(
        binds=(BindMount(str(hosts), "/etc/hosts"),),
        tmpfs=(TmpfsMount("/scratch", 1 << 20),),
        hostname="web-1",
        read_only=True,
        workdir="/tmp",
        env=("PORT=3000", "VERSION=changed"),
    )
    pid = await create_and_start(client, spec)
    # The environment is briefly empty during exec.
    await wait_until(
        lambda: "PORT=3000" in read_file(f"/proc/{pid}/environ"),
        "runc has given way to the container's own program",
    )
    root = Path(f"/proc/{pid}/root")
    assert (root / "etc/hosts").read_text() == "10.77.0.9 db\n"
    assert (root / "etc/version").read_text() == "v1\n"
    assert os.readlink(f"/proc/{pid}/cwd") == "/tmp"
    environment = read_file(f"/proc/{pid}/environ").split("\0")
    assert "VERSION=changed" in environment
    assert "VERSION=v1" not in environment
    mounts = read_file(f"/proc/{pid}/mounts")
    assert "tmpfs /scratch tmpfs rw,nosuid,nodev,relatime,size=1024k" in mounts
    with pytest.raises(OSError, match="Read-only"):
        (root / "etc/hosts").write_text("x")
    with pytest.raises(OSError, match="Read-only"):
        (root / "new").touch()


async def _read_first_line(fifo: str) -> bytes:
    descriptor = os.open(fifo, os.O_RDONLY | os.O_NONBLOCK)
    data = b""

    def read() -> bool:
        nonlocal data
        try:
            data += os.read(descriptor, 4096)
        except BlockingIOError:
            return False
        return b"\n" in data

    try:
        await wait_until(read, f"a line in {fifo}")
    finally:
        os.close(descriptor)
    return data


async def _collect_events(client: ContainerdClient, events: list[TaskEvent]) -> None:
    async for event in containers.stream_task_events(client):
        events.append(event)


async def _wait_until_subscribed(
    client: ContainerdClient, specs: ContainerSpecFactory, events: list[TaskEvent]
) -> None:
    """Run containers until an exit event arrives, because subscriptions are not acknowledged."""
    while not events:
        await create_and_start(client, specs.spec("canary", command=("exit", "0")))
        await wait_for_container(client, "canary")
        await asyncio.sleep(0.05)


def _read_cgroup_file(controller: str, file: str) -> str:
    return (
        (cgroups.CGROUP_ROOT / controller / f"{TEST_CGROUP}/one".lstrip("/") / file)
        .read_text()
        .strip()
    )


def _is_listening(pid: int, port: int = 3000) -> bool:
    return f" 00000000:{port:04X} " in read_file(f"/proc/{pid}/net/tcp")
