from __future__ import annotations

from reconciler.executor.leader.admission.deploy_commands import AdmittedDeploy
from reconciler.fsm.state_records import DeployTrigger, Source
from tests.executor.admission_harness import AdmissionHarness, service_manifest

STAGING = Source(
    name="shop-staging", url="/srv/shop", environment="staging", environment_host="staging.test"
)
WEB = service_manifest("web", extra='route "shop.test" { }\nenv { DB = "${service.db.address}" }')
DB = service_manifest(
    "db",
    extra='env { PASSWORD = "${secret(password)}" }\n'
    'volume "db" { path = "/data"; size = "1G"; shared = true }',
)


async def deploy_commit(
    harness: AdmissionHarness, source: str, text: str = WEB + DB, commit: str = "1" * 40
) -> AdmittedDeploy:
    origin = DeployTrigger(kind="git", source=source, commit=commit)
    return await harness.deploy(text, owner=source, origin=origin, prune=True)
