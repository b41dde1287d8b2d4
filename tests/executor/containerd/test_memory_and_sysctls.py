"""Memory limits above the reservation, and kernel parameters, in real containers."""

import mmap

import pytest

from reconciler.executor.containerd import cgroups
from reconciler.executor.containerd.client import ContainerdClient, ContainerRuntimeError
from reconciler.executor.containerd.containers import create_and_start, wait_for_container
from reconciler.executor.containerd.exec import run_probe_command
from reconciler.executor.containerd.oci_runtime_spec import BURSTABLE_OOM_SCORE
from reconciler.language.spec import Sysctl
from tests.executor.containerd.conftest import TEST_CGROUP, ContainerSpecFactory, read_file
from tests.support.wait import wait_until

MIB = 1 << 20
containers = pytest.mark.containers


@pytest.mark.parametrize(
    ("host_mib", "budget_mib"), [(512, 256), (1024, 640), (10240, 9216), (65536, 63488)]
)
def test_memory_budget_leaves_room_for_the_node(host_mib: int, budget_mib: int) -> None:
    assert cgroups.container_memory_budget(host_mib * MIB) == budget_mib * MIB


@containers
async def test_container_may_exceed_its_reservation_but_not_memory_max(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    pid = await create_and_start(
        client, specs.spec(command=("eat", "48"), memory_bytes=16 * MIB, memory_max_bytes=96 * MIB)
    )
    await wait_until(
        lambda: int(read_file(f"/proc/{pid}/statm").split()[1]) * mmap.PAGESIZE >= 48 * MIB,
        "the container uses three times its reservation",
    )
    assert int(read_file(f"/proc/{pid}/oom_score_adj")) >= BURSTABLE_OOM_SCORE
    await create_and_start(
        client,
        specs.spec("two", command=("eat", "150"), memory_bytes=16 * MIB, memory_max_bytes=96 * MIB),
    )
    assert (await wait_for_container(client, "two")).code == 137
    assert [cgroups.count_oom_kills(f"{TEST_CGROUP}/{name}") for name in ("one", "two")] == [0, 1]
    assert not cgroups.has_stayed_below_memory_limit(f"{TEST_CGROUP}/two")


@containers
async def test_shared_limit_kills_the_container_that_exceeds_its_reservation(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    parent = f"{TEST_CGROUP}/node"
    await create_and_start(client, specs.spec("steady", cgroup=f"{parent}/steady"))
    cgroups.limit_total_memory(parent, 64 * MIB)
    greedy = specs.spec(
        "greedy",
        cgroup=f"{parent}/greedy",
        command=("eat", "150"),
        memory_bytes=16 * MIB,
        memory_max_bytes=256 * MIB,
    )
    await create_and_start(client, greedy)
    assert (await wait_for_container(client, "greedy")).code == 137
    assert cgroups.count_oom_kills(f"{parent}/greedy") == 1
    assert cgroups.has_stayed_below_memory_limit(f"{parent}/greedy")
    assert cgroups.count_oom_kills(f"{parent}/steady") == 0


@containers
async def test_sysctls_change_the_container_and_not_the_host(
    client: ContainerdClient, specs: ContainerSpecFactory
) -> None:
    sysctls = (Sysctl("kernel.msgmax", "12345"), Sysctl("net.core.somaxconn", "777"))
    await create_and_start(client, specs.spec(sysctls=sysctls))
    for sysctl in sysctls:
        path = f"/proc/sys/{sysctl.name.replace('.', '/')}"
        code, output = await run_probe_command(client, "one", ("/server", "read", path), 60)
        assert (code, output.strip()) == (0, sysctl.value)
        assert read_file(path).strip() != sysctl.value
    with pytest.raises(ContainerRuntimeError, match="/proc/sys/net/core/missing"):
        await create_and_start(
            client, specs.spec("two", sysctls=(Sysctl("net.core.missing", "1"),))
        )
