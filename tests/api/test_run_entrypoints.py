"""The entrypoint of a one-off command, and who may replace it."""

from __future__ import annotations

import pytest

from tests.api.admission_cluster import (
    MODULE_EVENT_LOOP,
    AdmissionCluster,
    admission_cluster,
    parser_pool,
)

__all__ = ["admission_cluster", "parser_pool"]
pytestmark = MODULE_EVENT_LOOP

MANIFEST = """
service "web" { image = "r.test/a:1"; cpu = 0.05 }
service "worker" { image = "r.test/a:1"; cpu = 0.05; entrypoint = ["sh", "-c", "exec jobs"] }
service "wrapped" { image = "r.test/a:1"; cpu = 0.05; entrypoint = ["sh", "-c", "setup; $@"] }
task "job" { image = "r.test/a:1"; cpu = 0.05; entrypoint = ["sh", "-c", "job"]; command = ["x"] }
"""


@pytest.mark.slow
async def test_command_reaches_a_program_that_runs_it(admission_cluster: AdmissionCluster) -> None:
    node = admission_cluster.cluster.nodes[0]
    assert (await admission_cluster.deploy(MANIFEST)).status_code == 202
    for body, expected in (
        ({"task": "web", "command": ["ls"]}, (None, ("ls",))),
        ({"task": "web", "command": ["ls"], "entrypoint": []}, ((), ("ls",))),
        ({"task": "web", "entrypoint": ["sh"]}, (("sh",), None)),
        ({"task": "worker", "command": ["ls"]}, ((), ("ls",))),
        ({"task": "wrapped", "command": ["ls"]}, (("sh", "-c", "setup; $@"), ("ls",))),
        ({"task": "job"}, (("sh", "-c", "job"), ("x",))),
        ({"task": "job", "entrypoint": ["env"]}, (("env",), None)),
    ):
        response = await admission_cluster.api.post("/v1/tasks/spawn", json=body)
        assert response.status_code == 201, response.text
        spec = node.state.task_specs[node.state.runs[response.json()["id"]].spec_hash]
        assert (spec.entrypoint, spec.command) == expected, body


@pytest.mark.slow
async def test_user_applies_only_to_its_run(admission_cluster: AdmissionCluster) -> None:
    node = admission_cluster.cluster.nodes[0]
    await admission_cluster.deploy(MANIFEST)
    users = []
    for body in ({"task": "web", "command": ["id"], "user": "git"}, {"task": "job", "user": "1:2"}):
        for sent in (body, {name: body[name] for name in body.keys() - {"user"}}):
            response = await admission_cluster.api.post("/v1/tasks/spawn", json=sent)
            run = node.state.runs[response.json()["id"]]
            users.append(node.state.task_specs[run.spec_hash].user or None)
    assert users == ["git", None, "1:2", None]


async def test_token_without_exec_cannot_replace_the_entrypoint_or_the_user(
    admission_cluster: AdmissionCluster,
) -> None:
    await admission_cluster.deploy(MANIFEST)
    api = await admission_cluster.client_with_token(role="deploy", without=["exec"])
    assert (await api.post("/v1/tasks/spawn", json={"task": "job"})).status_code == 201
    for override in ({"entrypoint": ["env"]}, {"entrypoint": []}, {"user": "root"}):
        response = await api.post("/v1/tasks/spawn", json={"task": "job", **override})
        assert response.status_code == 403
