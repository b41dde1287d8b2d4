"""A sample cluster with data for every page of the web UI.

It has three nodes, two sources with commits, volumes with backups, tasks and certificates.
`untrusted_suffix` is appended to all text that a user or a container could control.
"""

from __future__ import annotations

import hashlib
from collections.abc import Sequence

from reconciler.api.types.rows import LogRow
from reconciler.executor.agent.metrics import (
    RECENT_STEP_DURATION_S,
    STEP_DURATION_S,
    STEPS_PER_DAY,
    MetricsRequest,
    NodeMetrics,
    TimeSeries,
)
from reconciler.fsm import commands as c
from reconciler.fsm.secret_encryption import encrypt_secret_value
from reconciler.fsm.state_records import (
    AcmeAccount,
    AcmeOrder,
    BackupSnapshot,
    BackupStore,
    DeployFailure,
    DeployTrigger,
    EncryptedText,
    ReplicaSlot,
    ServiceChange,
    Source,
    TaskChange,
)
from reconciler.language.read import read_manifest
from reconciler.language.spec import ServiceSpec, TaskSpec, encode_canonical_spec, spec_hash
from reconciler.pki.certificates import issue_tls_identity
from reconciler.version import VERSION
from reconciler.versioned_structs import FORMAT
from tests.api.cluster import CLUSTER_CA, CLUSTER_KEY, ApiTestCluster

MANIFEST = """
service "site" {
  image = "registry.example.com/site:SITE"
  port = 8080; replicas = 2; cpu = 0.5; memory = "512M"; depends_on = ["search"]
  route "www.example.com" { }
}
service "search" {
  image = "registry.example.com/search:SEARCH"
  port = 8080; cpu = 1; memory = "2G"
}
service "thumbs" {
  image = "registry.example.com/thumbs:4.1.2"
  port = 8080; cpu = 0.5; memory = "1G"
  volume "thumbs" { path = "/data"; size = "2G"; backup { schedule = false } }
}
service "shop" {
  image = "registry.example.com/shop:7.3.0"
  port = 8080; replicas = 3; cpu = 0.5; memory = "1G"; depends_on = ["db"]
  route "shop.example.com" { }
}
service "db" {
  image = "postgres:16.4"
  port = 5432; cpu = 1; memory = "4G"
  volume "db" { path = "/data"; size = "10G"; backup { schedule = "0 3 * * *" } }
}
task "stock" { image = "registry.example.com/stock:1.0.4"; schedule = "5 * * * *" }
task "report" {
  image = "registry.example.com/report:2.1"
  schedule = "0 7 * * *"; timezone = "Europe/Berlin"
}
"""
SEALED, DAY_MS = EncryptedText(b"n" * 12, b"sealed"), 86_400_000
NODES_BY_SERVICE = {"site": (2, 3), "search": (1,), "thumbs": (3,), "shop": (1, 2, 3), "db": (2,)}
"""The numbers of the nodes that run each service."""


_SITE_IDENTITY = issue_tls_identity(CLUSTER_CA, "www.example.com")
CERT_AND_KEY_PEM = (_SITE_IDENTITY.cert_pem + _SITE_IDENTITY.key_pem).decode()


class SampleCluster:
    """Fills a test cluster with a realistic history, advancing its clock along the way."""

    def __init__(self, cluster: ApiTestCluster, untrusted_suffix: str = "") -> None:
        self.cluster = cluster
        self.untrusted_suffix = untrusted_suffix
        self.ledger = cluster.nodes[0].ledger

    async def populate(self) -> None:
        """Create the nodes, sources and history, leaving everything healthy."""
        propose, untrusted_suffix = self.ledger.propose_command, self.untrusted_suffix
        for number in (1, 2, 3):
            existing = self.ledger.state.nodes.get(f"node-{number}")
            await propose(
                c.RegisterNode(
                    name=f"node-{number}",
                    number=number,
                    agent=f"10.0.0.{number}:4402",
                    log="",
                    api=existing.api if existing else f"10.0.0.{number}:4400",
                    cpu_milli=4_000,
                    memory_bytes=16_000_000_000,
                    format=FORMAT,
                    version=VERSION,
                )
            )
        await propose(
            c.SetBackupStore(
                BackupStore(location="s3:https://backups.example.com/mill", password=SEALED)
            )
        )
        await propose(
            c.SetAcmeAccount(
                AcmeAccount(
                    directory="https://ca.example/dir",
                    key=SEALED,
                    url="https://ca.example/me",
                    contact=(),
                )
            )
        )
        for name in ("website", "shop"):
            await propose(
                c.PutSource(Source(name=name, url=f"https://git.example.com/team/{name}.git"))
            )
        await self.deploy(
            ("shop", "db", "stock", "report"), "shop", "Count stock each hour" + untrusted_suffix
        )
        self.cluster.clock.advance(20 * 3600)
        await self.deploy(
            ("site", "search", "thumbs"), "website", "Search, and thumbnails" + untrusted_suffix
        )
        await propose(c.KeepTrafficUnencrypted())
        for host in ("www.example.com", "shop.example.com"):
            await self.issue_certificate(host)
        await self.back_up("db")
        await self.run_task("stock")
        await self.run_task("report")
        self.cluster.clock.advance(3 * 3600)
        await self.deploy(
            ("site",),
            "website",
            "New front page, with this season's pictures" + untrusted_suffix,
            site="2.15.0",
        )
        self._add_log_lines()
        self.cluster.clock.advance(600)

    async def deploy(
        self,
        names: Sequence[str],
        source: str,
        subject: str,
        *,
        finish: bool = True,
        site: str = "2.14.0",
        search: str = "0.9.1",
    ) -> str:
        """Deploy a commit and return the deploy's id. Without `finish`, stop before anything is
        healthy.
        """
        state, propose = self.ledger.state, self.ledger.propose_command
        text = MANIFEST.replace("SITE", site).replace("SEARCH", search)
        manifest = read_manifest({"a.mill": text.encode()}).require_valid()
        changes, tasks = [], []
        for spec in (*manifest.services, *manifest.tasks):
            if spec.name not in names:
                continue
            kind = "task" if isinstance(spec, TaskSpec) else "service"
            await propose(
                c.StoreSpec(spec_hash(spec), 0, 1, encode_canonical_spec(spec), kind=kind)
            )
            if isinstance(spec, ServiceSpec):
                existing = state.services.get(spec.name)
                changes.append(
                    ServiceChange(
                        service=spec.name,
                        action="update" if existing else "create",
                        strategy="surge",
                        digest="sha256:" + spec_hash(spec),
                        spec_hash=spec_hash(spec),
                        owner=source,
                        from_revision=existing.live if existing else 0,
                        source_spec_hash=spec_hash(spec),
                        to_revision=existing.last_revision + 1 if existing else 1,
                        slots=tuple(
                            ReplicaSlot(f"node-{item}") for item in NODES_BY_SERVICE[spec.name]
                        ),
                    )
                )
            else:
                tasks.append(
                    TaskChange(
                        task=spec.name,
                        action="create",
                        spec_hash=spec_hash(spec),
                        digest="sha256:1",
                        to_revision=1,
                        owner=source,
                    )
                )
        commit = hashlib.sha1(subject.encode(), usedforsecurity=False).hexdigest()
        index = await propose(
            c.StartDeploy(
                changes=tuple(changes),
                tasks=tuple(tasks),
                budget_ms=60_000,
                origin=DeployTrigger(
                    kind="git",
                    source=source,
                    commit=commit,
                    subject=subject,
                    author="Lark" + self.untrusted_suffix,
                ),
            )
        )
        deploy = f"d-{index}"
        await propose(c.RecordSourcePoll(name=source, status="deploying", head=commit))
        await self.cluster.nodes[0].deploys.schedule(deploy)
        self.cluster.clock.advance(1.4)
        await propose(c.FinishPulls(deploy))
        for alloc in list(self.ledger.state.allocs_of_deploy(deploy)):
            self.cluster.clock.advance(0.3)
            for was, status in (("pending", "starting"), ("starting", "running")):
                await propose(c.SetAllocStatus(alloc=alloc.id, status=status, was=was))
        if finish:
            await self.finish_deploy(deploy)
            await propose(
                c.RecordSourcePoll(name=source, status="synced", head=commit, applied=commit)
            )
        return deploy

    async def finish_deploy(self, deploy: str) -> None:
        """Make the deploy's allocations healthy, switch the traffic and stop the
        old allocations.
        """
        propose = self.ledger.propose_command
        for alloc in list(self.ledger.state.allocs_of_deploy(deploy)):
            self.cluster.clock.advance(0.8)
            await propose(
                c.SetAllocStatus(alloc=alloc.id, status="healthy", was="running", elapsed_ms=1_100)
            )
        for change in self.ledger.state.deploys[deploy].changes:
            await propose(c.MarkServiceHealthy(deploy, change.service, 1_100))
        await propose(c.CommitDeploy(deploy))
        await propose(c.ConfirmDeployRoutes(deploy))
        await self.finish_stopping_allocations()
        await propose(c.FinishDeploy(deploy))

    async def fail_deploy(self, deploy: str, service: str) -> None:
        """Roll back the deploy because `service` never becomes healthy."""
        propose, state = self.ledger.propose_command, self.ledger.state
        failed = next(item for item in state.allocs_of_deploy(deploy) if item.service == service)
        for alloc in list(state.allocs_of_deploy(deploy)):
            self.cluster.clock.advance(0.9)
            if alloc.service != service:
                await propose(
                    c.SetAllocStatus(
                        alloc=alloc.id, status="healthy", was="running", elapsed_ms=1_100
                    )
                )
        self.cluster.clock.advance(56)
        logs = (
            "reading /data/words.idx",
            "words.idx has format 3, this version reads format 4: "
            f"run search reindex{self.untrusted_suffix}",
        )
        await propose(
            c.RollBackDeploy(
                deploy,
                DeployFailure(
                    reason=f"{failed.id} on {failed.node} was not healthy within 60 s: GET /health "
                    f"answered 500{self.untrusted_suffix}",
                    service=service,
                    alloc=failed.id,
                    node=failed.node,
                    logs=logs,
                ),
            )
        )
        await self.finish_stopping_allocations()
        await propose(c.EndRollback(deploy, "rolled_back"))
        origin = state.deploys[deploy].origin
        if origin.source:
            await propose(
                c.RecordSourcePoll(
                    name=origin.source,
                    status="failing",
                    head=origin.commit,
                    quarantine=origin.commit,
                    reason=f"{deploy} was rolled back: {failed.id} was not "
                    f"healthy{self.untrusted_suffix}",
                )
            )

    async def fail_node(self, node: str) -> None:
        """Mark a node as down and its allocations as lost."""
        await self.ledger.propose_command(c.SetNodeStatus(node, "down"))
        for alloc in list(self.ledger.state.active_allocs_on_node(node)):
            await self.ledger.propose_command(
                c.SetAllocStatus(
                    alloc=alloc.id, status="lost", was=alloc.status, reason=f"{node} is down"
                )
            )

    async def back_up(self, volume: str) -> None:
        """Record three nightly backups and a verification of the latest."""
        now_ms, propose = self.cluster.clock.wall_ms(), self.ledger.propose_command
        snapshots = tuple(
            BackupSnapshot(id=f"s{days}", at_ms=now_ms - days * DAY_MS, bytes=400_000_000)
            for days in (2, 1, 0)
        )
        for kind in ("backup", "verify"):
            await propose(
                c.BeginBackupJob(
                    job=f"{kind}-{volume}",
                    kind=kind,
                    volume=volume,
                    node=self.ledger.state.volumes[volume].node,
                )
            )
            await propose(
                c.EndBackupJob(
                    volume=volume,
                    job=f"{kind}-{volume}",
                    snapshots=snapshots,
                    checked="s0" if kind == "verify" else "",
                )
            )

    async def issue_certificate(self, host: str) -> None:
        """Record an ACME certificate for `host`."""
        begins_ms = self.cluster.clock.wall_ms() - 10 * DAY_MS
        pair = EncryptedText(
            b"n" * 12, encrypt_secret_value(CLUSTER_KEY, b"n" * 12, host, CERT_AND_KEY_PEM)
        )
        await self.ledger.propose_command(
            c.BeginCertificateOrder(
                host,
                AcmeOrder(
                    url=f"https://ca.example/{host}",
                    account="https://ca.example/me",
                    key=SEALED,
                    answers=(),
                ),
            )
        )
        await self.ledger.propose_command(
            c.StoreCertificate(
                host=host,
                order=f"https://ca.example/{host}",
                pair=pair,
                begins_ms=begins_ms,
                ends_ms=begins_ms + 90 * DAY_MS,
            )
        )

    async def run_task(self, task: str, code: int = 0) -> None:
        """Record one scheduled run of a task that exits with `code`."""
        state, now_ms = self.ledger.state, self.cluster.clock.wall_ms()
        run = f"{task}-{state.index:06}"
        await self.ledger.propose_command(
            c.StartRun(
                run=run,
                name=task,
                spec_hash=state.tasks[task].spec_hash,
                digest="sha256:1",
                node="node-2",
                cause="schedule",
                due_ms=now_ms,
                next_due_ms=now_ms + 3_600_000,
            )
        )
        await self.ledger.propose_command(c.SetRunStatus(run=run, status="running", was="pending"))
        self.cluster.clock.advance(4)
        await self.ledger.propose_command(
            c.SetRunStatus(
                run=run,
                status="failed" if code else "stopped",
                was="running",
                exit_code=code,
                ran_ms=4_000,
                reason=f"exited with code {code}{self.untrusted_suffix}" if code else "",
                logs=(f"warehouse: 503 Service Unavailable{self.untrusted_suffix}",)
                if code
                else (),
            )
        )

    async def finish_stopping_allocations(self) -> None:
        """Mark all stopping allocations as stopped."""
        for alloc in list(self.ledger.state.allocations.values()):
            if alloc.status == "stopping":
                await self.ledger.propose_command(
                    c.SetAllocStatus(alloc=alloc.id, status="stopped", was="stopping")
                )

    def report_metrics(self) -> None:
        """Make each node report a day of metrics for site, with one error 20 minutes ago."""

        async def respond(
            _node: str, _rpc: object, request: MetricsRequest, *_: object
        ) -> NodeMetrics:
            step_s = RECENT_STEP_DURATION_S if request.recent else STEP_DURATION_S
            step, elapsed_s = divmod(self.cluster.clock.wall_ms() // 1000, step_s)
            steps = range(STEPS_PER_DAY)
            requests = tuple(step_s * (300 + index * 7 % 90) // 300 for index in steps[1:])
            errors = tuple(int(index == steps[-1] - 1200 // step_s) for index in steps)
            latency_ms = tuple(40 + index // 3 * 7 % 10 + 90 * errors[index] for index in steps)
            cpu_milli = tuple(60 + index // 3 * 11 % 15 for index in steps)
            return NodeMetrics(
                step_s=step_s,
                from_s=(step - STEPS_PER_DAY + 1) * step_s,
                hosts=(
                    TimeSeries("www.example.com", ((*requests, elapsed_s), errors, latency_ms)),
                ),
                services=(TimeSeries("site", (cpu_milli, (110,) * STEPS_PER_DAY)),),
            )

        self.cluster.exec_peers.call = respond

    def _add_log_lines(self) -> None:
        """Add log lines for the containers of the site service."""
        lines = (
            "GET / 200 12 ms",
            "GET /season/winter 200 31 ms",
            "GET /front.css 304 1 ms",
            "newsletter: the list answered late (2.1 s), the address is kept and sent again",
            f"GET /lamp/brass 200 22 ms{self.untrusted_suffix}",
        )
        for number, alloc in enumerate(self.ledger.state.active_allocs_of_service("site")):
            self.cluster.nodes[0].logs.lines[alloc.id] = [
                LogRow(
                    f"2023-11-15T21:40:{10 + 2 * n + number}.120Z",
                    alloc.id,
                    "stderr" if "late" in line else "stdout",
                    line,
                )
                for n, line in enumerate(lines)
            ]
