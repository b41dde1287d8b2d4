"""Each page says what the CLI says, for every value of each status."""

from __future__ import annotations

from typing import get_args, get_type_hints

import pytest
from msgspec.structs import replace

from reconciler.api.status_display import describe_certificate
from reconciler.api.types.rows import RouteRow
from reconciler.api.types.volumes import VolumeRow
from reconciler.cli.commands.status import format_node_table_row
from reconciler.cli.commands.tasks import _format_run_table, _task_row
from reconciler.cli.commands.volumes import _volume_row
from reconciler.cli.deploy_formatting import describe_deploy_state
from reconciler.cli.settings import CliSettings
from reconciler.fsm.statuses import AllocStatus, DeployOutcome, NodeStatus, SourceStatus
from reconciler.ui import pages, rendering, view_models
from reconciler.ui.alarm_cards import build_alarm_cards
from reconciler.ui.api_client import InProcessApiClient
from reconciler.ui.cluster_snapshot import ClusterSnapshot, fetch_cluster_snapshot
from reconciler.ui.page import Page, PageRequest
from reconciler.ui.waiting_commit_plans import WaitingCommitPlanCache
from tests.api.cluster import TOKENS, ApiTestCluster
from tests.releases.html import parse_html
from tests.ui.conftest import sign_in
from tests.ui.sample_cluster import SampleCluster

pytestmark = pytest.mark.slow


async def test_pages_and_cli_agree_on_every_status(cluster: ApiTestCluster) -> None:
    await SampleCluster(cluster).populate()
    api = InProcessApiClient(
        cluster.nodes[0].server.api.handle_asgi_connection, TOKENS["admin"], ("127.0.0.1", 0)
    )
    sample = await fetch_cluster_snapshot(api, cluster.clock.wall_ms(), "/", lambda _: False)

    async def read(path: str, state: ClusterSnapshot, page: Page | None = None) -> str:
        request = PageRequest(path, {}, live=True)
        cards = build_alarm_cards(state)
        page = page or await pages.load_page(api, state, cards, request, WaitingCommitPlanCache())
        html = rendering.render_page(
            page, state, cards, request, theme="", form_result=None, rehearsal=None
        )
        return parse_html(html[html.index("<main") :]).text.lower()

    task = next(task for task in sample.tasks if task.last)
    for status in get_args(AllocStatus):
        for exit_code, is_unknown in ((0, False), (None, False), (None, True)):
            run = replace(
                task.last, status=status, exit_code=exit_code, unknown=is_unknown, reason=""
            )
            text = await read("/tasks", replace(sample, tasks=(replace(task, last=run),)))
            word = _task_row(replace(task, last=run))[4]
            assert f": {word}." in text
            assert _format_run_table(CliSettings(), [run])[1].split()[1] == word

    for outcome in get_args(DeployOutcome):
        deploy = replace(sample.deploys[0], outcome=outcome)
        text = await read(f"/deploys/{deploy.id}", replace(sample, deploys=(deploy,)))
        word = describe_deploy_state(deploy)
        assert {"running": "no containers have started"}.get(word, word) in text
        text = await read("/deploys", replace(sample, deploys=(deploy,)))
        in_list = {"running": "in progress", "deployed": deploy.services[0].name}
        assert in_list.get(word, word) in text

    for status in get_args(NodeStatus):
        for is_leader, is_voter in ((True, True), (False, True), (False, False)):
            node = replace(sample.nodes[0], status=status, leader=is_leader, voter=is_voter)
            state = replace(sample, nodes=(node, *sample.nodes[1:]))
            name, word, role, cpu, *_ = format_node_table_row(node, frozenset())
            text = await read("/nodes", state)
            assert f"{name} {word}, {'last seen' if status == 'down' else role}" in text
            assert cpu.replace("/", " of ") in text
            assert f"{name} {word}" in await read(f"/nodes/{name}", state)

    service = sample.services[0]
    for status in get_args(AllocStatus):
        alloc = replace(service.allocations[0], status=status)
        state = replace(sample, services=(replace(service, allocations=(alloc,)),))
        assert f"ago {status}" in await read(f"/nodes/{alloc.node}", state)

    volumes = await pages._load_volumes(api, sample)
    for status in get_args(get_type_hints(VolumeRow)["status"]):
        for held in ("", "its node was lost") if status == "waiting" else ("",):
            volume = replace(volumes.volume_views[0].row, status=status, held=held)
            page = replace(volumes, volume_views=[view_models.build_volume_view(sample, volume)])
            name, _, word, *_ = _volume_row(volume)
            assert f"{name} {word}" in await read("/volumes", sample, page)

    for status in get_args(SourceStatus):
        source = replace(sample.sources[0], status=status)
        text = await read(f"/sources/{source.name}", replace(sample, sources=(source,)))
        assert {"failing": "sync failed", "gated": "at the gates"}.get(status, status) in text

    plain = RouteRow(host="own.example.com", path="/", service="site", url="/", address="")
    own = replace(plain, certificate="own")
    for route, words in (
        (plain, "cluster ca"),
        (own, "own: not served"),
        (replace(own, certificate_ends="2999-02-09T00:00:00Z"), "own, until 2999-02-09"),
        (
            replace(own, certificate_ends="2001-02-09T00:00:00Z", certificate_expired=True),
            "own, expired 2001-02-09",
        ),
    ):
        assert describe_certificate(route).lower() == words
        assert words in await read("/routes", replace(sample, routes=(route,)))


async def test_certificate_is_expired_by_the_clock_of_the_cluster(cluster: ApiTestCluster) -> None:
    await SampleCluster(cluster).populate()
    for days, is_expired in ((0, False), (400, True)):
        cluster.clock.advance(days * 86_400)
        page = (await (await sign_in(cluster)).get("/routes")).text
        assert ("Certificate expired" in page) == is_expired
