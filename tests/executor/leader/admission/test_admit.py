"""Admission: how a request becomes a deploy, and when it is rejected."""

from __future__ import annotations

import pytest
from msgspec.structs import replace
from msgspec.structs import replace as with_fields

from reconciler.errors import Conflict, NotFound, Unprocessable
from reconciler.executor.leader.admission.change_requests import (
    RemovalRequest,
    RestartRequest,
    RollbackRequest,
    ScaleRequest,
)
from reconciler.executor.leader.admission.deploy_commands import AdmittedDeploy
from reconciler.executor.leader.admission.deploy_operations import (
    ConflictingDeployRunningError,
    check_no_conflicting_deploy,
    deploy_id_for_idempotency_key,
)
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.codec import MAX_COMMAND_BYTES, LogEntry, encode_log_entry
from reconciler.fsm.state_records import DeployFailure, DeployTrigger, PinnedSecretVersion, Source
from reconciler.plan.deploy_plan import InsufficientCapacityError
from reconciler.plan.diff import RouteConflictError
from reconciler.plan.watch.handover import review_built_deploy
from reconciler.plan.watch.revert_plan import plan_deploy_revert
from reconciler.plan.watch.standbys import list_standbys
from tests.executor.admission_harness import AdmissionHarness, service_manifest
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.plan.cluster import GIB, PlanningCluster

pytestmark = pytest.mark.asyncio(loop_scope="session")

APP = """\
service "web" {{
  image = "{host}/web:v1"
  port = 3000; replicas = 2; cpu = 0.5; memory = "512M"
  health {{ path = "/health"; interval = "5s" }}
  route "app.example.com" {{ path = "/" }}
}}

service "api" {{
  image = "{host}/api:v1"
  port = 8080; cpu = 1; memory = "1G"
  env {{ DATABASE_URL = "${{secret(db.url)}}" }}
  health {{ path = "/healthz"; interval = "10s" }}
}}
"""

WATCHED = 'replicas = 3; watch = "1m"; standby = true'


async def test_first_deploy_pins_digests_and_places_replicas_and_repeat_changes_nothing(
    harness: AdmissionHarness,
):
    web, api = harness.push("web", "web"), harness.push("api", "api")
    harness.set_secret("db.url", "postgres://")
    text = APP.format(host=harness.host)
    admitted = await harness.deploy(text)
    changes = {change.service: change for change in admitted.start.changes}
    assert (changes["web"].digest, changes["api"].digest) == (web, api)
    assert [slot.node for slot in changes["api"].slots] == ["node-1"]
    assert [slot.node for slot in changes["web"].slots] == ["node-2", "node-3"]
    assert changes["api"].secrets == (PinnedSecretVersion("db.url", 1),)
    second = await harness.admit(text)
    assert isinstance(second, AdmittedDeploy)
    assert second.start.changes == ()
    assert second.store_commands == ()
    assert second.start.warnings == ()


async def test_every_unknown_secret_is_reported_at_its_line(harness: AdmissionHarness):
    text = service_manifest(
        "web",
        extra='  registry_auth = "ghcr"\n'
        '  env {\n    A = "${secret(one)}"\n    B = "x${secret(two)}"\n  }',
    )
    problems = await harness.expect_problems(text)
    assert [message for _, _, message in problems] == [
        "secret `ghcr` not found for service web",
        "secret `one` not found for service web",
        "secret `two` not found for service web",
    ]
    assert [line for line, _, _ in problems] == [5, 7, 8]


async def test_unknown_secret_shared_by_services_is_reported_once(harness: AdmissionHarness):
    more = '  env { A = "${secret(one)}"; B = "${secret(one)}" }'
    text = "\n".join(service_manifest(name, extra=more) for name in ("web", "api", "db"))
    [(line, _, message)] = await harness.expect_problems(text)
    assert (line, message) == (5, "secret `one` not found for service web; api, db need it too")


async def test_reference_to_service_of_another_manifest_requires_it_to_be_live(
    harness: AdmissionHarness,
):
    text = service_manifest("web", extra='  env { PEER = "http://${service.api.address}" }')
    [(line, _, message)] = await harness.expect_problems(text)
    assert line == 5
    assert message == "service web refers to the address of `api`, which does not exist"
    await harness.deploy(service_manifest("api"))
    assert isinstance(await harness.admit(text), AdmittedDeploy)


async def test_manifest_errors_are_reported_together(harness: AdmissionHarness):
    problems = await harness.expect_problems(
        service_manifest("web", extra="  cpus = 1\n  replicas = -1")
    )
    assert len(problems) == 2


async def test_source_may_claim_only_its_allowed_services_hosts_and_ports(
    harness: AdmissionHarness,
):
    harness.cluster.submit(
        c.PutSource(
            Source(name="repo", url="/x", services=("web-*",), hosts=("*.example.com", "tcp:25"))
        )
    )
    text = service_manifest(
        "web-1",
        extra='  route "a.example.com" {}\n  route "evil.org" {}\n'
        '  listen "tcp" { port = 25 }\n  listen "tcp" { port = 26 }',
    ) + service_manifest("api")
    problems = await harness.expect_problems(
        text, owner="repo", origin=DeployTrigger(kind="git", source="repo")
    )
    assert [message for _, _, message in problems] == [
        "source repo is not allowed to use the host evil.org",
        "source repo is not allowed to use the port tcp:26",
        "source repo is not allowed to deploy service api",
    ]
    assert [line for line, _, _ in problems] == [6, 8, 10]
    assert isinstance(await harness.admit(text), AdmittedDeploy)


async def test_plan_warns_about_image_data_without_a_volume(harness: AdmissionHarness):
    harness.push("mq", "mq", Volumes={"/var/lib/mq": {}})
    text = service_manifest("mq", f"{harness.host}/mq:v1")
    planned = await harness.admission.plan(DeployRequest(files={"app.mill": text.encode()}))
    (warning,) = planned.warnings
    assert 'volume "mq" { path = "/var/lib/mq"; size = "5Gi" }' in warning


async def test_running_deploy_blocks_overlapping_deploys_but_not_plans(harness: AdmissionHarness):
    admitted = await harness.admit(service_manifest("web"))
    assert isinstance(admitted, AdmittedDeploy)
    for store in admitted.store_commands:
        harness.cluster.submit(store)
    harness.cluster.submit(admitted.start)
    running = harness.cluster.state.active_deploy
    second, other = (
        await harness.admit(service_manifest("web")),
        await harness.admit(service_manifest("api")),
    )
    assert isinstance(second, AdmittedDeploy)
    assert isinstance(other, AdmittedDeploy)
    with pytest.raises(
        ConflictingDeployRunningError, match=f"{running} is running and has locked service web"
    ) as caught:
        check_no_conflicting_deploy(harness.cluster.state, second.claims)
    assert caught.value.status == 409
    check_no_conflicting_deploy(harness.cluster.state, other.claims)
    assert other.start.seen == harness.cluster.state.index
    request = DeployRequest(files={"a.mill": service_manifest("api").encode()})
    assert [s.name for s in (await harness.admission.plan(request)).services] == ["api"]


async def test_restart_takes_the_capacity_of_standbys_and_keeps_the_watch(
    harness: AdmissionHarness,
):
    for user in (1, 2):
        settings = f'{WATCHED}\nuser = "{user}"\nroute "web.example" {{}}'
        await harness.deploy(service_manifest("web", extra=settings).replace("0.1", "1.5"))
    cluster, admitted = (
        harness.cluster,
        await harness.restart("web", origin=DeployTrigger(kind="restart")),
    )
    (watched,) = cluster.state.deploys_in_post_deploy_watch()
    cluster.submit(admitted.start)
    for command in review_built_deploy(cluster.state, cluster.state.running_deploys()[0]):
        cluster.submit(command)
    assert cluster.state.deploys[watched.id].watch_result == "running"
    assert list_standbys(cluster.state, watched) == []


async def test_watch_is_ended_only_by_a_related_deploy(harness: AdmissionHarness):
    def watched(name: str, user: int, host: str) -> str:
        return service_manifest(
            name,
            extra=f'{WATCHED}\nuser = "{user}"\nroute "{host}" {{}}',
        )

    await harness.deploy(watched("web", 1, "old.example") + watched("api", 1, "api.example"))
    await harness.deploy(watched("web", 2, "new.example"))
    await harness.deploy(watched("api", 2, "api.example"))
    web, api = harness.cluster.state.deploys_in_post_deploy_watch()
    rows = (
        (service_manifest("other"), (web.id, api.id)),
        (
            service_manifest("other") + watched("web", 2, "new.example"),
            (web.id, api.id),
        ),  # named, but unchanged
        (service_manifest("other", extra='route "old.example" {}'), (api.id,)),
        (service_manifest("other").replace("0.1", "3.5"), (web.id, api.id)),
        (service_manifest("other").replace("0.1", "3.7"), (web.id, api.id)),  # stops the standbys
    )
    for text, spares in rows:
        admitted, started = await harness.admit(text), PlanningCluster(harness.cluster.state)
        for command in (*admitted.store_commands, admitted.start):
            started.submit(command)
        for command in review_built_deploy(started.state, started.state.running_deploys()[0]):
            started.submit(command)
        watches = tuple(deploy.id for deploy in started.state.deploys_in_post_deploy_watch())
        assert watches == spares, text
        warnings = str(started.state.running_deploys()[0].warnings)
        assert ("without its standbys" in warnings) == ("3.7" in text)
        is_warned = "ends the watch" in warnings
        assert is_warned == (len(spares) < 2)
    standbys_before = list_standbys(harness.cluster.state, api)
    assert len(standbys_before) == 3
    harness.cluster.submit(
        c.RevertDeploy(
            web.id, plan_deploy_revert(harness.cluster.state, web, ()), DeployFailure(reason="ill")
        )
    )
    assert harness.cluster.state.deploys_in_post_deploy_watch() == (api,)
    assert list_standbys(harness.cluster.state, api) == standbys_before


async def test_reused_idempotency_key_returns_its_deploy(harness: AdmissionHarness):
    admitted = await harness.admit(service_manifest("web"))
    deploy_id = harness.execute(replace(admitted, start=with_fields(admitted.start, key="k-1")))
    assert deploy_id_for_idempotency_key(harness.cluster.state, "k-1") == deploy_id
    assert (
        deploy_id_for_idempotency_key(harness.cluster.state, "k-2")
        == deploy_id_for_idempotency_key(harness.cluster.state, "")
        == ""
    )


async def test_insufficient_capacity_is_a_conflict(harness: AdmissionHarness):
    with pytest.raises(InsufficientCapacityError) as caught:
        await harness.admit(service_manifest("web", extra='  replicas = 13\n  memory = "2Gi"'))
    assert caught.value.status == 409
    assert "1 of 13 replicas of web do not fit" in caught.value.what


async def test_scale_keeps_digest_and_containers_without_registry_lookup(harness: AdmissionHarness):
    harness.push("scaled", "x")
    await harness.deploy(service_manifest("web", f"{harness.host}/scaled:v1"))
    before = harness.cluster.live_alloc_nodes("web")
    harness.push("scaled", "y")
    harness.resolved_images.clear()
    harness.execute(await harness.scale("web", 3, DeployTrigger(kind="scale")))
    assert harness.resolved_images == []
    assert before.items() <= harness.cluster.live_alloc_nodes("web").items()
    assert len(harness.cluster.live_alloc_nodes("web")) == 3
    harness.execute(await harness.scale("web", 0, DeployTrigger(kind="scale")))
    assert harness.cluster.live_alloc_nodes("web") == {}
    same = await harness.scale("web", 0, DeployTrigger(kind="scale"))
    assert isinstance(same, AdmittedDeploy)
    assert same.start.changes == ()
    with pytest.raises(Unprocessable):
        await harness.scale("web", 1001, DeployTrigger())


async def test_restart_creates_new_containers_with_latest_secrets(harness: AdmissionHarness):
    harness.set_secret("key", "old")
    await harness.deploy(service_manifest("web", extra='  env { K = "${secret(key)}" }'))
    before = harness.cluster.live_alloc_nodes("web")
    harness.set_secret("key", "new")
    admitted = await harness.restart("web", origin=DeployTrigger(kind="restart"))
    assert isinstance(admitted, AdmittedDeploy)
    [change] = admitted.start.changes
    assert (change.generation, change.secrets) == (1, (PinnedSecretVersion("key", 2),))
    assert [(f.field, f.old, f.new) for f in admitted.view.services[0].changes] == [
        ("secret.key", "version 1", "version 2")
    ]
    harness.execute(admitted)
    assert before.keys().isdisjoint(harness.cluster.live_alloc_nodes("web"))


async def test_services_that_share_a_secret_restart_in_one_deploy(harness: AdmissionHarness):
    harness.set_secret("key", "old")
    await harness.deploy(
        "\n".join(
            service_manifest(name, extra='  env { K = "${secret(key)}" }')
            for name in ("web", "worker", "other")
        )
    )
    harness.set_secret("key", "new")
    admitted = await harness.restart("web", "worker", origin=DeployTrigger(kind="restart"))
    assert isinstance(admitted, AdmittedDeploy)
    assert {change.service: change.secrets for change in admitted.start.changes} == {
        "web": (PinnedSecretVersion("key", 2),),
        "worker": (PinnedSecretVersion("key", 2),),
    }


async def test_rollback_restores_spec_and_image_with_latest_secrets(harness: AdmissionHarness):
    harness.set_secret("key", "old")
    first = harness.push("rolled", "first")
    env = '  env { K = "${secret(key)}" }'
    await harness.deploy(service_manifest("web", f"{harness.host}/rolled:v1", env))
    harness.set_secret("key", "new")
    harness.push("rolled", "second")
    await harness.deploy(service_manifest("web", f"{harness.host}/rolled:v1", env + '\nuser = "2"'))
    harness.resolved_images.clear()
    admitted = await harness.rollback("web", None, DeployTrigger(kind="rollback"))
    assert isinstance(admitted, AdmittedDeploy)
    [change] = admitted.start.changes
    assert change.digest == first
    assert change.secrets == (PinnedSecretVersion("key", 2),)
    secret, image = admitted.start.warnings
    assert (
        secret == "web will use the latest version of secret key, not the version from revision 1"
    )
    assert image.startswith(f"an earlier image of {harness.host}/rolled:v1 returns")
    assert (change.from_revision, change.to_revision) == (2, 3)
    assert admitted.store_commands == ()
    assert harness.resolved_images == []
    harness.execute(admitted)
    live = harness.cluster.state.live_spec("web")
    assert live is not None
    assert live.user == ""


async def test_rollback_of_restart_restores_previous_secret_version(harness: AdmissionHarness):
    harness.set_secret("key", "old")
    await harness.deploy(service_manifest("web", extra='  env { K = "${secret(key)}" }'))
    harness.set_secret("key", "new")
    harness.execute(await harness.restart("web", origin=DeployTrigger(kind="restart")))
    before = harness.cluster.live_alloc_nodes("web")
    admitted = await harness.rollback("web", None, DeployTrigger(kind="rollback"))
    assert isinstance(admitted, AdmittedDeploy)
    assert admitted.start.changes[0].secrets == (PinnedSecretVersion("key", 1),)
    harness.execute(admitted)
    assert before.keys().isdisjoint(harness.cluster.live_alloc_nodes("web"))


async def test_rollback_reverts_version_and_keeps_replica_count(harness: AdmissionHarness):
    harness.push("versions", "first")
    await harness.deploy(service_manifest("web", f"{harness.host}/versions:v1"))
    two = harness.host + "/versions:v2"
    push_image(
        harness.registry,
        "versions",
        "v2",
        build_image([build_layer([LayerFile("v", b"second")])], {}),
    )
    await harness.deploy(service_manifest("web", two))
    for replicas in (0, 3):
        harness.execute(await harness.scale("web", replicas, DeployTrigger(kind="scale")))
    admitted = await harness.rollback("web", None, DeployTrigger(kind="rollback"))
    assert isinstance(admitted, AdmittedDeploy)
    assert admitted.start.origin.subject == "v2 → v1 (revision 4 → 1)"
    harness.execute(admitted)
    live = harness.cluster.state.live_spec("web")
    assert live is not None
    assert (live.image, live.replicas) == (f"{harness.host}/versions:v1", 3)
    second = await harness.rollback("web", None, DeployTrigger(kind="rollback"))
    assert isinstance(second, AdmittedDeploy)
    assert second.start.origin.subject == "v1 → v2 (revision 5 → 4)"


async def test_previous_version_survives_many_scales_and_restarts(harness: AdmissionHarness):
    await harness.deploy(service_manifest("web"))
    await harness.deploy(service_manifest("web", extra='  user = "2"'))
    for replicas in (2, 1, 2, 1, 2, 1, 3):
        harness.execute(await harness.scale("web", replicas, DeployTrigger(kind="scale")))
        harness.execute(await harness.restart("web", origin=DeployTrigger(kind="restart")))
    assert len(harness.cluster.state.services["web"].revisions) == 5
    harness.execute(await harness.rollback("web", None, DeployTrigger(kind="rollback")))
    live = harness.cluster.state.live_spec("web")
    assert live is not None
    assert (live.user, live.replicas) == ("", 3)


async def test_rollback_to_numbered_revision_restores_its_replica_count(harness: AdmissionHarness):
    await harness.deploy(service_manifest("web", extra="  replicas = 2"))
    harness.execute(await harness.scale("web", 3, DeployTrigger(kind="scale")))
    admitted = await harness.rollback("web", 1, DeployTrigger(kind="rollback"))
    assert isinstance(admitted, AdmittedDeploy)
    assert admitted.start.origin.subject == "revision 2 → 1, the same image"
    harness.execute(admitted)
    live = harness.cluster.state.live_spec("web")
    assert live is not None
    assert live.replicas == 2


async def test_rollback_is_rejected_if_only_replica_count_ever_changed(harness: AdmissionHarness):
    await harness.deploy(service_manifest("web", extra="  replicas = 2"))
    for replicas in (0, 2):
        harness.execute(await harness.scale("web", replicas, DeployTrigger(kind="scale")))
    with pytest.raises(Conflict, match="earlier revisions are the same as the live one"):
        await harness.rollback("web", None, DeployTrigger())


async def test_rollback_to_pruned_revision_lists_available_revisions(harness: AdmissionHarness):
    await harness.deploy(service_manifest("web"))
    with pytest.raises(Conflict, match="no revision before 1"):
        await harness.rollback("web", None, DeployTrigger())
    for user in range(6):
        await harness.deploy(service_manifest("web", extra=f'  user = "{user}"; watch = false'))
    with pytest.raises(NotFound, match="no revision 1") as caught:
        await harness.rollback("web", 1, DeployTrigger())
    assert caught.value.hint == "available revisions: 3, 4, 5, 6, 7; 7 is live"
    with pytest.raises(Conflict, match="is already running revision 7"):
        await harness.rollback("web", 7, DeployTrigger())


async def test_unknown_service_is_not_found(harness: AdmissionHarness):
    admission = harness.admission
    for operation in (
        admission.admit(harness.cluster.state, ScaleRequest("ghost", 1, DeployTrigger())),
        admission.admit(harness.cluster.state, RestartRequest(["ghost"], DeployTrigger())),
        admission.admit(harness.cluster.state, RollbackRequest("ghost", None, DeployTrigger())),
    ):
        with pytest.raises(NotFound, match="service ghost not found"):
            await operation


async def test_rollback_is_rejected_if_another_service_now_has_its_route(harness: AdmissionHarness):
    await harness.deploy(service_manifest("web", extra='  route "a.example.com" {}'))
    await harness.deploy(service_manifest("web"))
    await harness.deploy(service_manifest("api", extra='  route "a.example.com" {}'))
    with pytest.raises(RouteConflictError, match="already used by api"):
        await harness.rollback("web", None, DeployTrigger())


async def test_rollback_is_rejected_if_its_secret_version_was_deleted(harness: AdmissionHarness):
    harness.set_secret("key", "old")
    await harness.deploy(service_manifest("web", extra='  env { K = "${secret(key)}" }'))
    await harness.deploy(service_manifest("web"))
    harness.cluster.submit(c.DeleteSecret("key"))
    with pytest.raises(Conflict, match="version 1 of secret key, which no longer exists"):
        await harness.rollback("web", None, DeployTrigger())


async def test_scaling_a_source_managed_service_marks_it_diverged(harness: AdmissionHarness):
    await harness.deploy(
        service_manifest("web"), owner="repo", origin=DeployTrigger(kind="git", source="repo")
    )
    harness.execute(await harness.scale("web", 2, DeployTrigger(kind="scale")))
    record = harness.cluster.state.services["web"]
    assert (record.owner, record.diverged) == ("repo", True)


async def test_large_spec_is_stored_in_chunks_and_reassembled(harness: AdmissionHarness):
    lines = "\n".join(f'    V{n} = "{"x" * 3900}"' for n in range(64))
    admitted = await harness.deploy(service_manifest("web", extra=f"  env {{\n{lines}\n  }}"))
    assert len(admitted.store_commands) == 2
    assert all(len(store.data) < 256 * 1024 for store in admitted.store_commands)
    live = harness.cluster.state.live_spec("web")
    assert live is not None
    assert len(live.env) == 64


@pytest.mark.slow
async def test_thousand_services_fit_one_log_entry_and_too_many_slots_are_rejected(
    harness: AdmissionHarness,
):
    for number in range(4, 125):
        harness.cluster.add_node(
            f"node-{number}", number, cpu_milli=256_000, memory_bytes=999 * GIB
        )

    def text(replicas: int) -> dict[str, bytes]:
        services = [
            service_manifest(
                f"service-{n:04}", extra=f"  replicas = {replicas}\n  memory = 4000000"
            )
            for n in range(1000)
        ]
        return {f"{part}.mill": "".join(services[part::4]).encode() for part in range(4)}

    admitted = await harness.admission.admit(harness.cluster.state, DeployRequest(files=text(10)))
    assert isinstance(admitted, AdmittedDeploy)
    assert len(encode_log_entry(LogEntry(0, admitted.start))) < MAX_COMMAND_BYTES
    with pytest.raises(Unprocessable, match="the deploy is too large"):
        await harness.admission.admit(harness.cluster.state, DeployRequest(files=text(29)))


async def test_route_taken_during_slow_registry_lookup_is_rejected(harness: AdmissionHarness):
    """Another deploy completes between the first read of the state and planning."""
    harness.push("slow", "slow")
    first = await harness.admit(service_manifest("web", extra='  route "a.example.com" {}'))
    admission = harness.admission

    async def slow(name: str, auth: str | None) -> str:
        if "web" not in harness.cluster.state.services:
            harness.execute(first)
        return await admission.resolve(name, auth)

    late = replace(admission, resolve=slow)
    text = service_manifest("api", f"{harness.host}/slow:v1", extra='  route "a.example.com" {}')
    with pytest.raises(RouteConflictError):
        await late.admit(harness.cluster.state, DeployRequest(files={"app.mill": text.encode()}))


async def test_services_are_removed_atomically(harness: AdmissionHarness):
    await harness.deploy(service_manifest("db"))
    await harness.deploy(service_manifest("web", extra='  env { DB = "${service.db.address}" }'))
    with pytest.raises(Conflict, match="web depends on db"):
        await harness.admission.admit(
            harness.cluster.state, RemovalRequest(["db"], DeployTrigger())
        )
    with pytest.raises(NotFound, match="service nosuch not found"):
        await harness.admission.admit(
            harness.cluster.state, RemovalRequest(["web", "nosuch"], DeployTrigger())
        )
    harness.execute(
        await harness.admission.admit(
            harness.cluster.state, RemovalRequest(["db", "web"], DeployTrigger())
        )
    )
    assert harness.cluster.state.services == {}


async def test_removing_source_managed_service_is_rejected(harness: AdmissionHarness):
    await harness.deploy(
        service_manifest("web"), owner="repo", origin=DeployTrigger(kind="git", source="repo")
    )
    with pytest.raises(Conflict, match="is managed by source repo") as caught:
        await harness.admission.admit(
            harness.cluster.state, RemovalRequest(["web"], DeployTrigger())
        )
    assert "mill scale web=0" in caught.value.hint
