"""Guards hold, and break nothing, while a cluster is upgraded and goes back."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.version import VERSION
from tests.edge.hosts import FakePublicCa
from tests.machines.cluster import ROOT
from tests.upgrade.versions import LAST_RELEASE_COMMIT, extract_release

pytestmark = [pytest.mark.containers, pytest.mark.soak, pytest.mark.timeout(900)]

HOST = "app.example.com"
WEB = f"""
service "web" {{
  image = "REG/web:v1"; port = 3000; cpu = 0.1; memory = "64M"; watch = false
  env {{ KEY = "private-%d" }}
  route "{HOST}" {{ tls_secret = "app" }}
  route "{HOST}" {{ path = "/printer"; tls = false }}
  route "{HOST}" {{ path = "/admin"; auth = "team" }}
}}
"""
IDLE = "".join(f'service "{name}" {{ image = "REG/web:v1"; replicas = 0 }}\n' for name in "ab")
PLAIN, REDIRECTED = ["200", "200", "308"], ["308", "200", "308"]


def test_redirects_refusals_and_limits_across_an_upgrade(make_machines, tmp_path):
    old = extract_release(tmp_path / "release", LAST_RELEASE_COMMIT)
    machines = make_machines(2)
    machines.trees.update({1: old, 2: old})
    machines.form_cluster(2)
    certificate = FakePublicCa().issue(HOST)
    machines.mill(1, "secret", "set", "app", stdin=certificate.chain + certificate.key)
    machines.mill(1, "secret", "set", "team", stdin="joe:correct horse")
    token = machines.mill(1, "token", "create", "--project", "blog", "--quiet").strip()
    machines.deploy_successfully(1, WEB % 1 + IDLE)

    def switch(node: int, tree: Path) -> None:
        machines.kill_agent(node)
        machines.trees[node] = tree
        machines.start_agent(node)
        machines.wait_until(lambda: machines.api(2, "/v1/nodes")[1] == 200)
        machines.wait_until(
            lambda: (machines.nodes()[f"node-{node}"]["version"] == VERSION) == (tree == ROOT)
        )
        machines.wait_until(lambda: all(row["last_seen"] for row in machines.nodes().values()))

    def expect(statuses: list[str]) -> None:
        def visit(node: int, path: str) -> str:
            url = f"http://{machines.lab.machine(node).address}{path}"
            return machines.curl(node, url, "-H", f"Host: {HOST}")[-3:]

        paths = "/", "/printer", "/admin"
        for node in (1, 2):
            machines.wait_until(lambda n=node: [visit(n, path) for path in paths] == statuses)

    def deploy(node: int, version: int, *options: str) -> tuple[int, str]:
        result = machines.deploy(node, WEB % version, *options)
        return result.returncode, result.stdout + result.stderr

    switch(2, ROOT)  # a new client and follower, with an old leader
    code, output = deploy(2, 2, "--prune")
    assert (code, "this removes a, b" in output) == (6, True), output
    assert deploy(2, 2)[0] == 0
    expect(PLAIN)

    switch(1, ROOT)
    containers = machines.containers(1) | machines.containers(2)
    assert "no changes" in deploy(2, 2)[1]
    assert machines.containers(1) | machines.containers(2) == containers
    machines.mill(2, "restart", "web")
    expect(PLAIN)
    assert "private-" not in machines.mill(2, "why", "web", "--token", token)
    assert "web now redirects" in deploy(2, 3)[1]
    expect(REDIRECTED)

    switch(2, old)  # an old client and follower, with a new leader
    assert "private-" not in machines.mill(2, "why", "web", "--token", token)
    assert deploy(2, 4, "--prune", "--yes")[0] == 0
    switch(1, old)
    assert deploy(1, 5)[0] == 0
    expect(PLAIN)
