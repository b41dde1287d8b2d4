"""Builds work in a cluster of two versions, and the upgrade alone rebuilds and restarts nothing."""

from __future__ import annotations

import pytest

from tests.git.git_fixtures import GitWorkTree
from tests.images.compile import compile_server
from tests.machines.cluster import ROOT
from tests.upgrade.versions import LAST_RELEASE_COMMIT, extract_release

pytestmark = [pytest.mark.containers, pytest.mark.soak, pytest.mark.timeout(900)]

MANIFEST = """
service "web" {
  build { }
  port = 3000; cpu = 0.1; memory = "64M"
  route "app.example.com" { }
}
"""
BALLAST = 'service "ballast" { image = "REG/web:v1"; memory = "1G"; nodes = ["node-1"] }'
"""It leaves node 2 the most free memory, so the leader does not build."""
DOCKERFILE = 'FROM scratch\nCOPY --chmod=755 . /\nENV VERSION=%s\nENTRYPOINT ["/server"]\n'
EMPTIED_DIRECTORY = {".dockerignore": "storage/*\n", "storage/log": ""}


def test_leader_builder_and_client_may_have_different_versions(make_machines, tmp_path):
    old = extract_release(tmp_path / "release", LAST_RELEASE_COMMIT)
    machines = make_machines(2)
    machines.trees.update({1: old, 2: old})
    machines.form_cluster(2)
    machines.deploy_successfully(1, BALLAST)
    repository = GitWorkTree(machines.directory / "app")
    files = {"app.mill": MANIFEST, "server": compile_server(), "Dockerfile": DOCKERFILE % "first"}
    repository.commit(files | EMPTIED_DIRECTORY)
    machines.mill(1, "git", "add", "app", repository.url, "--poll", "1s")
    machines.mill(1, "git", "wait", "app", "--commit", repository.head())

    def list_builders():
        events = machines.get_json(1, "events?limit=1000")["events"]
        return [row["data"]["node"] for row in events if row["data"].get("phase") == "building"]

    def assert_serves(version):
        url = f"http://{machines.lab.machine(2).address}/"
        assert f"version={version}" in machines.curl(2, url, "-H", "Host: app.example.com")

    for step, (node, tree) in enumerate([(2, ROOT), (1, ROOT), (2, old)]):
        builders = list_builders()
        containers = machines.containers(1) | machines.containers(2)
        machines.kill_agent(node)
        machines.trees[node] = tree
        machines.start_agent(node)
        machines.wait_until(lambda: machines.api(2, "/v1/nodes")[1] == 200)
        machines.mill(1, "git", "sync", "app")
        assert list_builders() == builders
        assert machines.containers(1) | machines.containers(2) == containers

        for version in (f"a{step}", f"b{step}"):
            commit = repository.commit({"Dockerfile": DOCKERFILE % version})
            machines.mill(1, "git", "wait", "app", "--commit", commit)
            assert_serves(version)
        assert list_builders()[-1] == "node-2"
        assert machines.leader() == 1

        # Node 2's client is newer than the leader in the first step, and older in the last.
        (repository.directory / "Dockerfile").write_text(DOCKERFILE % f"hotfix{step}")
        machines.mill(2, "deploy", "-f", str(repository.directory / "app.mill"))
        assert_serves(f"hotfix{step}")
