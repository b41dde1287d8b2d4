"""Tests of a service's raw port on a real node's own address."""

from __future__ import annotations

import json
import sys
from pathlib import Path

import pytest

from examples.demo.images import postgres_image
from reconciler.edge.envoy.process import DRAIN_TIME_S
from tests.images.build import push_image
from tests.images.registry import local_registry
from tests.images.system_packages import find_installed_postgres
from tests.machines.cluster import LabCluster, lab_cluster

pytestmark = [pytest.mark.containers, pytest.mark.timeout(400), pytest.mark.slow]

MAIL_MANIFEST = """service "mail" {{
  image = "REG/web:v1"; port = 3000; cpu = 0.1; memory = "64M"
  listen "tcp" {{ port = {} }}
}}
"""
PORT_HOLDER_SCRIPT = (
    "import socket, time; s = socket.create_server(('127.0.0.1', 26)); time.sleep(600)"
)


def test_service_can_use_low_port_unless_host_program_has_it(
    machines: LabCluster, tmp_path: Path
) -> None:
    manifest = tmp_path / "mail.mill"
    manifest.write_text(MAIL_MANIFEST.format(26).replace("REG", machines.registry))
    server = machines.lab.spawn(
        1, [sys.executable, "-c", PORT_HOLDER_SCRIPT], tmp_path / "server.log"
    )

    def is_rejected() -> bool:
        return (
            "tcp port 26 of mail is already in use on node-1 by python"
            in machines.run_mill(1, "plan", str(manifest)).stderr
        )

    machines.wait_until(is_rejected)
    result = machines.deploy(1, MAIL_MANIFEST.format(26))
    assert (result.returncode, "tcp port 26 of mail is already in use" in result.stderr) == (
        6,
        True,
    )
    server.kill()
    machines.deploy_successfully(1, MAIL_MANIFEST.format(25))
    outside = ["curl", "-s", "-m", "20", f"http://{machines.lab.machine(1).address}:25/health"]
    assert machines.lab.run(0, outside).returncode == 0


def test_port_with_an_allow_list_serves_only_the_allowed_machine(machines: LabCluster) -> None:
    listed = machines.lab.machine(2).address
    machines.deploy_successfully(1, MAIL_MANIFEST.format(f'25; allow = ["{listed}"]'))
    url = f"http://{machines.lab.machine(1).address}:25/health"
    assert [machines.curl(client, url)[-3:] for client in (2, 3, 0)] == ["200", "000", "000"]


DATABASE_MANIFEST = """
service "db" {{
  image = "REG/postgres:15"; port = 5432; cpu = 0.1; memory = "256M"
  tmpfs = ["/run/postgresql"]
  env {{ POSTGRES_PASSWORD = "secret"; VERSION = "{version}" }}
  volume "db-data" {{ path = "/var/lib/postgresql/data"; size = "1Gi" }}
  listen "tcp" {{ port = 5432; {rule} }}
}}
"""
NODES, OFFICE, STRANGER = (1, 2), 3, 4
PSQL = find_installed_postgres() / "psql"


def psql_argv(host: str, sql: str) -> list[str]:
    return [str(PSQL), f"postgresql://postgres:secret@{host}?connect_timeout=5", "-XAtc", sql]


@pytest.mark.soak
@pytest.mark.timeout(800)
@pytest.mark.programs(str(PSQL))
def test_postgres_allow_list_applies_on_both_nodes_and_after_a_reboot_and_a_rollback(
    tmp_path: Path,
) -> None:
    """Only a rollback with `--restore-access` removes the allow list."""
    images = tmp_path / "images"
    images.mkdir()
    with local_registry(images) as url:
        push_image(url, "postgres", "15", postgres_image())
    with lab_cluster(4, tmp_path / "lab", images, fork_cli=True) as machines:
        lab = machines.lab

        def is_served(client: int, node: int) -> bool:
            return lab.run(client, psql_argv(lab.machine(node).address, "select 1")).stdout == "1\n"

        def check_only_office_is_served() -> None:
            """Wait for the office. The stranger must be refused meanwhile too."""

            def is_office_served() -> bool:
                if any(is_served(STRANGER, node) for node in NODES):
                    pytest.fail("the stranger was served")
                return all(is_served(OFFICE, node) for node in NODES)

            machines.wait_until(is_office_served)
            assert is_office_served()

        def deploy(version: int, *allow: str) -> None:
            rule = f"allow = {json.dumps(allow)}" if allow else ""
            machines.deploy_successfully(1, DATABASE_MANIFEST.format(version=version, rule=rule))

        def is_container_served_at_node() -> bool:
            (alloc,) = machines.allocations().values()
            node = int(alloc["node"].removeprefix("node-"))
            argv = psql_argv(lab.machine(node).address, "select 1")
            return machines.run_in_alloc_network(node, alloc["id"], argv) == "1"

        machines.form_cluster(2)
        deploy(1)
        machines.wait_until(lambda: all(is_served(STRANGER, node) for node in NODES))
        sleep = psql_argv(lab.machine(2).address, "select pg_sleep(600)")
        session = lab.spawn(STRANGER, sleep, tmp_path / "session.log")
        sleepers = "select count(*) from pg_stat_activity where wait_event = 'PgSleep'"
        count_sleepers = psql_argv(lab.machine(1).address, sleepers)
        machines.wait_until(lambda: lab.run(OFFICE, count_sleepers).stdout == "1\n")

        office = lab.machine(OFFICE).address
        containers = [machines.containers(node) for node in NODES]
        deploy(1, office)
        check_only_office_is_served()
        assert session.wait(DRAIN_TIME_S + 10) != 0
        assert [machines.containers(node) for node in NODES] == containers
        by_name = ["psql", "postgresql://postgres:secret@db.mill", "-XAtc", "select 1"]
        assert machines.mill(1, "exec", "db", "--", *by_name).strip() == "1"
        assert not is_container_served_at_node()

        for node in NODES:
            machines.power_off(node)
        for node in NODES:
            machines.start_agent(node)
        check_only_office_is_served()
        machines.wait_until(lambda: machines.is_ready(set(NODES), voters=1))

        deploy(2, office, "10.0.0.0/8")
        machines.wait_until(is_container_served_at_node)
        deploy(2, office)
        machines.mill(1, "rollback", "db", "--keep-routes", "--to", "1")
        assert machines.mill(1, "exec", "db", "--", "sh", "-c", "echo $VERSION").strip() == "1"
        check_only_office_is_served()

        result = machines.run_mill(1, "rollback", "db", "--to", "1")
        assert "would only remove or change access rules" in result.stderr
        check_only_office_is_served()
        machines.mill(1, "rollback", "db", "--to", "1", "--restore-access")
        machines.wait_until(lambda: all(is_served(STRANGER, node) for node in NODES))
