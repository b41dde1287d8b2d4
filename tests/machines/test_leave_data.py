"""A machine that leaves keeps the files of its containers, and says where they are."""

from __future__ import annotations

import re
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.end_to_end.conftest import container_skip_reason
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.busybox import find_busybox
from tests.machines.cluster import LabCluster
from tests.machines.lab import Lab
from tests.witness.outside import REGISTRY, run_outside

pytestmark = [pytest.mark.containers, pytest.mark.timeout(500), pytest.mark.slow]
SHOP = 'service "shop" { image = "REG/box:v1"; port = 80; route "shop.example.com" {}\n%s\n}\n'
OTHERS = """
service "db" { image = "REG/box:v1"; port = 80; volume "db" { path = "/state"; size = "10M" } }
task "bill" { image = "REG/box:v1"; schedule = "0 3 1 1 *"; nodes = ["node-1"] }
"""
LOGS = "  leaving deletes the container logs and the audit log of node-1"
CLEANUP = [
    "  cleaning up this machine ...",
    "  node-1 has left the cluster, and its state and containers were removed",
]
ONLY_HERE = "exists only on this machine; copy the files that you need from DATA"
KEPT_RESCUE = f"  warning: rescue shop.ID (/files of shop) {ONLY_HERE}/rescues/shop.ID/data"
KEPT_ORPHAN = f"  warning: orphaned data shop.ID (/state of shop) {ONLY_HERE}/left/shop.ID/data"


@pytest.fixture
def machines(tmp_path: Path) -> Iterator[LabCluster]:
    """Provide two machines, of which the first is a node that runs `shop`."""
    if container_skip_reason():
        pytest.skip(container_skip_reason())
    layer = build_layer([LayerFile("busybox", find_busybox().read_bytes(), mode=0o755)])
    config = {
        "Cmd": ["/busybox", "httpd", "-f"],
        "StopSignal": "SIGKILL",
        "Volumes": {"/state": {}},
    }
    with Lab(2) as lab, run_outside(lab, tmp_path) as outside:
        push_image(outside.registry_url, "box", "v1", build_image([layer], config))
        cluster = LabCluster(lab, tmp_path, REGISTRY, fork_cli=True)
        try:
            cluster.init(1)
            result = cluster.deploy(1, SHOP % "", "--allow-unsafe", "shop")
            assert result.returncode == 0, result.stdout + result.stderr
            yield cluster
        finally:
            cluster.tear_down()


def write(machines: LabCluster, paths: str) -> None:
    script = f"/busybox mkdir -p /files; echo paid | /busybox tee {paths}"
    machines.mill(1, "exec", "shop", "--", "/busybox", "sh", "-c", script)


def add_second_node(machines: LabCluster) -> None:
    machines.join(2)
    machines.wait_until(lambda: "disk" in machines.nodes(2).get("node-2", {}))


def leave(machines: LabCluster, *options: str) -> list[str]:
    output = machines.mill(1, "leave", "--data", str(machines.data_dir(1)), *options)
    if agent := machines.agents.pop(1, None):
        agent.wait(30)
    print(output)
    output = output.replace(str(machines.data_dir(1)), "DATA")
    return re.sub(r"\b(shop|db)\.[0-9a-f]{8}", r"\1.ID", output).splitlines()


def list_invoices(machines: LabCluster) -> set[str]:
    return {path.stem for path in machines.data_dir(1).rglob("*.pdf")}


@pytest.mark.parametrize("has_lost_power", [False, True], ids=["last node", "forced"])
def test_leave_without_a_drain_keeps_the_files_of_its_containers(
    machines: LabCluster, has_lost_power: bool
) -> None:
    write(machines, "/files/a.pdf /state/b.pdf")
    if has_lost_power:
        machines.power_off(1)
    lines = leave(machines, "--yes", *(["--force"] if has_lost_power else []))
    assert lines == ["  shop stops on node-1", LOGS, *CLEANUP, KEPT_RESCUE, KEPT_ORPHAN]
    assert list_invoices(machines) == {"a", "b"}
    assert {path.name for path in machines.data_dir(1).iterdir()} == {"rescues", "left"}
    machines.wait_until(lambda: not machines.processes(1))  # a process may still be exiting


def test_forced_leave_reports_a_damaged_runtime_and_keeps_earlier_rescues(
    machines: LabCluster,
) -> None:
    write(machines, "/files/a.pdf")
    machines.mill(1, "restart", "shop")
    machines.power_off(1)
    (database,) = machines.installation(1).containerd_dir.rglob("meta.db")
    database.write_bytes(b"damaged" * 10_000)
    *_, kept, failed = leave(machines, "--force", "--yes")
    assert kept == KEPT_RESCUE
    assert failed.startswith("  warning: the rescue of the containers' files failed: ")
    assert list_invoices(machines) == {"a"}


def test_leave_names_its_effects_and_its_rescues_return_with_the_machine(
    machines: LabCluster,
) -> None:
    write(machines, "/files/a.pdf")
    machines.deploy_successfully(1, SHOP % 'env { N = "2" }' + OTHERS)
    write(machines, "/files/b.pdf")
    (machines.data_dir(1) / "store").mkdir()
    machines.mill(1, "volume", "store", str(machines.data_dir(1) / "store"))
    machines.mill(0, "login", machines.mill_json(1, "token", "create", "--name", "laptop")["login"])
    add_second_node(machines)

    *lines, login = leave(machines)

    old, new = (machines.lab.machine(number).address for number in (1, 2))
    problems = [
        '  task bill fits no other node (cannot schedule bill: no node matches nodes = ["node-1"]);'
        " change the task, or give a node the label, folder or capacity that it needs",
        "  the backup store DATA/store stays on this machine; copy its backups, and choose another "
        "store with: mill volume store LOCATION",
    ]
    assert lines[:4] == [
        *problems,
        "  rescue shop.ID (/files of shop) does not move; to recover it first, press Ctrl-C and "
        "run: mill volume keep shop.ID",
        LOGS,
    ]
    assert lines[4].startswith("  db stops for the copy of volume db")
    end = lines.index(CLEANUP[0])
    assert "--force" not in "".join(lines[:end])
    assert [line for line in lines[end:] if " context " not in line] == [
        *CLEANUP,
        "  kept backups: DATA/store",
        KEPT_RESCUE,
        KEPT_RESCUE,
        "left to do:",
        *problems,
        f"  point the DNS records of shop.example.com, or your load balancer, at {new} instead "
        f"of {old}",
        "  at your forge, change each webhook whose URL leads to this machine",
        "  in each clone whose git remote is this machine, log in again, and run: mill git remote",
        f"  for CI, set MILL_ADDRESS to https://{new}:4400",
        "  send this line to everyone who has a login; it holds no token:",
    ]
    assert list_invoices(machines) == {"a", "b"}
    machines.mill(0, *login.split()[1:], "--yes")
    assert "node-2" in machines.mill(0, "nodes")

    machines.join(1, via=2)
    machines.wait_until(lambda: len(machines.get_json(2, "volumes").get("left", ())) == 2)
    assert "rescues, written outside" in machines.mill(2, "volume", "list")
    machines.deploy_successfully(2, SHOP % 'volume "files" { path = "/files"; size = "10M" }')
    machines.mill(2, "volume", "keep", "shop")
    files = machines.mill(2, "exec", "shop", "--", "/busybox", "ls", "/files")
    assert files.split() == ["a.pdf", "b.pdf"]


def test_drain_and_removal_name_the_data_of_the_containers_that_moved(machines: LabCluster) -> None:
    write(machines, "/files/a.pdf /state/b.pdf")
    add_second_node(machines)
    for command in ("drain", "remove"):
        result = machines.run_mill(2, command, "node-1")
        assert result.returncode == 0, result.stderr
        named = re.findall(r"warning: (.*?) (shop\.\w+) .* mill volume keep \2\n", result.stderr)
        assert [kind for kind, _ in named] == ["orphaned data", "rescue"]
    assert {KEPT_RESCUE, KEPT_ORPHAN} <= set(leave(machines))
    assert list_invoices(machines) == {"a", "b"}
