from __future__ import annotations

from collections.abc import AsyncIterator
from contextlib import asynccontextmanager

import pytest
from msgspec.structs import force_setattr

from reconciler.api.server.git_source_operations import GitSourceOperations
from reconciler.executor.leader.admission.deploy_admission import DeployAdmission
from reconciler.executor.leader.admission.deploy_operations import DeployOperations
from reconciler.executor.leader.admission.manifest_parser_pool import ParserPool
from reconciler.versioned_structs import FORMAT
from tests.api.admission_cluster import decrypt_secret
from tests.api.cluster import TOKENS, ApiTestCluster, running_cluster
from tests.cli.conftest import CliResult, CliRunner


class Admin:
    """Runs commands through the follower of a cluster of two nodes."""

    def __init__(self, cluster: ApiTestCluster, cli: CliRunner) -> None:
        self.cluster, self.cli = cluster, cli

    @property
    def state(self):
        return self.cluster.nodes[0].ledger.state

    async def run(self, *words: str, token: str = "admin", stdin: bytes = b"") -> CliResult:
        connection = ("--address", self.cluster.nodes[1].url, "--token", TOKENS.get(token, token))
        return await self.cli.run_async(*connection, *words, stdin=stdin)

    async def check(self, *words: str) -> CliResult:
        result = await self.run(*words)
        assert result.code == 0, (words, result.err)
        return result

    async def apply(self, text: str, *options: str) -> CliResult:
        self.cli.write("cluster.mill", text)
        return await self.run("cluster", "apply", "--yes", *options)

    async def export(self) -> str:
        return (await self.check("cluster", "export")).out

    async def drift(self) -> list[dict]:
        alarms = (await self.cluster.client().get("/v1/alarms")).json()["alarms"]
        return [alarm for alarm in alarms if alarm["id"] == "drift:cluster"]


@asynccontextmanager
async def running_admin(cli: CliRunner, pool: ParserPool) -> AsyncIterator[Admin]:
    async with running_cluster(2, format=FORMAT) as cluster:
        for node in cluster.nodes:
            ledger, backend = node.ledger, node.server.api.server_context.backend
            admission = DeployAdmission(
                ledger.read_linearizable, pool, None, decrypt_secret, now_ms=cluster.clock.wall_ms
            )
            deploys = DeployOperations(ledger, admission, lambda: None)
            sources = GitSourceOperations(ledger, deploys, lambda: None, None, lambda: None, None)
            force_setattr(backend, "deploys", deploys)
            force_setattr(backend, "sources", sources)
        cluster.add_token("read")
        cluster.add_token("deploy")
        await cluster.client().put("/v1/secrets/token", json={"value": "hunter2"})
        yield Admin(cluster, cli)


@pytest.fixture
def connect(offline: CliRunner, parser_pool: ParserPool):
    return lambda: running_admin(offline, parser_pool)
