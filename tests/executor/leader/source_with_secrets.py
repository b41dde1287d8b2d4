from __future__ import annotations

from reconciler.executor.leader.admission.change_requests import SourceRollbackRequest
from reconciler.executor.leader.admission.deploy_commands import AdmittedDeploy
from reconciler.executor.leader.container_start_request import alloc_start_request
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.secret_encryption import (
    age_key_secret_name,
    decrypt_secret_value,
    encrypt_secret_value,
)
from reconciler.fsm.state_records import Allocation, DeployFailure, DeployTrigger, Source
from tests.executor.admission_harness import KEY, AdmissionHarness, service_manifest
from tests.support.sops_files import ROTATION_VALUES, fixture_private_key, read_fixture

FIRST, SECOND, THIRD = ROTATION_VALUES
FILES = {value: read_fixture(f"rotation-{n}.yaml") for n, value in enumerate(ROTATION_VALUES)}
FROM_FILE = 'secret "api.key" { from = "secrets.yaml" }\n'
GENERATED = 'secret "api.key" { generate = 40 }\n'
USES_KEY = 'env { KEY = "${secret(api.key)}" }'
WEB = service_manifest("web", extra=USES_KEY)
OTHER = service_manifest("other")
ROLLBACK = DeployTrigger(kind="rollback")


class SourceUnderTest:
    """A git source whose age key is that of the fixtures."""

    def __init__(self, harness: AdmissionHarness, name: str = "shop", **fields: object) -> None:
        self.harness, self.name = harness, name
        harness.cluster.submit(c.PutSource(Source(name=name, url=f"file:///{name}", **fields)))
        key = encrypt_secret_value(KEY, b"n" * 12, age_key_secret_name(name), fixture_private_key())
        harness.cluster.submit(c.CreateSourceAgeKey(name, b"n" * 12, key))

    def request(self, text: str, file: bytes | None = None, **fields: object) -> DeployRequest:
        commit = f"{self.harness.cluster.state.index:07}".ljust(40, "a")
        return DeployRequest(
            files={"app.mill": text.encode()} | ({"secrets.yaml": file} if file else {}),
            owner=self.name,
            prune=True,
            origin=DeployTrigger(kind="git", source=self.name, commit=commit),
            **fields,
        )

    async def admit(self, text: str, file: bytes | None = None, **fields: object) -> AdmittedDeploy:
        request = self.request(text, file, **fields)
        return await self.harness.admission.admit(self.harness.cluster.state, request)

    async def push(self, text: str, file: bytes | None = None, **fields: object) -> AdmittedDeploy:
        admitted = await self.admit(text, file, **fields)
        self.harness.execute(admitted)
        commit = admitted.start.origin.commit
        self.harness.cluster.submit(
            c.RecordSourcePoll(name=self.name, status="synced", head=commit, applied=commit)
        )
        return admitted

    async def start(self, text: str, file: bytes | None = None) -> str:
        """Start a commit's deploy, and return its id."""
        admitted = await self.admit(text, file)
        for command in admitted.store_commands:
            self.harness.cluster.submit(command)
        return self.harness.cluster.submit(admitted.start).active_deploy

    def fail(self, deploy: str) -> None:
        failure = DeployFailure(reason="web exited", service="web")
        self.harness.cluster.submit(c.RollBackDeploy(deploy, failure))
        self.harness.cluster.submit(c.EndRollback(deploy, "rolled_back"))

    async def roll_back(self, commit: str = "", **options: bool) -> AdmittedDeploy:
        request = SourceRollbackRequest(self.name, commit, ROLLBACK, **options)
        admitted = await self.harness.admission.admit(self.harness.cluster.state, request)
        self.harness.execute(admitted)
        return admitted


def value_at_start(harness: AdmissionHarness, alloc: Allocation) -> str:
    request = alloc_start_request(harness.cluster.state, alloc, 1)
    (part,) = next(variable for variable in request.env if variable.key == "KEY").value
    return decrypt_secret_value(KEY, part.name, part)


def live_value(harness: AdmissionHarness, service: str = "web") -> str:
    allocs = harness.cluster.state.active_allocs_of_service(service)
    (value,) = {value_at_start(harness, alloc) for alloc in allocs if alloc.live}
    return value
