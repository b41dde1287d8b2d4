"""An alarm shows a line of the log to those who may read it, and names what runs beside it."""

from __future__ import annotations

import asyncio

from msgspec.structs import replace

from reconciler.api.types.rows import LogRow
from reconciler.fsm import commands as c
from reconciler.fsm.http_errors import HttpErrorEpisode
from reconciler.language.spec import ProjectAlias, TaskSpec
from reconciler.versioned_structs import FORMAT
from tests.alarms.active_alarms import active_alarms
from tests.alarms.task_runs import deploy_task, end_run, start_run
from tests.api.cluster import WAIT_TIMEOUT_S, complete_deploy, running_cluster
from tests.language.manifests import read_texts
from tests.plan.cluster import make_routes, make_service, make_three_node_cluster
from tests.ui.conftest import sign_in

CAUSE = "OperationalError: (1040, 'Too <many> connections')"
USES_SECRET = 'service "web" { image = "a:v1"; env { PASSWORD = "${secret(db)}" } }'
NOISE = ("    at fail (error.js:1)", '"GET /missing HTTP/1.1" 404', "INFO 0 errors, none failed")


async def test_failing_requests_show_the_last_error_line_to_its_readers() -> None:
    async with running_cluster(format=FORMAT) as cluster:
        cluster.nodes[0].deploys.routes["web"] = make_routes("shop.example.com")
        await cluster.client().put("/v1/secrets/db", json={"value": "hunter2"})
        deploys = cluster.nodes[0].deploys
        env = read_texts(USES_SECRET).manifest.services[0].env
        spec = replace(deploys.spec("web"), env=env)
        deploys.spec = lambda _name: spec
        await complete_deploy(cluster, "service web db")
        node = cluster.nodes[0]
        (alloc,) = node.state.allocations
        episode = HttpErrorEpisode(since_ms=node.state.time_ms, requests=10, errors=9)
        await node.ledger.propose_command(c.RecordHttpErrors("web", episode))

        async def read_line(*lines: str, **limits: object) -> str | None:
            node.logs.lines[alloc] = [
                LogRow(f"2023-01-01T00:00:0{second}.123456789Z", alloc, "stderr", line)
                for second, line in enumerate(lines)
            ]
            created = await cluster.client().post("/v1/tokens", json={"role": "read", **limits})
            api = cluster.client(token=created.json()["token"])
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                alarms = (await api.get("/v1/alarms")).json()["alarms"]
            (row,) = (row for row in alarms if row["id"] == "errors:web")
            return row.get("log", {}).get("line")

        assert await read_line() is None
        assert await read_line("started", *NOISE, " ") == NOISE[-1]
        assert await read_line("error: wrong password hunter2") == "error: wrong password ***"
        assert await read_line(f"error: {'.' * 490}hunter2") == f"error: {'.' * 490}***"
        assert await read_line(CAUSE, role="deploy", services=["other"]) is None
        assert await read_line("error: older", f"\x1b[31m{CAUSE}\x1b[0m", *NOISE) == CAUSE
        browser = await sign_in(cluster)
        for path in ("/", "/services/web"):
            assert "Too &lt;many&gt; connections" in (await browser.get(path)).text
        for fault in (node.logs.silent, node.logs.unreachable):
            fault.add(alloc)
            assert await read_line(CAUSE) is None
            assert not node.logs.being_read


def test_alarm_names_stopped_dependencies_and_one_off_runs_of_its_project() -> None:
    cluster = make_three_node_cluster()
    cluster.deploy(make_service("redis", replicas=0), make_service("idle", replicas=0))
    job = TaskSpec(name="job", image="job:v1", schedule="0 3 * * *", depends_on=("redis",))
    tasks = (
        job,
        replace(job, name="fix"),
        replace(job, name="foreign", project=ProjectAlias(name="blog", original_name="foreign")),
    )
    for task in tasks:
        deploy_task(cluster, task)
    failed = start_run(cluster, job)
    end_run(cluster, failed, 1)
    _, active, _ = (
        start_run(cluster, task, "schedule" if task is job else "manual") for task in tasks
    )

    alarm = active_alarms(cluster)["task:job"]

    assert alarm.hint.startswith(
        f"it needs redis, which is scaled to zero; the one-off run {active} is active; check"
    )
    assert alarm.log_source == failed
