"""A leader with the real API, source controller and admission, whose deploys need no containers."""

from __future__ import annotations

import asyncio
from collections.abc import AsyncIterator, Callable
from contextlib import asynccontextmanager
from dataclasses import dataclass, field
from typing import Any

import httpx

from reconciler.executor.leader.admission.manifest_parser_pool import ParserPool
from reconciler.fsm import commands as c
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployFailure, Source
from reconciler.git.reader.repository_poller import RepositoryPoller
from reconciler.git.sources.release_gate_evaluator import ReleaseGateDependencies
from reconciler.git.sources.source_controller import SourceController
from reconciler.ledger.replicated_state import Ledger
from reconciler.node.leadership import LeaderLoopSupervisor
from tests.api.admission_cluster import AdmissionCluster

WAIT_TIMEOUT_S = 60
FAILING_IMAGE = "broken:1"
"""A deploy of this image is rolled back."""


def service_block(name: str, image: str = "app:1", extra: str = "") -> str:
    return f'service "{name}" {{\n  image = "{image}"\n  cpu = 0.05\n  {extra}\n}}\n'


@dataclass
class AdmittingLeader:
    """Sources poll only when a test syncs them, so the test decides the order."""

    admission: AdmissionCluster
    parser: ParserPool
    poller: RepositoryPoller
    deploys_may_finish: asyncio.Event = field(default_factory=asyncio.Event)
    controller: SourceController = field(init=False)

    @property
    def ledger(self) -> Ledger:
        return self.admission.cluster.nodes[0].ledger

    @property
    def state(self) -> State:
        return self.ledger.state

    @asynccontextmanager
    async def leading(self) -> AsyncIterator[None]:
        """Run one term, with a source controller that has no memory of earlier terms."""
        unused: Any = None
        deploys = self.admission.cluster.nodes[0].server.api.server_context.backend.deploys
        supervisor = LeaderLoopSupervisor(
            unused, unused, self.ledger, unused, unused, deploys, self.parser, *[unused] * 6
        )
        self.controller = SourceController(
            self.ledger,
            self.poller.poll,
            supervisor._start_commit_deploy,
            lambda _: None,
            gate_readers=ReleaseGateDependencies(self.poller),
            parse_manifests=self.parser.parse_manifest,
        )
        self.deploys_may_finish.set()
        async with asyncio.TaskGroup() as group:
            tasks = [group.create_task(self.controller.run()), group.create_task(self._execute())]
            yield
            for task in tasks:
                task.cancel()

    async def _execute(self) -> None:
        while True:
            await self.ledger.wait_until(lambda state: bool(state.running_deploys()))
            await self.deploys_may_finish.wait()
            deploy = self.state.running_deploys()[0]
            specs = [self.state.specs.get(change.spec_hash) for change in deploy.changes]
            if any(spec and spec.image == FAILING_IMAGE for spec in specs):
                await self.ledger.propose_command(
                    c.RollBackDeploy(deploy.id, DeployFailure(reason="exit"))
                )
                await self.ledger.propose_command(c.EndRollback(deploy.id, "rolled_back"))
            else:
                await self.admission.finish_deploy(deploy.id)

    async def add_source(self, name: str, url: str, **settings: object) -> Source:
        """Add a source for the directory `name`, and wait until it is synced."""
        body = {"name": name, "url": url, "path": f"/{name}", "poll": "1h", **settings}
        response = await self.admission.api.post("/v1/sources", json=body)
        assert response.status_code == 201, response.text
        return await self.wait_for_status(name, "synced")

    async def change_source(self, name: str, **settings: object) -> httpx.Response:
        response = await self.admission.api.put(f"/v1/sources/{name}", json=settings)
        assert response.status_code == 200, response.text
        return response

    async def sync(self, name: str, head: str, status: str = "synced") -> Source:
        """Poll a source, and wait until it has this status at this commit."""
        await self.controller.requests.sync_now(name)
        return await self.wait_for_status(name, status, head)

    async def wait_for_status(self, name: str, status: str, head: str = "") -> Source:
        state = await self.wait_until(
            lambda now: now.sources[name].status == status and head in ("", now.sources[name].head)
        )
        return state.sources[name]

    async def wait_until(self, condition: Callable[[State], object]) -> State:
        try:
            async with asyncio.timeout(WAIT_TIMEOUT_S):
                return await self.ledger.wait_until(lambda state: bool(condition(state)))
        except TimeoutError:
            sources = [(s.name, s.status, s.reason) for s in self.state.sources.values()]
            raise TimeoutError(f"the sources are {sources}") from None

    def identity_of(self, service: str) -> object:
        """Return what a move must keep: the address, revisions and containers of a service."""
        record = self.state.services[service]
        live = [a.id for a in self.state.allocations.values() if a.service == service and a.live]
        assert live
        return record.vip, record.revisions, live
