"""Secrets over HTTP are encrypted in the log, and only returned in plain text to an admin who
requests them.
"""

from __future__ import annotations

import json

import httpx
import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.secret_encryption import decrypt_secret_value
from reconciler.fsm.state_records import PinnedSecretVersion
from reconciler.language.spec import encode_canonical_spec, spec_hash
from tests.alarms.task_runs import TASK
from tests.api.cluster import CLUSTER_KEY, ApiTestCluster, complete_deploy

SECRET_VALUE = "postgres://u:hunter2@db/x"


async def test_secret_is_encrypted_in_the_log_and_returned_in_plain_text(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    put = await api.put("/v1/secrets/db.url", json={"value": SECRET_VALUE})
    index = cluster.nodes[0].state.index
    assert put.json() == {"index": index, "name": "db.url", "version": 1}
    assert (await api.get("/v1/secrets/db.url")).json() == {
        "index": index,
        "name": "db.url",
        "value": SECRET_VALUE,
        "version": 1,
    }
    assert not any(b"hunter2" in entry for entry in cluster.log.entries)
    sealed = cluster.nodes[0].state.secrets["db.url"].versions[0]
    assert decrypt_secret_value(CLUSTER_KEY, "db.url", sealed) == SECRET_VALUE


async def test_secret_list_contains_no_values(api: httpx.AsyncClient) -> None:
    for name in ("b", "a"):
        await api.put(f"/v1/secrets/{name}", json={"value": SECRET_VALUE})
    response = await api.get("/v1/secrets")
    details = {"version": 1, "version_created_at": "2023-11-14T22:13:20.000Z", "used_by": []}
    assert response.json()["secrets"] == [{"name": "a", **details}, {"name": "b", **details}]
    assert "hunter2" not in response.text


async def test_setting_a_secret_increments_its_version(api: httpx.AsyncClient) -> None:
    for version in (1, 2):
        put = await api.put("/v1/secrets/a", json={"value": f"v{version}"})
        assert put.json()["version"] == version
    assert (await api.get("/v1/secrets/a")).json()["value"] == "v2"


async def test_secret_write_with_same_idempotency_key_is_applied_once(
    api: httpx.AsyncClient,
) -> None:
    key_headers = {"idempotency-key": "k-1"}
    first = await api.put("/v1/secrets/a", json={"value": "one"}, headers=key_headers)
    await api.put("/v1/secrets/a", json={"value": "two"})
    repeated = await api.put("/v1/secrets/a", json={"value": "one"}, headers=key_headers)
    assert repeated.json() == first.json()
    assert (await api.get("/v1/secrets/a")).json()["value"] == "two"
    deleted = await api.delete("/v1/secrets/a", headers=key_headers)  # keys are scoped per endpoint
    assert deleted.status_code == 200
    assert (await api.delete("/v1/secrets/a", headers=key_headers)).json() == deleted.json()
    assert (await api.delete("/v1/secrets/a")).status_code == 404
    assert (
        await api.put("/v1/secrets/a", json={"value": "x"}, headers={"idempotency-key": "x" * 300})
    ).status_code == 400


async def test_repeated_token_creation_is_409_because_token_is_shown_only_once(
    api: httpx.AsyncClient,
) -> None:
    key_headers = {"idempotency-key": "k-1"}
    created = await api.post("/v1/tokens", json={"role": "read"}, headers=key_headers)
    assert created.status_code == 201
    repeated = await api.post("/v1/tokens", json={"role": "read"}, headers=key_headers)
    assert repeated.status_code == 409
    assert len((await api.get("/v1/tokens")).json()["tokens"]) == 2


async def test_deleting_secret_in_use_is_409_and_names_the_services(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await api.put("/v1/secrets/db.url", json={"value": SECRET_VALUE})
    await complete_deploy(cluster, "service web db.url\nservice api db.url")
    response = await api.delete("/v1/secrets/db.url")
    assert response.status_code == 409
    assert "api, web" in response.json()["detail"]
    await api.put("/v1/secrets/free", json={"value": "x"})
    assert (await api.delete("/v1/secrets/free")).json()["name"] == "free"
    assert (await api.get("/v1/secrets/free")).status_code == 404
    assert (await api.delete("/v1/secrets/free")).status_code == 404


async def test_secret_used_as_forge_token_cannot_be_deleted(api: httpx.AsyncClient) -> None:
    await api.put("/v1/secrets/forge", json={"value": SECRET_VALUE})
    created = await api.post(
        "/v1/sources",
        json={
            "name": "app",
            "url": "https://git.test/team/app.git",
            "forge": {"kind": "gitea", "secret_ref": "forge"},
        },
    )
    assert created.status_code == 201, created.text
    response = await api.delete("/v1/secrets/forge")
    assert response.status_code == 409
    assert response.json()["detail"] == "secret forge is used by source app"


async def test_secret_of_a_deleted_tasks_active_run_names_that_run(cluster: ApiTestCluster) -> None:
    api = cluster.client()
    await api.put("/v1/secrets/db.password", json={"value": SECRET_VALUE})
    propose = cluster.nodes[0].ledger.propose_command
    key = spec_hash(TASK)
    await propose(c.StoreSpec(key, 0, 1, encode_canonical_spec(TASK), kind="task"))
    pins = (PinnedSecretVersion(name="db.password", version=1),)
    await propose(
        c.StartRun(run="job-a1", name="job", spec_hash=key, digest="", node="node-1", secrets=pins)
    )

    problem = (await api.delete("/v1/secrets/db.password")).json()

    assert problem["detail"] == "secret db.password is used by the active run job-a1"
    assert "mill kill job-a1;" in problem["hint"]
    await propose(c.SetRunStatus(run="job-a1", status="stopped", was="pending"))
    assert (await api.delete("/v1/secrets/db.password")).status_code == 200


NAME_CASES = [
    ("a", 200),
    ("A1._-", 200),
    ("a" * 128, 200),
    ("a" * 129, 422),
    (".a", 422),
    ("-a", 422),
    ("a b", 422),
    ("a%0A", 422),
    ("%C3%A9", 422),
    ("%D9%A1", 422),
]


async def test_secret_names_follow_the_manifest_language_rules(
    api: httpx.AsyncClient, subtests: pytest.Subtests
) -> None:
    for name, status in NAME_CASES:
        with subtests.test(name=name):
            response = await api.put(f"/v1/secrets/{name}", json={"value": "x"})
            assert response.status_code == status


VALUE_CASES: list[tuple[object, int]] = [
    ({"value": ""}, 200),
    ({"value": "x" * 256 * 1024}, 200),
    ({"value": "x" * (256 * 1024 + 1)}, 422),
    ({"value": "\u00e9" * 200_000}, 422),
    ({"value": 5}, 422),
    ({}, 422),
    ({"value": "hunter2", "valu": "hunter2"}, 422),
]


async def test_secret_value_must_be_text_within_the_size_limit(
    api: httpx.AsyncClient, subtests: pytest.Subtests
) -> None:
    for body, status in VALUE_CASES:
        with subtests.test(body=str(body)[:40]):
            response = await api.put("/v1/secrets/a", json=body)
            assert response.status_code == status
            assert "hunter2" not in response.text


MALFORMED_BODIES = [
    b'{"value": "hunter2',
    b'{"value": hunter2}',
    b'{"value": "hunter2\xff"}',
    b"hunter2",
    b'{"value": "hunter2\\ud800"}',
    b'["hunter2"]',
    b'{"value": ["hunter2"]}',
]


async def test_malformed_secret_body_is_not_quoted_in_the_error(
    cluster: ApiTestCluster,
    api: httpx.AsyncClient,
    capsys: pytest.CaptureFixture[str],
    subtests: pytest.Subtests,
) -> None:
    for raw in MALFORMED_BODIES:
        with subtests.test(raw=raw):
            response = await api.put(
                "/v1/secrets/a", content=raw, headers={"content-type": "application/json"}
            )
            assert response.status_code in (400, 422)
            assert "hunter2" not in response.text + "".join(capsys.readouterr())
            assert not cluster.nodes[0].state.secrets


async def test_secret_value_does_not_appear_in_events_or_status(
    cluster: ApiTestCluster, api: httpx.AsyncClient
) -> None:
    await api.put("/v1/secrets/db.url", json={"value": SECRET_VALUE})
    await complete_deploy(cluster, "service web db.url")
    for path in ("/v1/events", "/v1/status", "/v1/services/web", "/v1/deploys"):
        assert "hunter2" not in (await api.get(path)).text, path
    assert json.loads((await api.get("/v1/events")).text)["events"]
