"""At least one fault for each kind of alarm, in the cluster of `world.py`."""

from __future__ import annotations

from typing import Any

from msgspec.structs import replace

from reconciler.executor.leader.cluster_settings import export_settings
from reconciler.executor.rpc import resource_usage
from reconciler.executor.rpc.messages import (
    ClosedRouteReport,
    FailureReport,
    LinkReport,
    LogExportReport,
    MachineFault,
    MachineUsage,
    PacketSizeLimit,
)
from reconciler.executor.rpc.node_lag import NodeLag
from reconciler.fsm import commands as c
from reconciler.fsm.cluster_file import AppliedClusterFile
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    CLUSTER_BACKUP_KEY,
    BackupVerification,
    CertificateRecord,
    Deploy,
    DeployFailure,
    DeployTrigger,
    EncryptedText,
    GateState,
    GateVerdict,
    LogExport,
    MaintenanceMode,
    PinnedSecretVersion,
    ReleaseGates,
    RivalCluster,
    SchedulePause,
    Service,
    Source,
    SourceSuspension,
    Token,
    UnexplainedStop,
    VolumeBackups,
)
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.language.spec import LogExportSpec
from tests.alarms.world import START_MS, WORKLOADS, Fault, World, deploy_workloads
from tests.plan.cluster import GIB, make_secret_env

DAY_MS = 86_400_000


def put(state: State, table: str, name: str, value: object) -> State:
    return replace(state, **{table: {**getattr(state, table), name: value}})


def update(state: State, table: str, name: str, **fields: Any) -> State:
    return put(state, table, name, replace(getattr(state, table)[name], **fields))


def forget_maintenance_mode(state: State, since_ms: int) -> State:
    return update(state, "services", "shop", maintenance=MaintenanceMode("ada", since_ms - DAY_MS))


def forget_scaling(state: State, since_ms: int) -> State:
    spec = replace(state.live_spec("shop"), name="idle", replicas=0, routes=())
    revision = replace(state.live_revision("shop"), spec_hash="idle", deploy="")
    stop = UnexplainedStop("ada", since_ms - DAY_MS)
    service = Service(
        name="idle", vip="", live=revision.number, revisions=(revision,), unexplained_stop=stop
    )
    return put(put(state, "specs", "idle", spec), "services", "idle", service)


def forget_pause(state: State, since_ms: int) -> State:
    pause = SchedulePause("ada", since_ms - DAY_MS, is_unexplained=True)
    return put(
        state,
        "tasks",
        "digest",
        replace(state.tasks["cleanup"], name="digest", pause=pause, missed_ms=0),
    )


def forget_suspension(state: State, since_ms: int) -> State:
    suspension = SourceSuspension(at_ms=since_ms - DAY_MS, is_unexplained=True)
    return put(state, "sources", "frozen", Source(name="frozen", url="", suspension=suspension))


def make_usage(disk_free: int = 50 * GIB, memory_free: int = 4 * GIB) -> MachineUsage:
    disk = resource_usage.FileSystemUsage(
        directory="/var/lib/mill",
        holds=(resource_usage.HOLDS_NODE, resource_usage.HOLDS_VOLUMES),
        total_bytes=100 * GIB,
        free_bytes=disk_free,
    )
    return MachineUsage(
        disk_bytes=100 * GIB,
        disk_free_bytes=disk_free,
        memory_bytes=8 * GIB,
        memory_free_bytes=memory_free,
        file_systems=(disk,),
    )


def lose(node: str, alarm: str = "") -> Fault:
    return Fault(alarm or f"node:{node}", node=node, is_node_lost=True, reaches_node=True)


def break_machine(alarm: str, **report: Any) -> Fault:
    return Fault(alarm, node=alarm.split(":")[1], reaches_node=True, report=report)


def crash(name: str) -> Fault:
    return Fault(f"service:{name}", crashes=(name,))


def hit_process_limit(world: World) -> None:
    for alloc in world.state.active_allocs_of_service("queue"):
        if alloc.status in ("running", "healthy"):
            world.cluster.submit(c.RecordIncident(alloc.id, alloc.restarts, "process_limit", 1))


def ask_for_too_much(state: State, _: int) -> State:
    digest = state.live_revision("shop").spec_hash
    return update(state, "specs", digest, replicas=2, memory_bytes=100 * GIB)


def fail_deploy(state: State, at_ms: int) -> State:
    deploy = Deploy(
        id="d-9000", changes=(), origin=DeployTrigger(), started_ms=at_ms, deadline_ms=0
    )
    failure = DeployFailure(reason="exited with code 1")
    deploy = replace(deploy, outcome="rolled_back", failure=failure, ended_ms=at_ms)
    return put(state, "deploys", deploy.id, deploy)


def miss_schedule(state: State, at_ms: int) -> State:
    runs = {
        key: run for key, run in state.runs.items() if run.name != "cleanup" or run.ended_ms < at_ms
    }
    fields = {"last_due_ms": at_ms, "missed_ms": at_ms, "missed_reason": "no node had room"}
    return update(replace(state, runs=runs), "tasks", "cleanup", **fields)


def fail_backup_test(state: State, at_ms: int) -> State:
    test = BackupVerification(snapshot="s", taken_ms=at_ms, at_ms=at_ms, error="it is corrupt")
    return put(state, "backups", "db-data", VolumeBackups(verification=test))


def meet_rival(state: State, at_ms: int) -> State:
    rival = RivalCluster(name="twin", is_replacement=True, backup_ms=at_ms, since_ms=at_ms)
    return put(state, "backups", CLUSTER_BACKUP_KEY, VolumeBackups(rivals=(rival,)))


def expire_certificate(state: State, at_ms: int) -> State:
    record = CertificateRecord(pair=EncryptedText(b"", b""), ends_ms=at_ms, error="answered 503")
    return put(state, "certificates", "shop.example.com", record)


def expire_token(state: State, at_ms: int) -> State:
    times = {"at_ms": at_ms - 90 * DAY_MS, "used_ms": at_ms, "expires_ms": at_ms + DAY_MS}
    return put(state, "tokens", "ci", Token(id="ci", sha256="", name="ci", **times))


def await_approval(state: State, _: int) -> State:
    source, commit = state.sources["gated"], "a" * 40
    verdict = GateVerdict(commit=commit, states=(GateState("approval", False, "is missing"),))
    fields = {"status": "gated", "head": commit, "gates": ReleaseGates(approval=True)}
    progress = replace(source.gate_progress, verdict=verdict)
    return update(state, "sources", "gated", gate_progress=progress, **fields)


def drift_from_cluster_file(state: State, _: int) -> State:
    applied = AppliedClusterFile(settings=export_settings(state), sha256="")
    return update(replace(state, cluster_file=applied), "nodes", "node-1", labels=("ssd",))


def outdate_secret(state: State, _: int) -> State:
    revision, pin = state.live_revision("shop"), PinnedSecretVersion("key", 0)
    state = update(state, "specs", revision.spec_hash, env=(make_secret_env("KEY", "key"),))
    return update(state, "services", "shop", revisions=(replace(revision, secrets=(pin,)),))


INITIAL = deploy_workloads(WORKLOADS)
FULL_VOLUME = {INITIAL.volumes["stats-data"].folder: GIB}
SHOP_VOLUMES = {alloc.id: ("/cache",) for alloc in INITIAL.active_allocs_of_service("shop")}
DNS = (MachineFault("dns", "no name server works"),)
EXPORT = LogExport(LogExportSpec(name="loki", url="https://logs.example.com"))
FAULTS: dict[AlarmKind, tuple[Fault, ...]] = {
    AlarmKind.NODE: (lose("node-2"),),
    AlarmKind.MAJORITY: (lose("node-3", "majority:mill"),),
    AlarmKind.RUNTIME: (break_machine("runtime:node-3", runtime_error="no response"),),
    AlarmKind.LOG: (break_machine("log:node-3", log_error="Read-only file system"),),
    AlarmKind.LAG: (break_machine("lag:node-4", lag=NodeLag(False, START_MS)),),
    AlarmKind.EDGE: (break_machine("edge:node-4", edge_error="the DNS process hangs"),),
    AlarmKind.LINK: (
        break_machine(
            "link:node-4:mtu", links=LinkReport(size_limits=(PacketSizeLimit("node-4", 1400),))
        ),
    ),
    AlarmKind.MACHINE: (
        break_machine("machine:node-4:dns", failed_checks=DNS),
        Fault(
            "machine:node-1:dns",
            node="node-1",
            reaches_node=True,
            report={"failed_checks": DNS},
            errors=("front",),
        ),
    ),
    AlarmKind.DISK: (
        Fault(
            "disk:node-2",
            "now",
            "node-2",
            reaches_node=True,
            report={"usage": make_usage(disk_free=0)},
            crashes=("db",),
        ),
    ),
    AlarmKind.MEMORY: (
        Fault("memory:node-1", "soon", "node-1", report={"usage": make_usage(memory_free=0)}),
    ),
    AlarmKind.ROUTE: (
        Fault(
            "route:blog:blog.example.com/",
            "now",
            "node-1",
            report={
                "closed_routes": (ClosedRouteReport("blog.example.com", "/", "blog", "bad header"),)
            },
        ),
    ),
    AlarmKind.SERVICE: (crash("stats"), crash("shop"), crash("db")),
    AlarmKind.ERRORS: (
        Fault("errors:shop", errors=("shop",)),
        Fault("errors:blog", errors=("blog",)),
    ),
    AlarmKind.RESTARTS: (Fault("restarts:stats", loops=("stats",)),),
    AlarmKind.OOM: (Fault("oom:queue", crashes=("queue",), reason="was killed: out of memory"),),
    AlarmKind.PROCESSES: (Fault("processes:queue", start=hit_process_limit),),
    AlarmKind.ROOM: (Fault("room:shop", patch=ask_for_too_much),),
    AlarmKind.DEPLOY: (Fault("deploy:d-9000", patch=fail_deploy),),
    AlarmKind.SOURCE: (
        Fault(
            "source:other",
            patch=lambda state, at_ms: update(
                state, "sources", "other", status="failing", since_ms=at_ms
            ),
        ),
    ),
    AlarmKind.TASK: (
        Fault("task:cleanup", crashes=("cleanup",)),
        Fault("task:billing", crashes=("billing",)),
    ),
    AlarmKind.SCHEDULE: (Fault("schedule:cleanup", patch=miss_schedule),),
    AlarmKind.BACKUP: (Fault("backup:db-data:verify", patch=fail_backup_test),),
    AlarmKind.RESTORE: (Fault("restore:twin", patch=meet_rival),),
    AlarmKind.VOLUME: (
        Fault("volume:stats-data", "soon", "node-3", report={"volume_sizes": FULL_VOLUME}),
    ),
    AlarmKind.DATA: (Fault("data:shop", node="node-1", report={"image_volumes": SHOP_VOLUMES}),),
    AlarmKind.CERTIFICATE: (
        Fault("certificate:shop.example.com", "now", patch=expire_certificate),
    ),
    AlarmKind.EXPIRY: (Fault("expiry:ci", "soon", patch=expire_token),),
    AlarmKind.LOGIN: (Fault("login:routes", inputs={"login_errors": ("a secret is unreadable",)}),),
    AlarmKind.MESSAGE: (
        Fault("message:pager smtp", inputs={"delivery_errors": {"pager smtp": "timed out"}}),
    ),
    AlarmKind.EXPORT: (
        Fault(
            "export:loki",
            node="node-1",
            report={"log_exports": (LogExportReport(name="loki", error="answered 500"),)},
            patch=lambda state, _: put(state, "log_exports", "loki", EXPORT),
        ),
    ),
    AlarmKind.INTERNAL: (
        Fault(
            "internal:sweeper",
            node="node-1",
            report={"failures": (FailureReport("sweeper", "", "", "KeyError", START_MS),)},
        ),
    ),
    AlarmKind.DRIFT: (Fault("drift:cluster", "soon", patch=drift_from_cluster_file),),
    AlarmKind.APPROVAL: (Fault("approval:gated:aaaaaaa", "soon", patch=await_approval),),
    AlarmKind.HOTFIX: (
        Fault(
            "hotfix:blog", patch=lambda state, _: update(state, "services", "blog", diverged=True)
        ),
    ),
    AlarmKind.MAINTENANCE: (Fault("maintenance:shop", "soon", patch=forget_maintenance_mode),),
    AlarmKind.STOPPED: (Fault("stopped:idle", "soon", patch=forget_scaling),),
    AlarmKind.PAUSED: (Fault("paused:digest", "soon", patch=forget_pause),),
    AlarmKind.SUSPENDED: (
        Fault(
            "suspended:frozen",
            "soon",
            patch=forget_suspension,
            inputs={"suspended_commits": {"frozen": "a" * 40}},
        ),
    ),
    AlarmKind.SECRET: (
        Fault(
            "secret:shop", start=lambda world: world.cluster.set_secret("key"), patch=outdate_secret
        ),
    ),
    AlarmKind.VERSIONS: (
        Fault(
            "versions:mill",
            patch=lambda state, _: update(state, "nodes", "node-1", version="99.0.0"),
        ),
    ),
    AlarmKind.ENCRYPTION: (Fault("encryption:mill", inputs={"separate_machines": True}),),
}
