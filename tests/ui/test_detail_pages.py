"""The pages for logs, manifests, nodes, task runs and settings, all through a follower."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator

import pytest
from msgspec.structs import replace

from reconciler.api.types.rows import LogRow
from reconciler.errors import Unavailable
from reconciler.executor.agent.metrics import ContainerUsageSample, NodeMetrics
from reconciler.fsm import commands as c
from reconciler.fsm.state_records import (
    AlarmChange,
    DeployTrigger,
    PinnedSecretVersion,
    ReplicaSlot,
    ServiceChange,
)
from reconciler.language.spec import (
    AlarmSpec,
    EnvVar,
    LiteralTextPart,
    SecretRef,
    encode_canonical_spec,
    spec_hash,
)
from reconciler.ui.log_search import MAX_LINE_CHARS, MAX_LINES
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import complete_deploy, running_cluster
from tests.ui.browser import BrowserTab
from tests.ui.conftest import XSS_PAYLOAD
from tests.ui.page_helpers import read_main, sign_in
from tests.ui.sample_cluster import SampleCluster

SECRET_VALUE = "correct-horse-battery"


@pytest.fixture
async def sample() -> AsyncIterator[SampleCluster]:
    async with running_cluster(2, format=FORMAT) as cluster:
        sample_cluster = SampleCluster(cluster, XSS_PAYLOAD)
        await sample_cluster.populate()
        cluster.nodes[1].logs.lines = cluster.nodes[0].logs.lines
        yield sample_cluster


async def hotfix_search(sample: SampleCluster) -> None:
    """Deploy `search` by hand, with more memory, a secret and a variable."""
    await sample.cluster.client().put("/v1/secrets/api-key", json={"value": SECRET_VALUE})
    state, propose = sample.ledger.state, sample.ledger.propose_command
    spec = replace(
        state.live_spec("search"),
        memory_bytes=3_000_000_000,
        env=(
            EnvVar("KEY", (SecretRef("api-key"),)),
            EnvVar("MOTD", (LiteralTextPart(XSS_PAYLOAD),)),
        ),
    )
    await propose(c.StoreSpec(spec_hash(spec), 0, 1, encode_canonical_spec(spec)))
    change = ServiceChange(
        service="search",
        action="update",
        strategy="surge",
        digest="sha256:1",
        spec_hash=spec_hash(spec),
        owner="website",
        diverged=True,
        from_revision=1,
        to_revision=2,
        slots=(ReplicaSlot("node-1"),),
        secrets=(PinnedSecretVersion("api-key", 1),),
    )
    index = await propose(
        c.StartDeploy(changes=(change,), budget_ms=60_000, origin=DeployTrigger(author="ann"))
    )
    deploy = f"d-{index}"
    await sample.cluster.nodes[0].deploys.schedule(deploy)
    await propose(c.FinishPulls(deploy))
    for alloc in list(sample.ledger.state.allocs_of_deploy(deploy)):
        for was, status in (("pending", "starting"), ("starting", "running")):
            await propose(c.SetAllocStatus(alloc=alloc.id, status=status, was=was))
    await sample.finish_deploy(deploy)


async def add_receiver(sample: SampleCluster) -> None:
    """Deploy an `alarm` block that sends to Slack."""
    await sample.cluster.client().put("/v1/secrets/slack-url", json={"value": SECRET_VALUE})
    change = AlarmChange(
        alarm="ops", action="create", spec=AlarmSpec(name="ops", slack="slack-url")
    )
    index = await sample.ledger.propose_command(
        c.StartDeploy(changes=(), origin=DeployTrigger(), budget_ms=60_000, alarms=(change,))
    )
    for step in (c.CommitDeploy, c.ConfirmDeployRoutes, c.FinishDeploy):
        await sample.ledger.propose_command(step(f"d-{index}"))


@pytest.mark.slow
async def test_log_page_merges_services_and_filters_by_pattern_and_time() -> None:
    async with running_cluster(2) as cluster:
        await complete_deploy(cluster, "service web\nservice worker")
        for second, name in enumerate(("worker", "web")):
            (alloc,) = cluster.nodes[0].state.active_allocs_of_service(name)
            for node in cluster.nodes:
                node.logs.lines[alloc.id] = [
                    LogRow(
                        f"2023-11-14T22:{minute}:0{second}.000000Z",
                        alloc.id,
                        "stdout",
                        f"{name} {text}",
                    )
                    for minute, text in (
                        (10, "started"),
                        (11, f"failed {XSS_PAYLOAD}"),
                        (12, "done"),
                    )
                ]
        client = await sign_in(cluster, role="read")
        page = await read_main(client, "/logs")
        assert page.index("worker started") < page.index("web started") < page.index("worker done")
        page = await read_main(client, "/logs", name="web, worker", grep="(?i)FAILED <")
        assert f"web failed {XSS_PAYLOAD}" in page
        assert "2\u00a0lines" in page
        assert "mill logs web worker --grep '(?i)FAILED <'" in page
        for since in ("2023-11-14T22:10:30Z", "2023-11-14T22:10:30", "22:10:30"):
            page = await read_main(client, "/logs", name="web", since=since, until="22:11:30")
            shown = [f"web {word}" in page for word in ("started", "failed", "done")]
            assert shown == [False, True, False]
        assert "--since 2023-11-14T08:15" in await read_main(client, "/logs", since="8:15")
        assert "No lines match." in await read_main(client, "/logs", grep="absent")


@pytest.mark.slow
async def test_log_page_explains_bad_input_and_keeps_it(sample: SampleCluster) -> None:
    client = await sign_in(sample.cluster)
    for field, value in (
        ("grep", f'("{XSS_PAYLOAD}'),
        ("since", "yesterday"),
        ("name", XSS_PAYLOAD),
    ):
        page = await read_main(client, "/logs", **{field: value})
        assert "Cannot read the logs" in page
        assert f'name="{field}" value="{value}"' in page


async def test_log_page_limits_lines_and_reports_an_unreachable_node(sample: SampleCluster) -> None:
    first, second = sample.ledger.state.active_allocs_of_service("site")
    logs = sample.cluster.nodes[0].logs
    logs.lines[first.id] = [
        LogRow(f"2023-11-15T10:00:00.{number:06}Z", first.id, "stdout", f"[{number}]")
        for number in range(2 * MAX_LINES)
    ]
    logs.lines[first.id].append(
        LogRow("2023-11-15T11:00:00.000Z", first.id, "stdout", "x" * (MAX_LINE_CHARS + 7))
    )
    for node in sample.cluster.nodes:
        node.logs.unreachable.add(second.id)
    page = await read_main(await sign_in(sample.cluster), "/logs", name="site")
    assert page.count("<samp>") == MAX_LINES
    for text in (
        f"[{2 * MAX_LINES - 1}]",
        "Only the newest",
        "(7 more characters)",
        f"{second.node} does not answer",
    ):
        assert text in page


async def test_manifest_page_shows_defaults_and_drift_but_no_secret_value(
    sample: SampleCluster,
) -> None:
    client = await sign_in(sample.cluster, role="read")
    page = await read_main(client, "/services/search/manifest")
    assert "The service matches commit" in page
    assert "stop_timeout" in page
    await hotfix_search(sample)
    drift, _, settings = (await read_main(client, "/services/search/manifest")).partition(
        "Effective settings"
    )
    for text in ("Drift", "by ann", "2G", "3G"):
        assert text in drift
    assert "api-key" in settings
    assert XSS_PAYLOAD in settings
    assert SECRET_VALUE not in drift + settings


async def test_manifest_page_claims_no_match_while_the_head_fails(sample: SampleCluster) -> None:
    deploy = await sample.deploy(("search",), "website", "Search 1.0", finish=False, search="1.0")
    await sample.fail_deploy(deploy, "search")
    page = await read_main(await sign_in(sample.cluster), "/services/search/manifest")
    assert "status is failing" in page
    assert "matches commit" not in page


async def test_node_page_lists_only_its_own_containers(sample: SampleCluster) -> None:
    client = await sign_in(sample.cluster, role="read")
    assert 'href="/nodes/node-3"' in await read_main(client, "/nodes")
    page = await read_main(client, "/nodes/node-3")
    for alloc in sample.ledger.state.allocations.values():
        assert (f"/logs?name={alloc.id}" in page) == (alloc.node == "node-3" and alloc.live)
    await sample.fail_node("node-3")
    assert "node-3 is down." in await read_main(client, "/nodes/node-3")


@pytest.mark.slow
async def test_task_page_links_to_runs_with_their_logs(sample: SampleCluster) -> None:
    await sample.run_task("stock", 1)
    passed, failed = (run for run in sample.ledger.state.runs.values() if run.name == "stock")
    sample.cluster.nodes[0].logs.lines[passed.id] = [
        LogRow("2023-11-15T10:00:00.000Z", passed.id, "stdout", f"counted {XSS_PAYLOAD}")
    ]
    client = await sign_in(sample.cluster, role="read")
    assert 'href="/tasks/stock"' in await read_main(client, "/tasks")
    page = await read_main(client, "/tasks/stock")
    assert page.index(f'"/tasks/{failed.id}"') < page.index(f'"/tasks/{passed.id}"')
    assert f"counted {XSS_PAYLOAD}" in await read_main(client, f"/tasks/{passed.id}")
    page = await read_main(client, f"/tasks/{failed.id}")
    assert "exited with code 1" in page
    assert "warehouse: 503" in page


@pytest.mark.slow
async def test_secrets_page_shows_names_but_no_values_even_to_an_admin(
    sample: SampleCluster,
) -> None:
    await hotfix_search(sample)
    for token in ({}, {"role": "read"}, {"role": "deploy", "services": ["site"]}):
        page = await read_main(await sign_in(sample.cluster, **token), "/settings/secrets")
        assert "api-key" in page
        assert SECRET_VALUE not in page
        assert ("mill secret set" in page) == (not token)


@pytest.mark.slow
async def test_only_an_admin_lists_and_revokes_tokens(sample: SampleCluster) -> None:
    cluster = sample.cluster
    token = (
        await cluster.client().post("/v1/tokens", json={"role": "read", "name": XSS_PAYLOAD})
    ).json()
    revoke, confirmed = f"/settings/tokens/{token['id']}/revoke", {"typed": token["id"]}
    bound = await sign_in(cluster, role="deploy", services=["site"], name="ci")
    page = await read_main(bound, "/settings/tokens")
    assert "only for site" in page
    assert token["id"] not in page
    assert (await bound.post(revoke, data=confirmed)).status_code == 403
    admin = await sign_in(cluster)
    page = await read_main(admin, "/settings/tokens")
    assert revoke in page
    assert token["token"] not in page
    await admin.post(revoke, data={"typed": "something else"})
    assert token["id"] in sample.ledger.state.tokens
    page = (await admin.post(revoke, data=confirmed)).text
    assert "Token revoked" in page
    assert "mill audit --user" in page
    assert XSS_PAYLOAD not in page
    assert token["id"] not in sample.ledger.state.tokens


@pytest.mark.slow
async def test_notifications_page_lists_receivers_and_silences_by_role(
    sample: SampleCluster,
) -> None:
    path, deployer = "/settings/notifications", await sign_in(sample.cluster, role="deploy")
    assert "No notifications are sent." in await read_main(deployer, path)
    await add_receiver(sample)
    await sample.fail_node("node-3")
    silence, form = "/alarms/node:node-3/silence", {"expected": "node:node-3", "duration": "1h"}
    for token in ({"role": "read"}, {"role": "deploy", "services": ["site"]}):
        client = await sign_in(sample.cluster, **token)
        page = await read_main(client, path)
        assert "<b>ops</b> slack" in page
        assert SECRET_VALUE not in page
        assert silence not in await read_main(client, "/alarms")
        assert (await client.post(silence, data=form)).status_code == 403
    assert silence in await read_main(deployer, "/alarms")
    for duration, status in (("0", 404), ("31d", 422), ("soon", 404), ("1h", 303)):
        assert "Silenced" not in await read_main(deployer, "/alarms")
        response = await deployer.post(silence, data=form | {"duration": duration})
        assert response.status_code == status
    assert "Silenced" in await read_main(deployer, "/alarms")


@pytest.mark.slow
async def test_unknown_names_are_not_found_and_pages_need_a_session(sample: SampleCluster) -> None:
    client = await sign_in(sample.cluster)
    for path in ("/services/nope/manifest", "/nodes/nope", "/tasks/nope", "/settings/nope"):
        assert (await client.get(path)).status_code == 404, path
    for path in ("/logs", "/settings/tokens", "/services/site/manifest"):
        assert (await sample.cluster.client(1, token=None).get(path)).headers[
            "location"
        ] == f"/login?next={path}"


@pytest.mark.slow
async def test_pages_show_the_last_known_state_without_a_quorum(
    sample: SampleCluster, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setattr("reconciler.ui.app.LEADER_WAIT_TIMEOUT_S", 0)
    client = await sign_in(sample.cluster)
    sample.cluster.log.has_quorum = False
    for path, text in (
        ("/logs", "GET /season/winter"),
        ("/services/site/manifest", "512M"),
        ("/nodes/node-2", "/services/db"),
        ("/tasks/stock", "succeeded"),
        ("/settings/secrets", "No secrets"),
        ("/settings/tokens", "t-admin"),
        ("/settings/notifications", "Receivers"),
    ):
        assert text in await read_main(client, path), path


@pytest.mark.slow
@pytest.mark.browser
async def test_log_search_results_survive_a_live_update(
    sample: SampleCluster, chromium: BrowserTab
) -> None:
    loop, url = asyncio.get_running_loop(), sample.cluster.nodes[1].url
    entry = (await sample.cluster.client(1).post("/v1/session")).json()["path"]

    def read_after_update() -> list[str]:
        chromium.navigate(url + entry)
        chromium.navigate(f"{url}/logs?name=site")
        asyncio.run_coroutine_threadsafe(sample.fail_node("node-3"), loop).result()
        chromium.wait_until("""document.querySelector('#pages [href="/nodes"] .icon')""")
        values = chromium.evaluate("""[document.querySelector("[name=name]").value,
            document.querySelector("li:last-child > samp").innerText]""")
        chromium.reset()
        return values

    name, last_line = await asyncio.to_thread(read_after_update)
    assert (name, last_line) == ("site", f"GET /lamp/brass 200 22 ms{XSS_PAYLOAD}")


async def test_node_page_shows_actual_usage_beside_the_reservations(sample: SampleCluster) -> None:
    client = await sign_in(sample.cluster)
    (alloc,) = sample.ledger.state.active_allocs_of_service("db")

    async def report_usage(node: str, *_: object) -> NodeMetrics:
        if node != alloc.node:
            raise Unavailable(f"{node} does not respond")
        return NodeMetrics(used=(ContainerUsageSample(alloc.id, "db", 130, 750_000_000),))

    sample.cluster.exec_peers.call = report_usage
    page = await read_main(client, f"/nodes/{alloc.node}")
    assert "<b>0.13</b> used by containers, 2 of 4 cores reserved" in page
    assert "<b>750M</b> of 4G" in page
    assert "node-3 did not report its current usage" in await read_main(client, "/nodes/node-3")


async def test_log_lines_are_shown_without_terminal_styles(sample: SampleCluster) -> None:
    client, logs = await sign_in(sample.cluster), sample.cluster.nodes[0].logs
    (alloc,) = sample.ledger.state.active_allocs_of_service("db")
    row = LogRow(
        "2023-11-15T21:40:10.000Z", alloc.id, "stdout", "\x1b[2J\x1b[1;31mERROR\x1b[0m: full"
    )
    logs.lines[alloc.id] = [row]
    assert "ERROR: full" in await read_main(client, "/logs", name="db")
    assert "ERROR: full" in await read_main(client, "/services/db")
    for node in sample.cluster.nodes:
        node.logs.live.setdefault(alloc.id, asyncio.Queue()).put_nowait(row)
    async with client.stream("GET", "/follow?name=db") as stream:
        async for line in stream.aiter_lines():
            if line.startswith("data:"):
                break
    assert '"line":"ERROR: full"' in line


async def test_task_list_renders_while_a_task_runs(sample: SampleCluster) -> None:
    task = sample.ledger.state.tasks["stock"]
    for command in (
        c.StartRun(
            run="stock-now",
            name="stock",
            spec_hash=task.spec_hash,
            digest="sha256:1",
            node="node-2",
        ),
        c.SetRunStatus(run="stock-now", status="running", was="pending"),
    ):
        await sample.ledger.propose_command(command)
    assert ": running." in await read_main(await sign_in(sample.cluster), "/tasks")
