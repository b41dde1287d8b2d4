"""A test harness for admission, with a real state machine, manifest parser and registry."""

from __future__ import annotations

import os
from dataclasses import dataclass, field

import pytest

from reconciler.executor.leader.admission.change_requests import (
    RestartRequest,
    RollbackRequest,
    ScaleRequest,
)
from reconciler.executor.leader.admission.deploy_admission import DeployAdmission
from reconciler.executor.leader.admission.deploy_commands import AdmittedDeploy
from reconciler.executor.leader.admission.image_resolver import ImageVolumeCache
from reconciler.executor.leader.admission.manifest_parser_pool import ParserPool
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.secret_encryption import (
    SecretEncryptor,
    decrypt_latest_secret_version,
    encrypt_secret_value,
)
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, Secret
from reconciler.language.source_text_and_errors import InvalidManifestError
from reconciler.oci.registry import RegistryClient, fetch_image_config, resolve_image_digest
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.plan.cluster import PlanningCluster

KEY = b"k" * 32
PINNED = "registry.example.com/x@sha256:" + "1" * 64


@dataclass
class AdmissionHarness:
    """Admission for a test cluster. `resolved_images` lists the images that were looked up in a
    registry.
    """

    reader: ParserPool
    registry: str
    cluster: PlanningCluster
    resolved_images: list[str] = field(default_factory=list)

    @property
    def admission(self) -> DeployAdmission:
        async def state() -> State:
            return self.cluster.state

        async def resolve_and_record(name: str, auth: str | None) -> str:
            self.resolved_images.append(name)
            return await resolve_image_digest(name, auth)

        async def get_declared_volumes(name: str, digest: str, auth: str | None) -> tuple[str, ...]:
            if not name.startswith("127."):
                return ()  # No test may contact the registry of an example.
            async with RegistryClient(name, auth) as registry:
                return (await fetch_image_config(registry, digest)).volumes

        return DeployAdmission(
            state,
            self.reader,
            resolve_and_record,
            decrypt_secret,
            image_volumes=ImageVolumeCache(get_declared_volumes),
            sealer=SecretEncryptor(KEY, os.urandom),
        )

    @property
    def host(self) -> str:
        return self.registry.removeprefix("http://")

    def push(
        self, name: str, content: str, auth: tuple[str, str] | None = None, **run: object
    ) -> str:
        built_image = build_image([build_layer([LayerFile("v", content.encode())])], run)
        return push_image(self.registry, name, "v1", built_image, auth)

    def set_secret(self, name: str, value: str) -> None:
        nonce = f"{self.cluster.state.index:012}".encode()
        self.cluster.submit(c.SetSecret(name, nonce, encrypt_secret_value(KEY, nonce, name, value)))

    async def admit(self, text: str, **fields: object) -> AdmittedDeploy:
        request = DeployRequest(files={"app.mill": text.encode()}, **fields)
        return await self.admission.admit(self.cluster.state, request)

    async def scale(self, name: str, replicas: int, origin: DeployTrigger) -> AdmittedDeploy:
        return await self.admission.admit(self.cluster.state, ScaleRequest(name, replicas, origin))

    async def restart(self, *names: str, origin: DeployTrigger) -> AdmittedDeploy:
        return await self.admission.admit(self.cluster.state, RestartRequest(names, origin))

    async def rollback(self, name: str, to: int | None, origin: DeployTrigger) -> AdmittedDeploy:
        return await self.admission.admit(self.cluster.state, RollbackRequest(name, to, origin))

    async def deploy(self, text: str, **fields: object) -> AdmittedDeploy:
        admitted = await self.admit(text, **fields)
        self.execute(admitted)
        return admitted

    def execute(self, admitted: AdmittedDeploy) -> str:
        for store in admitted.store_commands:
            self.cluster.submit(store)
        return self.cluster.run_deploy(admitted.start)

    async def expect_problems(self, text: str, **fields: object) -> list[tuple[int, int, str]]:
        with pytest.raises(InvalidManifestError) as caught:
            await self.admit(text, **fields)
        assert caught.value.status == 422
        return [(p.line, p.column, p.message) for p in caught.value.problems]


def decrypt_secret(secret: Secret) -> str:
    return decrypt_latest_secret_version(KEY, secret)


def service_manifest(name: str = "web", image: str = PINNED, extra: str = "") -> str:
    return f'service "{name}" {{\n  image = "{image}"\n  port = 80\n  cpu = 0.1\n{extra}\n}}\n'
