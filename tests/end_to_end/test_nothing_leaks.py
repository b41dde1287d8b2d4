"""Resource usage does not grow with the number of deploys."""

from __future__ import annotations

import contextlib
import os
from collections import Counter
from pathlib import Path

import pytest

from reconciler.executor.containerd import containers
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.pull import list_snapshots
from reconciler.node.config import load_node_config
from tests.end_to_end.conftest import EndToEndCluster, eventually

pytestmark = [pytest.mark.containers, pytest.mark.timeout(300)]

BASELINE_DEPLOYS, TOTAL_DEPLOYS = 5, int(os.environ.get("MILL_DEPLOYS", "16"))
BROKEN_EVERY = 2
"""Every second deploy is rolled back, because rollbacks must not leak either."""
SETTLE_TIMEOUT_S = 60.0
MAX_EXTRA_OPEN_FILES = 4
"""Tolerance for connections between nodes, which open and close at any time. Leaking one file per
broken deploy would add 6, and one per successful deploy 5.
"""


def manifest(number: int, *, broken: bool) -> str:
    exit_env = 'EXIT_AFTER_MS = "1"; ' if broken else ""
    return f'''
service "web" {{
  image = "REG/web:v1"
  port = 3000; replicas = 2; cpu = 0.02; memory = "16M"; bake = "10ms"
  env {{ {exit_env}ROUND = "{number}" }}
  health {{ path = "/health"; interval = "1s" }}
  route "app.example.com" {{ path = "/" }}
}}
service "job" {{
  image = "REG/api:v1"
  cpu = 0.02; memory = "16M"; bake = "10ms"
  env {{ ROUND = "{number}" }}
}}
'''


@pytest.mark.soak
async def test_repeated_deploys_leak_no_resources(
    cluster: EndToEndCluster, capsys: pytest.CaptureFixture[str]
) -> None:
    for number in range(1, BASELINE_DEPLOYS + 1):
        await deploy(cluster, number)
    baseline = await wait_for_stable_counts(cluster)
    for number in range(BASELINE_DEPLOYS + 1, TOTAL_DEPLOYS + 1):
        await deploy(cluster, number)
    newest = Counter[str]()

    async def no_more_than_before() -> bool:
        nonlocal newest
        newest = await count_resources(cluster)
        return not find_leaks(baseline, newest)

    try:
        await eventually(no_more_than_before, SETTLE_TIMEOUT_S)
    except TimeoutError:
        pytest.fail(
            f"after {BASELINE_DEPLOYS} and after {TOTAL_DEPLOYS} deploys: "
            f"{find_leaks(baseline, newest)}"
        )
    with capsys.disabled():
        print(
            f"\nafter {BASELINE_DEPLOYS} and {TOTAL_DEPLOYS} deploys: "
            + ", ".join(f"{kind} {baseline[kind]} {newest[kind]}" for kind in sorted(baseline))
        )
    await cluster.deploy("", prune=True)
    await eventually(lambda: is_idle(cluster), SETTLE_TIMEOUT_S)


def find_leaks(baseline: Counter[str], newest: Counter[str]) -> dict[str, tuple[int, int]]:
    """Return the (before, after) counts of each resource that grew."""
    return {
        kind: (baseline[kind], newest[kind])
        for kind in sorted(newest - baseline)
        if newest[kind] - baseline[kind]
        > (MAX_EXTRA_OPEN_FILES if kind.startswith("files of") else 0)
    }


async def deploy(cluster: EndToEndCluster, number: int) -> None:
    broken = number % BROKEN_EVERY == 0
    steps = await cluster.deploy(manifest(number, broken=broken))
    outcome = steps[-1][1].outcome
    assert outcome == ("rolled_back" if broken else "deployed"), steps[-1]


async def wait_for_stable_counts(cluster: EndToEndCluster) -> Counter[str]:
    """Return the resource counts once only live containers run and two consecutive counts agree."""
    last = Counter[str]()

    async def same_twice() -> bool:
        nonlocal last
        before, last = last, await count_resources(cluster)
        return before == last and last["containers"] == 3

    await eventually(same_twice, SETTLE_TIMEOUT_S)
    return last


async def is_idle(cluster: EndToEndCluster) -> bool:
    counts = await count_resources(cluster)
    return not any(counts[kind] for kind in ("containers", "snapshots", "shims", "cgroups"))


async def count_resources(cluster: EndToEndCluster) -> Counter[str]:
    """Count the resources that deploys create, by kind. Open files are counted per process."""
    dev = cluster.dev
    counts = Counter[str]()
    for name in dev.node_names:
        config = load_node_config(dev.data_dir / name / "node.json")
        async with ContainerdClient(
            Path(config.containerd), config.namespace, runc_root=Path(config.runc_root)
        ) as client:
            counts["containers"] += len(await containers.list_containers(client))
            keys = await list_snapshots(client)
            counts["snapshots"] += sum(not key.startswith("sha256:") for key in keys)
            counts["image layers"] += sum(key.startswith("sha256:") for key in keys)
    counts["namespaces"] = sum(
        dev.resource_name_tag in path.name for path in Path("/run/netns").iterdir()
    )
    mounts = Path("/proc/self/mountinfo").read_text().splitlines()
    counts["mounts"] = sum(
        dev.resource_name_tag in line or str(dev.data_dir) in line for line in mounts
    )
    # Unlike `Path.glob`, this skips the cgroups that other tests remove meanwhile.
    # After a build in an earlier test, a node's BuildKit runs on for three minutes.
    builders = {f"build-{number + 1}" for number in range(len(dev.node_names))}
    counts["cgroups"] = sum(
        len(set(children) - builders)
        for parent, children, _ in os.walk("/sys/fs/cgroup")
        if Path(parent).name.startswith(f"mill-{dev.resource_name_tag}")
    )
    for pid, command in list_cluster_processes(cluster):
        if "containerd-shim" in command:
            counts["shims"] += 1
            continue
        counts["processes"] += 1
        files = open_files(pid)
        # Log pipes move with the allocations, which may be on any node after a deploy.
        counts["pipes of logs"] += sum(name.endswith(".fifo") for name in files)
        counts[f"files of {process_label(cluster, command)}"] += sum(
            not name.endswith(".fifo") for name in files
        )
    return counts


def list_cluster_processes(cluster: EndToEndCluster) -> list[tuple[int, str]]:
    """Return the cluster's processes, excluding those inside containers.

    A process matches if a cluster directory is in its command line, environment or working
    directory.
    """
    marks = (str(cluster.dev.data_dir), str(cluster.dev.run_dir))
    matches = []
    for entry in Path("/proc").iterdir():
        if entry.name.isdigit() and int(entry.name) != os.getpid():
            try:
                command = os.fsdecode((entry / "cmdline").read_bytes()).replace("\0", " ")
                environment = (entry / "environ").read_bytes().decode(errors="replace")
                cwd = str((entry / "cwd").readlink())
            except OSError:  # the process has exited
                continue
            if any(
                mark in command or f"={mark}" in environment or cwd.startswith(mark)
                for mark in marks
            ):
                matches.append((int(entry.name), command))
    return matches


def process_label(cluster: EndToEndCluster, command: str) -> str:
    """Return a short label for a process, derived from its command line."""
    short = command.replace(str(cluster.dev.data_dir), "DATA").replace(
        str(cluster.dev.run_dir), "RUN"
    )
    args = [word for word in short.split() if not word.startswith("{")]
    return " ".join(Path(args[0]).name if n == 0 else word[-40:] for n, word in enumerate(args[:5]))


def open_files(pid: int) -> list[str]:
    """Return the targets of a process's file descriptors, as listed in proc(5)."""
    targets = []
    with contextlib.suppress(OSError):  # the process has exited
        for descriptor in Path(f"/proc/{pid}/fd").iterdir():
            with contextlib.suppress(OSError):  # the descriptor was closed
                targets.append(str(descriptor.readlink()))
    return targets
