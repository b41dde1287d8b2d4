"""The records that make up the cluster state. Times are milliseconds since the Unix epoch, taken
from the log.
"""

from __future__ import annotations

import hashlib
import zlib
from collections.abc import Iterable
from typing import TYPE_CHECKING, Literal

import msgspec

from reconciler.fsm.deploy_changes_by_service import find_service_change
from reconciler.fsm.statuses import AllocStatus as AllocStatus  # noqa: PLC0414
from reconciler.fsm.statuses import ChangeAction as ChangeAction  # noqa: PLC0414
from reconciler.fsm.statuses import DeployOutcome as DeployOutcome  # noqa: PLC0414
from reconciler.fsm.statuses import GateKind as GateKind  # noqa: PLC0414
from reconciler.fsm.statuses import NodeStatus as NodeStatus  # noqa: PLC0414
from reconciler.fsm.statuses import OriginKind as OriginKind  # noqa: PLC0414
from reconciler.fsm.statuses import RunCause as RunCause  # noqa: PLC0414
from reconciler.fsm.statuses import SourceStatus as SourceStatus  # noqa: PLC0414
from reconciler.fsm.statuses import WatchResult
from reconciler.fsm.stop_verdict import StopVerdict
from reconciler.language.spec import (
    AlarmSpec,
    LogExportSpec,
    ServiceSpec,
    TaskSpec,
    Volume,
    Workload,
)
from reconciler.versioned_structs import (
    VersionedStruct,
    added_in_format,
    ignorable_by_older_nodes,
    register_added_literal_values,
)

if TYPE_CHECKING:
    from reconciler.fsm.state import State


register_added_literal_values(OriginKind, 3, "watch")

ENDED_STATUSES: frozenset[str] = frozenset({"stopped", "failed", "lost"})
"""The final statuses of an allocation or run, in which it holds no resources."""

FINAL_OUTCOMES: frozenset[str] = frozenset(
    {"deployed", "rolled_back", "rollback_failed", "cancelled"}
)
"""Deploy outcomes that are final."""


class ImmutableRecord(VersionedStruct, frozen=True, gc=False):
    """The base class of the immutable values in states, events and commands.

    Records cannot form reference cycles, so the garbage collector does not track them. With
    tracking, decoding a state of 100,000 records takes four times as long.
    """


class Node(ImmutableRecord, frozen=True, kw_only=True):
    """A machine that runs an agent. It owns the /24 with its `number`. Addresses are host:port.

    - `log`: its Raft address, or "" if it never takes part in Raft.
    - `draining`: a drain was requested; this persists while the node is down. `status` is the
      actual state.
    - `key_sha256`: the hash of the public key it joined with ("" for a bootstrap node), so that no
      other machine can take its name.
    - `format`, `version`: the data format and mill version that it reported; the first release
      reports neither.
    - `fault`: why it cannot start containers.
    - `keys`: the public keys with which peers encrypt traffic to it, by generation.
    - `cdi_devices`: the CDI names of the devices that it last reported, such as GPUs.
    - `labels`: the names that an admin gave it, for a workload's `nodes`; sorted.
    - `reached_by`: while it is down, nodes whose pings its machine answers.
    """

    name: str
    number: int
    api: str
    agent: str
    cpu_milli: int
    memory_bytes: int
    voter: bool = True
    status: NodeStatus = "ready"
    since_ms: int = 0
    next_host: int = 2
    log: str = ""
    draining: bool = False
    key_sha256: str = ""
    format: int = ignorable_by_older_nodes(1)
    version: str = ignorable_by_older_nodes("")
    fault: str = added_in_format(2, "")
    keys: tuple[tuple[int, str], ...] = added_in_format(3, ())
    labels: tuple[str, ...] = added_in_format(6, ())
    cdi_devices: tuple[str, ...] = added_in_format(6, ())
    reached_by: tuple[str, ...] = added_in_format(12, ())
    shutdown_volumes: tuple[str, ...] | None = ignorable_by_older_nodes(None)
    """If it drains because its machine shuts down, the volumes that are small enough to move."""

    @property
    def is_schedulable(self) -> bool:
        """Whether new containers may be placed on the node. A node with a `fault` cannot start any,
        although its existing containers keep running.
        """
        return self.status == "ready" and not self.fault


class HostFolder(ImmutableRecord, frozen=True, kw_only=True, since=6):
    """A directory that an admin registered, at `path` on each of `nodes`.

    `workloads` names the services and tasks that may mount it. `mount`, if set, contains `path`
    and must be a mount point whenever a container starts.
    """

    name: str
    path: str
    nodes: tuple[str, ...]
    workloads: tuple[str, ...]
    mount: str = ""
    registration: int = ignorable_by_older_nodes(0)
    """Grows with each `mill folder set`, which makes the nodes learn the folder's mount again."""


class IdempotentRequestRecord(ImmutableRecord, frozen=True):
    """The record of a client request that was already applied, kept so that a retry has no effect.

    It holds the request's log index, its time and, if it set a secret, the new version.
    """

    index: int
    at_ms: int
    version: int = 0


class SecretVersion(ImmutableRecord, frozen=True):
    """One version of a secret, encrypted with AES-256-GCM under the cluster key, with the secret's
    name as associated data.
    """

    version: int
    nonce: bytes
    sealed: bytes
    at_ms: int


class Secret(ImmutableRecord, frozen=True):
    """A secret and its versions, in the order in which they became current; a new revision pins the
    last.

    - `registries`: the hosts to which an admin has allowed it to be sent as `registry_auth`.
    - `source`: the git source that may write it; "" if it is set manually.
    - `file`: its SOPS file or, if it is `generated`, the manifest with its block; "" if the source
      does not declare it at present.
    """

    name: str
    versions: tuple[SecretVersion, ...]
    registries: tuple[str, ...] = added_in_format(5, ())
    source: str = added_in_format(7, "")
    file: str = added_in_format(7, "")
    generated: bool = added_in_format(7, False)


class PinnedSecretVersion(ImmutableRecord, frozen=True, order=True):
    """The version of a secret that a revision runs with."""

    name: str
    version: int


class SecretChange(ImmutableRecord, frozen=True, kw_only=True, since=7):
    """A deploy's change to a declared secret: `version` becomes current in place of
    `previous_version` (0 for a new secret). They are equal if only the declaration changes.

    `value` is the new version until the secret holds it. The other fields are those of `Secret`.
    """

    name: str
    version: int
    previous_version: int = 0
    value: EncryptedText | None = None
    source: str = ""
    file: str = ""
    generated: bool = False

    @property
    def changes_value(self) -> bool:
        return self.version != self.previous_version

    @property
    def action(self) -> ChangeAction:
        """What happens to the value."""
        if not self.changes_value:
            return "unchanged"
        return "update" if self.previous_version else "create"

    @property
    def is_new_generated_value(self) -> bool:
        return self.generated and not self.previous_version


class Revision(ImmutableRecord, frozen=True, kw_only=True):
    """A deployed version of a service. `generation` changes when a restart requests new containers
    for the same spec.
    """

    number: int
    spec_hash: str
    digest: str
    secrets: tuple[PinnedSecretVersion, ...] = ()
    generation: int = 0
    deploy: str = ""
    at_ms: int = 0
    restored_spec_hash: str = ignorable_by_older_nodes("")
    """If a rollback has kept live access rules, the spec of its target, which lacks them."""
    redirects_to_https: bool = ignorable_by_older_nodes(False)
    """The spec shows each `tls = false` of its manifest, so that its other routes redirect."""


class StackRecord(ImmutableRecord, frozen=True, kw_only=True, since=8):
    """A description of a deployed manifest, by which a later one is recognized as the same stack.

    - `source`: its git source. A manual deploy has the base names `directory` and `files` instead.
    - `images`: each workload's name in the manifest, and the base name of its image.
    - `env_hashes`: a hash of the variables of each workload with a persistent volume.
    - `workloads`, `volumes`: the cluster's names of those that no later manifest has deployed.
    """

    source: str = ""
    directory: str = ""
    files: tuple[str, ...] = ()
    project: str = ""
    environment: str = ""
    images: tuple[tuple[str, str], ...] = ()
    env_hashes: tuple[tuple[str, str], ...] = ()
    hosts: tuple[str, ...] = ()
    secrets: tuple[str, ...] = ()
    workloads: tuple[str, ...] = ()
    volumes: tuple[str, ...] = ()


class MaintenanceMode(ImmutableRecord, frozen=True, since=17):
    """A user's order to answer a service's routes with a maintenance page.

    `message`: the page, or "" for the default.
    """

    by: str
    at_ms: int
    message: str = ""


class UpgradeBackup(ImmutableRecord, frozen=True, since=17):
    """The backup of a volume that preceded an upgrade. It began at `at_ms`."""

    volume: str
    snapshot: str
    at_ms: int


class UpgradeRecord(ImmutableRecord, frozen=True, kw_only=True, since=17):
    """An attempt by `deploy` to upgrade a service, and what is needed to undo it.

    - `revisions`, `tasks`: the old versions of the service, of the services of its backed-up
      volumes, and of the workloads that share an image with one of them.
    - `skipped`: the volumes that could not be backed up.
    - `is_data_suspect`: an earlier attempt may have migrated the data before these backups.
    - `has_run`: false if the deploy failed before it started the new image or a task.
    - `completed_by`, `undone_by`: the deploys that made the new image live, and that restored the
      backups.
    """

    deploy: str
    at_ms: int
    old_image: str
    old_digest: str
    new_image: str
    new_digest: str
    revisions: tuple[tuple[str, Revision], ...]
    tasks: tuple[KeptTaskVersion, ...] = ()
    backups: tuple[UpgradeBackup, ...] = ()
    skipped: tuple[str, ...] = ()
    is_data_suspect: bool = False
    has_run: bool = True
    completed_by: str = ""
    undone_by: str = ""
    is_implied: bool = ignorable_by_older_nodes(False)
    """The service has no `upgrade` block."""
    has_database: bool = ignorable_by_older_nodes(False)
    """One of the volumes belongs to another service."""


class DataRollback(ImmutableRecord, frozen=True, kw_only=True, since=17):
    """The part of a rollback that restores the `backups` from the deploy `upgrade` of a service.

    `workloads` are the services and tasks that must not run once it `has_begun`.
    """

    service: str
    upgrade: str
    backups: tuple[UpgradeBackup, ...]
    workloads: tuple[str, ...]
    has_begun: bool = False

    @property
    def volumes(self) -> tuple[str, ...]:
        return tuple(backup.volume for backup in self.backups)


STOP_REMINDER_MS = 3_600_000
"""How long a stop without a reason, or maintenance mode, lasts until its reminder."""


class UnexplainedStop(ImmutableRecord, frozen=True):
    """A user's scaling of a service to zero, without a reason."""

    by: str
    at_ms: int


class Service(ImmutableRecord, frozen=True, kw_only=True, rename={"source_spec_hash": "sourced"}):
    """A service and its retained revisions, oldest first.

    `live`: the committed revision, or 0 if there is none yet. `source_spec_hash`: the hash of the
    spec that its source last requested, even if a user has since deployed a hotfix.
    """

    name: str
    vip: str
    live: int = 0
    revisions: tuple[Revision, ...] = ()
    last_revision: int = 0
    owner: str = "manual"
    diverged: bool = False
    source_spec_hash: str = added_in_format(3, "")
    maintenance: MaintenanceMode | None = added_in_format(17, None)
    """It is part of no revision, so it lasts through deploys and rollbacks."""
    upgrades: tuple[UpgradeRecord, ...] = added_in_format(17, ())
    rejected_secrets: tuple[PinnedSecretVersion, ...] = ignorable_by_older_nodes(())
    """Versions of secrets that a user's rollback has undone: see `plan/rejected_secrets.py`."""
    unexplained_stop: UnexplainedStop | None = ignorable_by_older_nodes(None)
    """It outlasts a release that starts the service, whose rollback may stop it again."""
    stop_reason: str = ignorable_by_older_nodes("")
    """The reason for a user's scaling to zero, with that user's name. It lasts just as long."""

    def find_revision(self, number: int) -> Revision | None:
        """Return the retained revision with this number, or None."""
        for revision in reversed(self.revisions):
            # Hot path: called for every service on every change.
            if revision.number == number:
                return revision
        return None


PLANNED_EXIT_REASON = "exited normally with code 0"
"""The reason of a restart that is no failure. It is stored and compared: do not reword it."""
MISSING_CONTAINER_REASON = "its container disappeared"
"""The reason of a restart after a reboot. Stored reasons are compared with this text."""


FailureKind = Literal["crash", "exit", "probe", "refused", "other"]
"""Why a container is down: it has crashed, has exited with code 0, fails its probes, or refuses
their connections. Any `other` cause, such as a reboot, is no fault of the program.
"""
PROBE_FAILURES: tuple[FailureKind, ...] = ("probe", "refused")
PROGRAM_FAILURES: tuple[FailureKind, ...] = ("crash", *PROBE_FAILURES)


UnhealthyRouting = Literal["", "busy", "last_resort"]
"""Why a live replica gets traffic although it is not healthy. A `busy` one keeps its share. The
`last_resort` is a restarted one that gets traffic only while no replica is healthy.
"""


LingerPhase = Literal["", "serving", "draining", "drained", "finishing"]
"""What a replaced or `lost` replica still does (`plan/lingering.py`). A `drained` one has no
callers on other nodes, and waits for its agent to stop it. `finishing` is for a `stopped` one or a
standby that still has requests from before a deploy's switch.
"""


class Allocation(
    ImmutableRecord,
    frozen=True,
    kw_only=True,
    rename={"is_routed_early": "ahead", "volume_folders_while_unknown": "unknown_with"},
):
    """One replica of a service, placed on a node.

    - `live`: part of the committed set, so routes may point at it.
    - `restarts`: the number of starts after the first. `reason`: why it failed or last restarted.
    - `is_routed_early`: routed before its deploy commits, because the allocation it replaces has
      stopped.
    - `standby`: replaced, but still running without traffic during the watch period.
    - `oom_kills`, `refused_forks`: the limit hits of the current start that events have recorded.
    - `local_restarts`: further starts, which its node made without a leader.
    - `volume_folders_while_unknown`: its volume directories, while it is lost but may still serve.
    - `failed_starts`: how many starts in a row had failed before the current one.
    - `failures`: how often it has crashed or turned unhealthy while it was live.
    """

    id: str
    service: str
    revision: int
    slot: int
    node: str
    address: str
    deploy: str
    image: str
    digest: str
    port: int | None
    cpu_milli: int
    memory_bytes: int
    status: AllocStatus = "pending"
    live: bool = False
    routed: bool = False
    attempt: int = 0
    replaces: str = ""
    scheduled_ms: int = 0
    started_ms: int = 0
    healthy_ms: int = 0
    ended_ms: int = 0
    restarts: int = 0
    exit_code: int | None = None
    reason: str = ""
    is_routed_early: bool = added_in_format(3, False)
    standby: bool = added_in_format(3, False)
    oom_kills: int = added_in_format(6, 0)
    refused_forks: int = added_in_format(6, 0)
    local_restarts: int = added_in_format(9, 0)
    failed_starts: int = added_in_format(12, 0)
    volume_folders_while_unknown: tuple[str, ...] = added_in_format(12, ())
    vacated_ms: int = ignorable_by_older_nodes(0)
    """When an uncommitted deploy began to stop this allocation, or 0. Older versions leave it 0."""
    failures: int = ignorable_by_older_nodes(0)
    standby_for: str = added_in_format(16, "")
    """The deploy for whose revert this standby was started, with `standby_secrets`; or ""."""
    standby_secrets: tuple[PinnedSecretVersion, ...] = added_in_format(16, ())
    stop_verdict: StopVerdict | None = ignorable_by_older_nodes(None)
    unhealthy_routing: UnhealthyRouting = ignorable_by_older_nodes("")
    oom_killed_ms: int = ignorable_by_older_nodes(0)
    """When it last failed or restarted because an OOM kill had ended its container, or 0."""
    probe_timed_out: bool = ignorable_by_older_nodes(False)
    """Whether `reason` is a health probe that timed out."""
    stage: tuple[str, str] | None = ignorable_by_older_nodes(None)
    """The project and environment that own its log, also once another has taken its name."""
    linger_phase: LingerPhase = ignorable_by_older_nodes("")
    failure_kind: FailureKind | None = ignorable_by_older_nodes(None)
    """The kind of `reason`. Read it with `get_failure_kind`, which also covers older records."""

    @property
    def is_unknown(self) -> bool:
        """Whether the allocation is `lost` only because its node is down, and is still routed."""
        return bool(self.volume_folders_while_unknown)

    @property
    def is_lingering(self) -> bool:
        """Whether the allocation has ended and has no reservation, but mill lets it run."""
        return self.status in ENDED_STATUSES and bool(self.linger_phase)

    @property
    def is_gone(self) -> bool:
        """Whether the allocation has ended, and the network need not serve its container."""
        return self.status in ENDED_STATUSES and not (self.is_unknown or self.linger_phase)

    @property
    def is_busy(self) -> bool:
        """Whether the replica is unhealthy, but responds late or is needed for the load."""
        return self.unhealthy_routing == "busy" and self.status == "running" and self.live

    @property
    def is_restarting_after_planned_exit(self) -> bool:
        """Whether the allocation is restarting after a planned exit, and is not healthy yet."""
        return self.reason == PLANNED_EXIT_REASON and self.status in ("starting", "running")


class ReplicaSlot(ImmutableRecord, frozen=True):
    """The planned placement of one service replica in a deploy. `keep` is the id of an existing
    allocation that stays as that replica.
    """

    node: str
    keep: str = ""


class FieldChange(ImmutableRecord, frozen=True):
    """A spec field that a deploy changes, with its old and new values formatted for display.
    Secrets appear by name only.
    """

    field: str
    old: str
    new: str


class RejectedContainers(ImmutableRecord, frozen=True):
    """A version of a service's containers that `mill rollback --keep-routes` has rolled back.

    `secrets` is set only if that rollback changed nothing but secrets.
    """

    digest: str
    settings_hash: str
    secrets: tuple[PinnedSecretVersion, ...] = ()


class ServiceChange(
    ImmutableRecord,
    frozen=True,
    kw_only=True,
    rename={"rollback_revision": "way_back", "source_spec_hash": "sourced"},
):
    """A deploy's change to one service. A revision number of 0 means none.

    - `rollback_revision`: a revision to retain as the rollback target although newer ones would
      displace it, because those all ran the same version.
    - `batch`: how many old allocations each StopOldReplicas stops before the commit; 0 for none, as
    in a surge. - `watch_ms`: how long the old allocations stay on standby, without traffic, after
    the commit.
    """

    service: str
    action: ChangeAction
    spec_hash: str = ""
    digest: str = ""
    from_revision: int = 0
    to_revision: int = 0
    generation: int = 0
    secrets: tuple[PinnedSecretVersion, ...] = ()
    strategy: str = ""
    slots: tuple[ReplicaSlot, ...] = ()
    owner: str = "manual"
    diverged: bool = False
    rollback_revision: int = added_in_format(2, 0)
    source_spec_hash: str = added_in_format(3, "")
    batch: int = added_in_format(3, 0)
    watch_ms: int = added_in_format(3, 0)
    kept_revisions: tuple[int, ...] = added_in_format(8, ())
    """Good revisions to retain in addition to the newest ones."""
    keeps_hotfix_if_digest: str = added_in_format(10, "")
    """If the build produces this image, the commit has changed nothing, and the hotfix stays."""
    built_spec_hash: str = added_in_format(10, "")
    """For a built image, the hash of the spec without the inputs of the build."""
    watch_without_standby: bool = added_in_format(12, False)
    """Stop the old allocations at the commit, because a worker on standby would go on working."""
    stops_first: bool = added_in_format(19, False)
    """Stop each replica before its replacement starts, in a rolling update or in its revert."""
    rejected_containers: tuple[RejectedContainers, ...] | None = ignorable_by_older_nodes(None)
    """All of the service's rejected containers after this change, or None if unchanged."""
    tolerated_image_volumes: tuple[str, ...] | None = ignorable_by_older_nodes(None)
    """If set, refuse the pulled image if it has any other `VOLUME` that no mount covers."""
    restored_spec_hash: str = ignorable_by_older_nodes("")
    """See `Revision`."""
    redirects_to_https: bool = ignorable_by_older_nodes(False)
    """Set for a spec from a manifest: see `will_redirect_to_https`."""
    default_watch_ms: int = ignorable_by_older_nodes(0)
    """The period of a watch that only repeated failures fail, as a worker's; or 0. The leader
    extends its minimal `watch_ms` to that."""
    was_failing: bool = ignorable_by_older_nodes(False)
    """The old version was crashing or unhealthy too, so the default watch counts only requests."""
    fallback_revisions: tuple[int, ...] = ignorable_by_older_nodes(())
    """The revisions to which the replaced one would go back, if it has not passed its watch."""
    rejected_secrets: tuple[PinnedSecretVersion, ...] = ignorable_by_older_nodes(())
    """See `Service`. If it is empty, the service keeps its list."""

    @property
    def is_outside_git(self) -> bool:
        """Whether this version differs from the one in its git source. A rebuild that only keeps a
        manual replica count is also `diverged`, but has a `source_spec_hash`.
        """
        return self.diverged and not self.source_spec_hash

    @property
    def has_kept_slot(self) -> bool:
        """Whether a container that already runs fills any slot."""
        return any(slot.keep for slot in self.slots)

    @property
    def keeps_standby(self) -> bool:
        return bool(self.watch_ms) and not self.watch_without_standby

    @property
    def watch_period_ms(self) -> int:
        return self.default_watch_ms or self.watch_ms

    @property
    def has_explicit_watch(self) -> bool:
        """Whether it is watched because a service of its deploy sets `watch`."""
        return bool(self.watch_ms) and not self.default_watch_ms


TaskRunPhase = Literal["", "before", "after"]
"""Whether a deploy that changes a task runs it before or after the commit; "" if it does not run
it.
"""


class TaskChange(ImmutableRecord, frozen=True, kw_only=True):
    """A deploy's change to one task. `node`: the node with capacity for the task's run, if the
    deploy runs it.
    """

    task: str
    action: ChangeAction
    spec_hash: str = ""
    digest: str = ""
    from_revision: int = 0
    to_revision: int = 0
    secrets: tuple[PinnedSecretVersion, ...] = ()
    run: TaskRunPhase = ""
    node: str = ""
    owner: str = "manual"
    diverged: bool = False
    keeps_hotfix_if_digest: str = added_in_format(10, "")
    built_spec_hash: str = added_in_format(10, "")
    """For a built image, the hash of the spec without the inputs of the build."""

    @property
    def is_outside_git(self) -> bool:
        return self.diverged


class SchedulePause(ImmutableRecord, frozen=True, since=10):
    """A user's pause of a task's schedule."""

    by: str
    at_ms: int
    reason: str = ""
    is_unexplained: bool = ignorable_by_older_nodes(False)
    """The user gave no reason, not even for the audit log. False for a pause before format 22."""


class Task(ImmutableRecord, frozen=True, kw_only=True, rename={"source_spec_hash": "sourced"}):
    """A deployed task and the progress of its schedule.

    - `source_spec_hash`: the hash of the spec that its source last requested.
    - `last_due_ms`: the latest due time that was started or missed.
    - `next_due_ms`: 0 if it has not been computed yet, or there is none.
    - `missed`: how many due times were not started. `missed_ms` and `missed_reason` describe the
      last.
    """

    name: str
    revision: int
    spec_hash: str
    digest: str
    secrets: tuple[PinnedSecretVersion, ...] = ()
    owner: str = "manual"
    diverged: bool = False
    source_spec_hash: str = ""
    deploy: str = ""
    at_ms: int = 0
    last_due_ms: int = 0
    next_due_ms: int = 0
    missed: int = 0
    missed_ms: int = 0
    missed_reason: str = ""
    pause: SchedulePause | None = added_in_format(10, None)
    """It lasts through deploys and rollbacks, until a user resumes the schedule."""
    succeeded_ms: int = added_in_format(12, 0)
    """When a `before` task last succeeded; 0 if that is unknown. It outlives the run's record."""


class TaskRun(ImmutableRecord, frozen=True, kw_only=True):
    """A container that runs to completion: a task's run, or a one-off command in a service's image.

    A run starts only once, even if the leader changes.

    - `name`: its task or service. `spec_hash`: a task spec, retained until the run ends.
    - `status`: pending, running, and then stopped (it succeeded or was stopped), failed or lost.
    - `logs`: the last output lines, kept only for the newest failed run.
    - `node_fault`: its node could not start it, so another node may.
    - `terminal`: a user is attached, and the run ends when they disconnect.
    - `piped`: a client is attached to its input and output.
    - `last_known_status`: its status when its node went down, while its result is unknown.
    - `was_unknown`: its node has returned, and no deploy has used the result yet.
    """

    id: str
    name: str
    spec_hash: str
    image: str
    digest: str
    node: str
    address: str
    cpu_milli: int
    memory_bytes: int
    secrets: tuple[PinnedSecretVersion, ...] = ()
    cause: RunCause = "manual"
    deploy: str = ""
    due_ms: int = 0
    token: str = ""
    command: str = ""
    status: AllocStatus = "pending"
    scheduled_ms: int = 0
    started_ms: int = 0
    ended_ms: int = 0
    exit_code: int | None = None
    reason: str = ""
    logs: tuple[str, ...] = ()
    node_fault: bool = False
    terminal: bool = added_in_format(3, False)
    piped: bool = added_in_format(5, False)
    last_known_status: AllocStatus | None = added_in_format(12, None)
    was_unknown: bool = added_in_format(12, False)
    stage: tuple[str, str] | None = ignorable_by_older_nodes(None)
    """See `Allocation`."""

    @property
    def is_gone(self) -> bool:
        """Whether the run has ended, and the network need not serve its container."""
        return self.status in ENDED_STATUSES and not self.is_unknown

    @property
    def is_unknown(self) -> bool:
        """Whether the run is `lost` only because its node is down, and so may still be running."""
        return self.last_known_status is not None

    @property
    def service(self) -> str:
        """The name of the run's task or service, for symmetry with `Allocation.service`."""
        return self.name

    @property
    def port(self) -> int | None:
        """Always None: a run accepts no connections."""
        return None

    @property
    def restarts(self) -> int:
        """Always 0: a run is never restarted."""
        return 0

    @property
    def has_ended(self) -> bool:
        """Whether the run has reached a final status."""
        return self.status in ENDED_STATUSES

    @property
    def has_succeeded(self) -> bool:
        """Whether the run completed with exit code 0."""
        return self.status == "stopped" and self.exit_code == 0


class DeployTrigger(ImmutableRecord, frozen=True, kw_only=True):
    """The origin of a deploy: a user's token or a source's commit."""

    kind: OriginKind = "manual"
    source: str = ""
    commit: str = ""
    author: str = ""
    subject: str = ""
    token: str = ""
    no_cache: bool = added_in_format(6, False)
    """Build every image of the deploy again, without cached steps."""
    approved_by: str = added_in_format(7, "")
    """The user who approved the commit, if its source requires approval."""
    gates_bypassed_by: str = added_in_format(7, "")
    """The admin who deployed the commit regardless of its source's release gates."""
    requested_by: str = ignorable_by_older_nodes("")
    """The user who asked for the deploy of a commit, as with a discard, a retry or a rebuild."""
    is_unexplained_stop: bool = ignorable_by_older_nodes(False)
    """It scales a service to zero, and the user gave no reason."""


class DeployFailure(
    ImmutableRecord, frozen=True, kw_only=True, rename={"has_external_cause": "outside"}
):
    """The cause of a failed deploy. `logs` are the allocation's last 20 lines.

    `has_external_cause`: a node or registry was at fault, not the deployed version, so the deploy
    may be retried.
    """

    reason: str
    service: str = ""
    alloc: str = ""
    node: str = ""
    logs: tuple[str, ...] = ()
    cancelled: bool = False
    has_external_cause: bool = False
    has_cluster_fault: bool = added_in_format(12, False)
    """A container failed while a link, node or daemon that it needed was failing."""
    is_held_by_hotfix: bool = ignorable_by_older_nodes(False)
    """The commit was cancelled after its builds, because it would have undone a hotfix."""
    has_retry: bool = ignorable_by_older_nodes(False)
    """A build or pull failed before anything ran, so the source may retry the commit once."""
    is_repeat: bool = ignorable_by_older_nodes(False)
    """The automatic retry also failed to build or pull, so no second notification is sent."""
    awaited: tuple[str, ...] = ignorable_by_older_nodes(())
    """The tasks or services that the deploy was waiting for when a user cancelled it."""
    cancelled_by: str = ignorable_by_older_nodes("")
    is_probe_failure: bool = ignorable_by_older_nodes(False)
    """A watched version runs but fails its health check, so it may recover by itself."""
    is_route_failure: bool = ignorable_by_older_nodes(False)
    """The new version was healthy, but failed the request for its route."""
    unsafe: tuple[str, ...] = ignorable_by_older_nodes(())
    """The services whose pulled images were refused, because they need `--allow-unsafe`."""


class ManualAction(ImmutableRecord, frozen=True, since=5):
    """A manual action (`what`) on a service or other object, performed `times` times that day. `by`
    is "" if the user is unknown.
    """

    at: str
    name: str
    what: str
    by: str = ""
    times: int = 1


class AlarmReceiver(ImmutableRecord, frozen=True, since=5):
    """A receiver of alarm notifications. `owner` is the source that defines it, or `manual`."""

    spec: AlarmSpec
    owner: str = "manual"


class AlarmChange(ImmutableRecord, frozen=True, kw_only=True, since=5):
    """A deploy's change to one alarm receiver. If `spec` is None, the receiver is removed."""

    alarm: str
    action: ChangeAction
    spec: AlarmSpec | None = None
    owner: str = "manual"


class LogExport(ImmutableRecord, frozen=True, since=9):
    """A deployed `log_export` block. `owner` is the source that defines it, or `manual`."""

    spec: LogExportSpec
    owner: str = "manual"


class LogExportChange(ImmutableRecord, frozen=True, kw_only=True, since=9):
    """A deploy's change to one log export. If `spec` is None, the export is removed."""

    name: str
    action: ChangeAction
    spec: LogExportSpec | None = None
    owner: str = "manual"


class SentNotification(
    ImmutableRecord, frozen=True, kw_only=True, since=5, rename={"resolved_ms": "over_ms"}
):
    """A notification that was sent for an alarm.

    `to`: the receiver and channel, such as `team slack`. `alarm`: the id of the cause. `times`: how
    often the alarm has fired. `resolved_ms`: when its resolution was sent. `affected`: the
    services, tasks and hosts that it named, or None if its sender did not record them.
    """

    to: str
    alarm: str
    severity: str
    what: str
    since_ms: int = 0
    at_ms: int = 0
    times: int = 1
    resolved_ms: int = 0
    affected: tuple[str, ...] | None = ignorable_by_older_nodes(None)
    is_unreachable: bool = ignorable_by_older_nodes(False)
    """The message reported an unreachable repository, and covers no other failure of the source."""

    @property
    def key(self) -> str:
        """The key that identifies this notification among the sent notifications in the cluster
        state (`State.sent_notifications`).
        """
        return f"{self.to} {self.alarm}"


class SourceDeployHold(ImmutableRecord, frozen=True, kw_only=True, since=6):
    """A pause of a git source's deploys, which keeps it from undoing a rollback of `services`,
    which may include tasks.

    `commit` is the target of the rollback, or "" if single services were rolled back. `replaced` is
    the commit that was applied until then.
    """

    source: str
    by: str = ""
    reason: str = ""
    at_ms: int = 0
    commit: str = ""
    replaced: str = ""
    services: tuple[str, ...] = ()
    release: str = added_in_format(8, "")
    """The id of the target release, because a commit may have run with several settings."""
    deploy: str = added_in_format(16, "")
    """The deploy whose cancel has placed the hold. `replaced` is then that deploy's commit."""
    cancelled: tuple[str, ...] = added_in_format(16, ())
    """Those of `services` that a cancel holds. Unlike a rollback, it also holds migrations."""

    @property
    def cause(self) -> str:
        return "cancel" if self.deploy else "rollback"


class SourceResume(ImmutableRecord, frozen=True, kw_only=True, since=12):
    """A user's end of a hold, which released `commit`, the head of the branch; "" if unreadable.

    `running` was the applied commit. `is_retry` is set until a deploy of `commit` starts.
    """

    commit: str = ""
    running: str = ""
    at_ms: int = 0
    is_retry: bool = False


class ReleaseInputs(ImmutableRecord, frozen=True, since=8):
    """The inputs of a commit's deploy that its changes do not show.

    `secret_entries` pairs each secret from a file with the hash of its encrypted entry, so that a
    plan can tell without a key which entries are as they were.
    """

    variables: tuple[tuple[str, str], ...] = ()
    secret_entries: tuple[tuple[str, str], ...] = ()
    declared_variables: tuple[str, ...] | None = added_in_format(12, None)
    """The names that the commit's manifests declare, or None if they were not recorded."""
    discarded: tuple[str, ...] = ignorable_by_older_nodes(())
    """The services and tasks whose hotfix a user has asked this deploy to discard."""
    commit_count: int = ignorable_by_older_nodes(0)
    """How many commits the release adds to the previous one; 0 if they were not counted."""


class HotfixFile(ImmutableRecord, frozen=True):
    """A file of a hotfix's build that differs from the live commit's, with its git mode and id.

    `path` is relative to the build context. `blob` is "" if the hotfix removes the file.
    """

    path: str
    mode: int
    blob: str
    is_untracked: bool = False


class HotfixRecord(ImmutableRecord, frozen=True, kw_only=True):
    """How a hotfix makes some services and tasks of a source differ from its live `commit`.

    - `head`: the head of the source's branch when the hotfix started.
    - `directory`: the path of the build context in the repository.
    - `unknown_reason`: why `attributes` and `files` are incomplete, or "".
    - `hold`: only a commit that has these changes may replace the hotfix.
    - `untracked_directories`: the directories that messages name in place of their `files`.
    - `subject`: the subject of the newest commit that the checkout adds, or "".
    """

    source: str
    commit: str
    head: str
    workloads: tuple[str, ...]
    attributes: tuple[FieldChange, ...] = ()
    directory: str = ""
    files: tuple[HotfixFile, ...] = ()
    unknown_reason: str = ""
    hold: bool = added_in_format(14, False)
    untracked_directories: tuple[str, ...] = ignorable_by_older_nodes(())
    subject: str = ignorable_by_older_nodes("")


class HotfixResolution(ImmutableRecord, frozen=True, since=15):
    """A user's declaration that a source's `commit` fixes the same bug as a hotfix."""

    source: str
    commit: str
    at_ms: int
    by: str = ignorable_by_older_nodes("")


class HotfixComparison(ImmutableRecord, frozen=True, kw_only=True):
    """How a commit differs from a hotfix. Used only for advice, never for decisions.

    `hotfix` is a deploy id. `differences` names attributes and files. `can_resolve`: the commit is
    the head of the branch, and changes one of them differently than the hotfix does.
    """

    hotfix: str
    commit: str
    differences: str = ""
    has_fix: bool = False
    can_resolve: bool = False


class MissingHotfix(ImmutableRecord, frozen=True, kw_only=True):
    """The changes of the deploy `hotfix` to a workload, which a commit lacks.

    The commit has them after all if its build produces `unless_digest`. Otherwise, with `is_held`,
    its deploy is cancelled after the builds.
    """

    workload: str
    hotfix: str
    unless_digest: str = ""
    is_held: bool = False
    comparison: HotfixComparison | None = ignorable_by_older_nodes(None)


class WatchedWorker(ImmutableRecord, frozen=True):
    """A worker in an explicit watch, as versions before 0.23.0 recorded it.

    `recovered_ms`: when its old version last recovered from repeated failures, or 0.
    `lacks_pass`: its failures count even if its old version was failing: that version did not pass
    its watch, or the deploy is a rollback or a hotfix.
    """

    service: str
    recovered_ms: int = 0
    lacks_pass: bool = ignorable_by_older_nodes(False)


class ReplicaExcuse(ImmutableRecord, frozen=True):
    """A cluster fault because of which a watch ignores the failures of a worker's replica.

    `ended_ms` is 0 while the fault lasts. `failures` is the replica's count at that time.
    """

    ended_ms: int = 0
    failures: int = 0


class WorkerExcuses(ImmutableRecord, frozen=True):
    """The latest excuse of each allocation in a watch.

    `down`: the services that went down with their node, and are not healthy again yet.
    """

    by_alloc: tuple[tuple[str, ReplicaExcuse], ...]
    down: tuple[str, ...] = ()


class HandedOverFailure(ImmutableRecord, frozen=True):
    """Records that a service had failed, but was not yet rolled back, when its watch ended."""

    service: str
    reason: str
    at_ms: int


class WatchHandover(ImmutableRecord, frozen=True, kw_only=True, rename={"heir": "joins"}):
    """The end of a watch by a later deploy, its `heir`.

    `until_ms` is when the watch would have ended, and 0 once it can no longer reopen. `passed` are
    the services that have since passed the watch of an heir.
    """

    until_ms: int
    heir: str = ""
    failures: tuple[HandedOverFailure, ...] = ()
    passed: tuple[str, ...] = ()
    ended_ms: int = 0
    only_reports: bool | None = ignorable_by_older_nodes(None)
    """Whether an earlier heir has already ended its rollback. None if 0.22.0 ended the watch."""


class ReplacedVersions(ImmutableRecord, frozen=True):
    """What ran before a deploy whose watch ended without a pass. No `apply` reads this.

    Each service has only the revision that was live. The tasks' specs may be pruned from the state.
    """

    services: tuple[Service, ...]
    tasks: tuple[Task, ...]
    task_specs: tuple[TaskSpec, ...]


class ResumedWatch(ImmutableRecord, frozen=True, since=22):
    """The extent of a reopened watch's revert.

    `earlier` has the ids of the other deploys that its revert undoes, oldest first. `changes` has
    the newest of their changes, or of its own, for each service that the revert restores. If it is
    empty, the watch only reports a failure.
    """

    earlier: tuple[str, ...]
    changes: tuple[ServiceChange, ...]


class PendingRevert(ImmutableRecord, frozen=True, since=16):
    """The failure of a watched deploy whose revert waits for the old version to start."""

    failure: DeployFailure
    since_ms: int


WarningKind = Literal["routine", "rescue", "forward_auth", "production_host"]


class StoredWarningLabel(ImmutableRecord, frozen=True):
    """A `WarningLabel` with a checksum in place of its text, which may be long."""

    text_crc: int
    kind: WarningKind
    subject: str


class WarningLabel(msgspec.Struct, frozen=True):
    """The kind of a deploy's warning, so that no decision depends on its wording.

    - `routine`: every hotfix or rollback has it.
    - `rescue`: a removed container of the service `subject` wrote outside its volumes.
    - `forward_auth`: the probe of the route `subject` failed. "" stands for all unlisted routes.
    - `production_host`: the value `subject` may lead to production.
    """

    text: str
    kind: WarningKind
    subject: str = ""

    def to_stored(self) -> StoredWarningLabel:
        return StoredWarningLabel(zlib.crc32(self.text.encode()), self.kind, self.subject)


class Deploy(ImmutableRecord, frozen=True, kw_only=True, rename={"handover": "carried_watch"}):
    """One attempt to move the cluster from one set of revisions to another.

    - `vacated`: the (service, slot) pairs whose old allocations were stopped before the commit.
    - `watch_until_ms`: the end of the watch period after the commit.
    - `before`, `before_tasks`: the previous service and task records, kept during the watch period.
    - `reverted_by`: the deploy that reverted this one. `reverts` is the link in the other
      direction.
    - `watched_requests`: how many requests `watch_errors` had seen when the watch ended.
    """

    id: str
    changes: tuple[ServiceChange, ...]
    origin: DeployTrigger
    started_ms: int
    deadline_ms: int
    outcome: DeployOutcome = "running"
    key: str = ""
    warnings: tuple[str, ...] = ()
    warned: int = 0
    committed: bool = False
    routed: bool = False
    pulls_begun: bool = False
    pulls_done: bool = False
    pulled: tuple[tuple[str, str], ...] = ()
    healthy: tuple[str, ...] = ()
    ended_ms: int = 0
    failure: DeployFailure | None = None
    tasks: tuple[TaskChange, ...] = added_in_format(3, ())
    vacated: tuple[tuple[str, int], ...] = added_in_format(3, ())
    watch_until_ms: int = added_in_format(3, 0)
    before: tuple[Service, ...] = added_in_format(3, ())
    before_tasks: tuple[Task, ...] = added_in_format(3, ())
    reverted_by: str = added_in_format(3, "")
    reverts: str = added_in_format(3, "")
    alarms: tuple[AlarmChange, ...] = added_in_format(5, ())
    hold: SourceDeployHold | None = added_in_format(6, None)
    removed: tuple[Service, ...] = added_in_format(6, ())
    """The services that this commit removes, so that a rollback can restore them."""
    watched_requests: int | None = added_in_format(6, None)
    secrets: tuple[SecretChange, ...] = added_in_format(7, ())
    secret_versions: tuple[PinnedSecretVersion, ...] = added_in_format(7, ())
    """The version of each secret that the commit reads from a file, for a rollback to it."""
    inputs: ReleaseInputs | None = added_in_format(8, None)
    stack: StackRecord | None = added_in_format(8, None)
    """The record to store once the deploy has succeeded."""
    log_exports: tuple[LogExportChange, ...] = added_in_format(9, ())
    checks_builds: bool = added_in_format(10, False)
    """Cancel the deploy if its builds produce a version that was rolled back."""
    watch_ended_early: bool = added_in_format(10, False)
    watch_interruption: str = added_in_format(12, "")
    """Why the watch ended early; "" if it did not, or an older format could not record it."""
    waiting_since_ms: int = ignorable_by_older_nodes(0)
    """Since when it waits for a dump, a backup or a restore, or 0."""
    excess_errors: str = ignorable_by_older_nodes("")
    """A description of the errors above `watch_errors` because of which the watch cannot pass."""
    watch_passed_ms: int = ignorable_by_older_nodes(0)
    """When the watch passed; 0 if it did not, or an older format could not record it."""
    migrations_run: tuple[str, ...] = ignorable_by_older_nodes(())
    """The tasks that it ran before it failed. Older versions recorded only a warning for each."""
    killed_services: tuple[str, ...] = ignorable_by_older_nodes(())
    """The services whose previous version ran out of memory during the deploy."""
    workers_run: tuple[str, ...] = ignorable_by_older_nodes(())
    """The workers that the deploy started before it failed, which may have taken jobs."""
    hotfixes: tuple[HotfixRecord, ...] = ignorable_by_older_nodes(())
    missing_hotfixes: tuple[MissingHotfix, ...] = ignorable_by_older_nodes(())
    resolutions: tuple[HotfixResolution, ...] = added_in_format(15, ())
    watched_workers: tuple[WatchedWorker, ...] = ignorable_by_older_nodes(())
    stage: tuple[str, str] | None = ignorable_by_older_nodes(None)
    """See `Allocation`. It is None if the deploy's workloads are in several."""
    skips_bake: bool = ignorable_by_older_nodes(False)
    """It is a rollback to a version since which no migration has run."""
    unhealthy_at_start: tuple[str, ...] = ignorable_by_older_nodes(())
    """The updated services whose old version was failing its probes when the deploy began."""
    worker_excuses: WorkerExcuses | None = ignorable_by_older_nodes(None)
    handover: WatchHandover | None = ignorable_by_older_nodes(None)
    pending_revert: PendingRevert | None = added_in_format(16, None)
    """The revert that waits for the old version. It stays set if that version does not start."""
    kept_specs: tuple[ServiceSpec, ...] = ignorable_by_older_nodes(())
    """The new specs of the services that may roll forward to them. No `apply` reads these."""
    upgrade_backups: tuple[UpgradeBackup, ...] = added_in_format(17, ())
    has_recorded_upgrades: bool = added_in_format(17, False)
    data_rollback: DataRollback | None = added_in_format(17, None)
    warning_labels: tuple[StoredWarningLabel, ...] = ignorable_by_older_nodes(())
    """Read these through `plan/warning_labels.py`, which also covers older records."""
    failed_route_checks: tuple[str, ...] = ignorable_by_older_nodes(())
    """The services of which neither version passed the request for a route before the switch."""
    passed_before_stop: tuple[str, ...] = ignorable_by_older_nodes(())
    """The services whose old version passed that request, and then stopped first."""
    restored_route_failure: str = ignorable_by_older_nodes("")
    """How the old version failed that request, after the rollback had started it again."""
    replaced_versions: ReplacedVersions | None = ignorable_by_older_nodes(None)
    resumed_watch: ResumedWatch | None = added_in_format(22, None)
    inherited: dict[str, str] = ignorable_by_older_nodes({})
    """The services that its watch judges for earlier deploys, each with the id of its deploy."""
    passed_generations: dict[str, int] = ignorable_by_older_nodes({})
    """The services that have lasted their own `watch` before the others, with their generation."""

    @property
    def is_reverted(self) -> bool:
        """Whether a revert has switched traffic away from this deploy.

        Readers ask this and `is_revert`, and use the two ids only to follow the link.
        """
        return bool(self.reverted_by)

    @property
    def is_revert(self) -> bool:
        """Whether this is the revert of another deploy, and has switched traffic."""
        return bool(self.reverts) and self.committed

    @property
    def revertible_changes(self) -> tuple[ServiceChange, ...]:
        """The changes that its watch covers, unless a later deploy has taken them out."""
        return self.resumed_watch.changes if self.resumed_watch else self.changes

    @property
    def has_default_watch(self) -> bool:
        return bool(self.watch_period_ms) and not any(c.has_explicit_watch for c in self.changes)

    @property
    def awaits_heir(self) -> bool:
        """Whether a later deploy has ended its watch, which may still reopen."""
        return self.handover is not None and self.handover.until_ms > 0

    @property
    def watch_period_ms(self) -> int:
        return max((change.watch_period_ms for change in self.changes), default=0)

    @property
    def watch_result(self) -> WatchResult | None:
        """The result of the watch after the switch, or None if the deploy has had none.

        A default watch that has ended early without a failure counts as none.
        """
        if self.is_reverted:
            return "failed"
        if self.watch_ended_early:
            failures = self.handover.failures if self.handover else self.watch_interruption
            is_shown = failures or self.excess_errors or not self.has_default_watch
            return "interrupted" if is_shown else None
        if self.watch_until_ms:
            return "running"
        return "passed" if self.committed and self.watch_period_ms else None

    @property
    def is_finished(self) -> bool:
        """True if the deploy has ended, that is, its final success or failure event has been
        recorded.
        """
        return self.outcome in FINAL_OUTCOMES

    def find_service_change(self, service: str) -> ServiceChange | None:
        """Return this deploy's change to `service`, or None."""
        return find_service_change(self.changes, service)

    def find_task_change(self, task: str) -> TaskChange | None:
        """Return this deploy's change to `task`, or None."""
        return next((c for c in self.tasks if c.task == task), None)


TokenPermission = Literal["exec", "secrets"]
"""The permission to run commands in containers (`exec`) or to read secret values (`secrets`)."""

ROOT_TOKEN_ID = "node-root"  # noqa: S105  a name, not a password
"""The ID of the admin token that root derives on a node. It is not stored in the state."""


class Grant(ImmutableRecord, frozen=True, kw_only=True, since=21):
    """The right to change the workloads of `projects` in `environments`; () stands for all.

    `rule`: the access rule that it comes from, or "" for a token that was created manually.
    `approves`: it may also sync and approve the sources whose workloads it all covers.
    """

    rule: str = ""
    projects: tuple[str, ...] = ()
    environments: tuple[str, ...] = ()
    no_exec: bool = False
    approves: bool = False

    @property
    def covers_everything(self) -> bool:
        return not self.projects and not self.environments


class Token(ImmutableRecord, frozen=True, kw_only=True):
    """An API token, or a join token for nodes (role `join`). Only its SHA-256 hash is stored.

    - `services`: the services that a `deploy` token may change; () for all.
    - `uses`, `joined`: how many nodes a join token admits, and the SHA-256 hashes of the public
      keys that used it.
    - `expires_ms`: 0 if it never expires.
    - `name`: its owner, as given by its creator.
    - `used_ms`: its last use, accurate to about an hour; 0 if it was never used.
    - `without`: permissions of its role that this token lacks.
    - `issuer`: the OpenID provider through which its owner signed in; "" if it was created
      manually.
    """

    id: str
    sha256: str
    role: Literal["admin", "deploy", "read", "join"] = "admin"
    at_ms: int = 0
    services: tuple[str, ...] = ()
    uses: int = 0
    joined: tuple[str, ...] = ()
    expires_ms: int = 0
    name: str = added_in_format(2, "")
    used_ms: int = added_in_format(3, 0)
    without: tuple[TokenPermission, ...] = added_in_format(5, ())
    issuer: str = added_in_format(5, "")
    sets_secrets: bool = added_in_format(7, False)
    """The token may set secrets although it is not an admin's."""
    project: str = added_in_format(8, "")
    """The only project that a `deploy` token may change; "" for all."""
    has_unverified_name: bool = added_in_format(8, False)
    """Its owner may have chosen the name at `issuer`, so it does not identify an approver."""
    creator_id: str = ignorable_by_older_nodes("")
    """The id of the token that created this one; "" if that was not recorded."""
    creator_name: str = ignorable_by_older_nodes("")
    grants: tuple[Grant, ...] = added_in_format(21, ())
    """If there are any, one of them must cover each whole action of this `deploy` token."""
    has_read_role: bool = ignorable_by_older_nodes(False)
    """Its owner signed in with the role `read` too, so its grants do not limit reading."""


class EndedSession(ImmutableRecord, frozen=True):
    """A browser's session that has logged out. `token` is its token's id. Its cookie expires at
    `expires_ms`.

    Without an `id`, it is the token's cut-off: all of its sessions that expire by then have ended.
    """

    token: str
    id: str
    expires_ms: int


UiRole = Literal["admin", "deploy", "read"]
UI_ROLES: tuple[UiRole, ...] = ("admin", "deploy", "read")
"""The roles that a web UI user can have, most privileged first."""


class SignInProvider(ImmutableRecord, frozen=True, kw_only=True, since=5):
    """An OpenID provider whose users may sign in to the web UI.

    `secret`: the name of the secret that authenticates mill as `client`, or "". `roles`: pairs of a
    role and the value of `claim` that grants it (`*` for any). `scopes`: the scopes to request in
    addition to `openid`, `profile` and `email`.
    """

    issuer: str
    client: str
    secret: str = ""
    claim: str = "groups"
    roles: tuple[tuple[UiRole, str], ...] = ()
    scopes: tuple[str, ...] = ()


class AccessRule(ImmutableRecord, frozen=True, kw_only=True, since=21):
    """A grant for the users whose claim has one of the values `groups` (`*` for any)."""

    groups: tuple[str, ...]
    grant: Grant


class UiSettings(ImmutableRecord, frozen=True, kw_only=True, since=5):
    """Settings for access to the web UI other than by node address and token. `host`: the host that
    the ingress routes to the UI, or "" for none.
    """

    host: str = ""
    sign_in: SignInProvider | None = None
    access: tuple[AccessRule, ...] = added_in_format(21, ())
    """Sorted by name. They are outside `sign_in`, which an older client replaces as a whole."""


class EncryptedClusterCa(ImmutableRecord, frozen=True):
    """The cluster's CA certificate, and its private key encrypted with the cluster key."""

    cert_pem: bytes
    nonce: bytes
    sealed: bytes


# Sources: tracked git repositories, and the previews of their branches.


ForgeKind = Literal["", "github", "gitlab", "gitea"]
register_added_literal_values(SourceStatus, 7, "gated")


class ReleaseGates(ImmutableRecord, frozen=True, kw_only=True, since=7):
    """The conditions that a commit must meet before a source deploys it.

    - `checks`: the names of the checks that must have passed at the forge.
    - `after`: the source that must have run the commit successfully.
    - `window`: a cron expression for the minutes in which a deploy may start, in `timezone` ("" for
      UTC). The minutes of `more_windows` are open too.
    - `approval`: a user must approve the commit; if `approvers` is not empty, one of those.
    - `after_requests`: how many requests the source `after` must have served with the commit.
    - `protected`: only admins may change the source's services without a commit.
    """

    checks: tuple[str, ...] = ()
    after: str = ""
    window: str = ""
    timezone: str = ""
    approval: bool = False
    more_windows: tuple[str, ...] = added_in_format(8, ())
    approvers: tuple[str, ...] = added_in_format(8, ())
    after_requests: int = added_in_format(8, 0)
    protected: bool = added_in_format(8, False)

    @property
    def windows(self) -> str:
        """All cron expressions of the deploy window, separated by semicolons."""
        return "; ".join((self.window, *self.more_windows))


class CommitApproval(ImmutableRecord, frozen=True, since=7):
    """A user's permission to deploy one commit. `token` is the id of that user's token."""

    commit: str
    by: str
    at_ms: int
    token: str = added_in_format(10, "")
    outlasts_later_commits: bool = ignorable_by_older_nodes(False)
    """The commit stays next if later commits pass the earlier stage. No `apply` reads this."""
    branch_head: str = ignorable_by_older_nodes("")
    """The head of the source's branch at the time of the approval. No `apply` reads this."""


class GateState(ImmutableRecord, frozen=True, since=7):
    """The state of one release gate for a commit, and a phrase that explains it."""

    gate: GateKind
    is_open: bool
    detail: str


class GateVerdict(ImmutableRecord, frozen=True, kw_only=True, since=7):
    """The leader's evaluation of all gates for the commit that a source would deploy next.

    - `branch_head`: differs from `commit` if `after` or `checks` has selected an earlier commit.
    - `valid_until_ms`: if all gates are open, the time by which the deploy must start.
    - `forge_error_since_ms`: since when the checks cannot be read; 0 if they can.
    """

    commit: str
    subject: str = ""
    author: str = ""
    branch_head: str = ""
    states: tuple[GateState, ...] = ()
    valid_until_ms: int = 0
    forge_error_since_ms: int = 0
    later_commits: tuple[tuple[str, str], ...] = ignorable_by_older_nodes(())
    """If `commit` is approved and waits, the id and subject of the newest commits after it."""

    @property
    def is_open(self) -> bool:
        """Whether every gate is open."""
        return all(state.is_open for state in self.states)


class PendingSync(ImmutableRecord, frozen=True, kw_only=True, since=8):
    """The options of `mill git sync` for a commit whose deploy has not started yet."""

    commit: str
    retry: bool = False
    allow_empty: bool = False
    no_cache: bool = False
    discarded_changes: tuple[str, ...] | None = ignorable_by_older_nodes(None)
    """With `--discard-hotfix`, the identities of the manual changes that ran at the request."""
    at_ms: int = ignorable_by_older_nodes(0)
    allow_unsafe: tuple[str, ...] = ignorable_by_older_nodes(())
    by: str = ignorable_by_older_nodes("")


_DecisionKind = Literal["suspended", "hold", "failed", "cancelled", "repeat"]
_LossKind = Literal["empty", "removal", "hotfix"]
_ErrorKind = Literal["invalid", "unreachable", "busy", "outage"]
ObstacleKind = Literal[GateKind, _DecisionKind, _LossKind, _ErrorKind]


class Obstacle(ImmutableRecord, frozen=True):
    """A reason why a commit is not deployed. `command` is "" if only a push or time frees it.

    `deploy` is the deploy that has caused the obstacle. With `is_undecided`, the commit's plan or
    build may still remove the obstacle.
    """

    kind: ObstacleKind
    text: str
    command: str = ""
    workloads: tuple[str, ...] = ()
    deploy: str = ""
    is_undecided: bool = False
    is_branch_missing: bool = ignorable_by_older_nodes(False)
    """The branch does not exist, so the source's last commit must not be reported as failed."""
    is_unsafe: bool = ignorable_by_older_nodes(False)
    """This `removal` separates `workloads` from their data. Older nodes cannot read a new kind."""


class StageTraffic(ImmutableRecord, frozen=True, kw_only=True, since=8):
    """The requests that the source in the gate `after` has served with a commit, as of `at_ms`.

    `errors` are the failed ones among `requests`. `error_limit_percent` is the `watch_errors` of
    that source's services, or 0.
    """

    commit: str
    requests: int = 0
    errors: int = 0
    error_limit_percent: int = 0
    at_ms: int = 0


class GateApprovalsAndVerdict(ImmutableRecord, frozen=True, kw_only=True):
    """The progress of commits through a source's gates.

    `approvals` are oldest first. `bypass` is an admin's unused permission to ignore the gates.
    The class has no `since`, because every source has an empty one, which is never encoded.
    """

    approvals: tuple[CommitApproval, ...] = ()
    bypass: CommitApproval | None = None
    verdict: GateVerdict | None = None


class GitTag(ImmutableRecord, frozen=True, since=7):
    """A git tag, and the commit that it pointed to when a source first chose it."""

    name: str
    commit: str


class WorkloadMoveBetweenSources(ImmutableRecord, frozen=True, order=True, since=7):
    """A service or task that its source no longer declares, and keeps for the source `receiver`."""

    workload: str
    receiver: str


class SourceSuspension(ImmutableRecord, frozen=True, kw_only=True, since=10):
    """A user's pause of a source. `by` is "" if the user is unknown, as after a restore."""

    by: str = ""
    reason: str = ""
    at_ms: int = 0
    is_unexplained: bool = ignorable_by_older_nodes(False)
    """As in `SchedulePause`."""

    def is_reminder_due(self, now_ms: int) -> bool:
        return self.is_unexplained and now_ms - self.at_ms >= STOP_REMINDER_MS


class KeptTaskVersion(ImmutableRecord, frozen=True, order=True, since=10):
    """The spec and image of a task in a release that a rollback may return to."""

    spec_hash: str
    digest: str


class Source(ImmutableRecord, frozen=True, kw_only=True):
    """A git repository whose manifests the cluster deploys, and its sync status.

    Users set `suspension`, `hold` and the approvals. `status`, `reason`, `head` and `applied` are
    what the last poll recorded; `plan/releases/status.py` derives what users see from both.

    - `rewritten`, `rewritten_ms`: the branch's head before the last force-push, and when that push
      was detected.
    - `known_hosts`: SSH host keys in addition to the built-in ones.
    - `forge_…`: the forge that receives commit statuses, and the secret that holds its token.
    - `require_signed`: the allowed signing keys; one of them must have signed the head.
    - `privileged`: its containers may access their host.
    - `followed`: the (service or task, image) updates that mill has committed to the branch. Each
      is committed only once, so a reverted update stays reverted.
    """

    name: str
    url: str
    branch: str = "main"
    path: str = "/"
    poll_ms: int = 10_000
    secret_ref: str = ""
    services: tuple[str, ...] = ()
    hosts: tuple[str, ...] = ()
    variables: tuple[tuple[str, str], ...] = ()
    status: SourceStatus = "waiting"
    reason: str = ""
    since_ms: int = 0
    head: str = ""
    applied: str = ""
    quarantined: tuple[str, ...] = ()
    rewritten: str = added_in_format(3, "")
    rewritten_ms: int = added_in_format(3, 0)
    known_hosts: str = added_in_format(3, "")
    no_rewrites: bool = added_in_format(3, False)
    require_signed: str = added_in_format(3, "")
    forge_kind: ForgeKind = added_in_format(3, "")
    forge_url: str = added_in_format(3, "")
    forge_secret: str = added_in_format(3, "")
    privileged: bool = added_in_format(3, False)
    followed: tuple[tuple[str, str], ...] = added_in_format(5, ())
    hold: SourceDeployHold | None = added_in_format(6, None)
    resumed: tuple[str, ...] = added_in_format(6, ())
    """The services of a released hold, until a commit has replaced their rollback."""
    environment: str = added_in_format(7, "")
    """The suffix of the names that the source deploys, such as `staging`; "" keeps the names."""
    environment_host: str = added_in_format(7, "")
    """The host name that replaces the manifest's hosts in an environment."""
    shared_secrets: tuple[str, ...] = added_in_format(7, ())
    """Patterns of the production secrets that an environment uses instead of its own."""
    tags: str = added_in_format(7, "")
    """A pattern such as `v*.*.*`. If set, the highest matching tag replaces `branch`."""
    seen_tags: tuple[GitTag, ...] = added_in_format(7, ())
    """The tags that the source has chosen; the last is the current one."""
    gates: ReleaseGates | None = added_in_format(7, None)
    gate_progress: GateApprovalsAndVerdict = added_in_format(7, GateApprovalsAndVerdict())

    redeploy_index: int = added_in_format(7, 0)
    """The log index of a change that requires deploying the head again; 0 once that is done."""
    history_changed: bool = added_in_format(7, False)
    """The URL, branch or tags changed after `applied`, so the head need not descend from it."""
    has_deploy_key: bool = added_in_format(7, False)
    """Its generated deploy key stays internal, even while its settings do not use the key."""
    moves: tuple[WorkloadMoveBetweenSources, ...] = added_in_format(7, ())
    pending_sync: PendingSync | None = added_in_format(8, None)
    stage_traffic: tuple[StageTraffic, ...] = added_in_format(8, ())
    """The requests that the source in the gate `after` has served with its latest commits."""
    suspension: SourceSuspension | None = added_in_format(10, None)
    kept_tasks: tuple[KeptTaskVersion, ...] = added_in_format(10, ())
    resume: SourceResume | None = added_in_format(12, None)
    rejected: tuple[str, ...] = ignorable_by_older_nodes(())
    """The latest commits that failed without being quarantined, as for an invalid manifest."""
    held_by: tuple[str, ...] = ignorable_by_older_nodes(())
    """The workloads whose hotfixes are the cause of the status `held`."""
    hotfix_comparisons: tuple[HotfixComparison, ...] = ignorable_by_older_nodes(())
    obstacles: tuple[Obstacle, ...] = ignorable_by_older_nodes(())
    """The obstacles that the last attempt to read or deploy `head` has found."""
    sync_requests: tuple[PendingSync, ...] = ignorable_by_older_nodes(())
    """The requests that the next fetch turns into `pending_sync`. A `commit` of "" accepts any."""
    auth: str = added_in_format(21, "")
    """The secret with the users who may open the routes of an environment."""
    auth_except: tuple[str, ...] = added_in_format(21, ())
    """The path prefixes that need no login."""

    @property
    def is_suspended(self) -> bool:
        """Whether the source is suspended. Before format 10, only its status said so."""
        return self.suspension is not None or self.status == "suspended"


class PreviewApprovalDecision(ImmutableRecord, frozen=True, since=4):
    """A user's decision on a pull request or branch at `commit`: approve its preview, or close it
    if `allows` is False.
    """

    ref: str
    commit: str
    allows: bool
    at_ms: int = 0


class PreviewSettings(
    ImmutableRecord,
    frozen=True,
    kw_only=True,
    since=4,
    rename={"decisions": "words", "max_previews": "most", "seeds_volumes": "filled"},
):
    """A source's settings for previews of the branches that match `branches`.

    Each preview gets its own services below `host`, and lasts for `lifetime_ms` after its last
    commit.

    - `max_previews`: the maximum number of previews at a time.
    - `secrets`: patterns of the secrets that previews may use.
    - `room_percent`: the share of the cluster's CPU and memory for all previews together.
    - `seeds_volumes`, `is_seeding_chosen`: see `copies_data`.
    - `tls_secret`: a certificate for all names below `host`.
    - `decisions`: users' decisions to approve or close previews.
    - `auth`: the secret with the users who may open the routes of previews.
    - `auth_except`: the path prefixes that need no login.
    """

    host: str
    branches: tuple[str, ...] = ("*",)
    max_previews: int = 5
    lifetime_ms: int = 7 * 86_400_000
    secrets: tuple[str, ...] = ()
    room_percent: int = 25
    seeds_volumes: bool = True
    tls_secret: str = ""
    decisions: tuple[PreviewApprovalDecision, ...] = ()
    auth: str = added_in_format(6, "")
    auth_except: tuple[str, ...] = added_in_format(21, ())
    is_seeding_chosen: bool = ignorable_by_older_nodes(False)

    @property
    def copies_data(self) -> bool:
        """Whether the volumes of new previews start from the latest backup.

        Settings from before format 22 have `seeds_volumes` even if no user chose it.
        """
        return self.seeds_volumes and self.is_seeding_chosen


class Preview(ImmutableRecord, frozen=True, kw_only=True, since=4, rename={"parent_source": "of"}):
    """The identity of a preview. `slug` is the suffix of its names."""

    parent_source: str
    ref: str
    slug: str


# Git repositories that the cluster hosts.
#
# Their objects are stored on the disks of `nodes`. The log decides where each branch and tag
# points, so that only one of two concurrent pushes wins, whichever nodes receive them.


HOSTED_URL_SCHEME = "mill://"
"""The prefix of a hosted repository's name in a source URL."""
BRANCH_REF_PREFIX = "refs/heads/"
DEFAULT_BRANCH_ALIAS = "HEAD"
"""The value of a source's `branch` that selects the repository's default branch."""
MAX_REPOSITORIES = 200
MAX_REFS = 1_000
"""The maximum number of refs per repository; each ref adds to every snapshot."""
UNUSED_REPOSITORY_RETENTION_MS = 7 * 86_400_000
"""How long an empty repository is kept once no source follows it."""


ObjectFormat = Literal["sha1", "sha256"]
"""The hash algorithm of a git repository."""


class GitRef(ImmutableRecord, frozen=True):
    """The full name of a branch or tag, and the id of the object that it points to (`at`)."""

    name: str
    at: str


class RefUpdate(ImmutableRecord, frozen=True):
    """An update of a ref from one object id to another; "" means that the ref does not exist."""

    ref: str
    old: str
    new: str


class HostedRepository(
    ImmutableRecord, frozen=True, kw_only=True, rename={"created_index": "made"}
):
    """A git repository that the cluster hosts.

    - `created_index`: the index of the log entry that created it, which is unique.
    - `head`: its default branch.
    - `nodes`: the nodes that store all objects reachable from `refs`; may be empty if there are no
      refs.
    - `unfollowed_ms`: since when no source has tracked it; 0 while a source does.
    - `lacks_intact_copy`: a cluster backup has left it out, because no node provided an intact
      copy, and no later backup has it.
    """

    name: str
    created_index: int
    head: str
    refs: tuple[GitRef, ...] = ()
    nodes: tuple[str, ...] = ()
    unfollowed_ms: int = 0
    object_format: ObjectFormat = added_in_format(6, "sha1")
    lacks_intact_copy: bool = ignorable_by_older_nodes(False)

    def resolve_ref(self, ref: str) -> str:
        """Return the object id that a ref points to, or "" if the ref does not exist."""
        return next((entry.at for entry in self.refs if entry.name == ref), "")


def hosted_repository_name(url: str) -> str:
    """Return `app` for `mill://app`, or "" for the URL of an external repository."""
    return url.removeprefix(HOSTED_URL_SCHEME) if url.startswith(HOSTED_URL_SCHEME) else ""


def resolve_branch_ref(repository: HostedRepository, branch: str) -> str:
    """Return the full ref name of a source's branch, resolving `HEAD` to the default branch."""
    return BRANCH_REF_PREFIX + (repository.head if branch == DEFAULT_BRANCH_ALIAS else branch)


def sources_tracking_ref(state: State, repository: HostedRepository, ref: str) -> list[Source]:
    """Return the sources that track the branch `ref` of a hosted repository, sorted by name."""
    return [
        source
        for _, source in sorted(state.sources.items())
        if hosted_repository_name(source.url) == repository.name
        and not source.tags
        and resolve_branch_ref(repository, source.branch) == ref
    ]


def is_repository_tracked(sources: Iterable[Source], name: str) -> bool:
    """Return True if any of `sources` tracks the hosted repository `name`."""
    return any(hosted_repository_name(source.url) == name for source in sources)


# Volumes: where the data of each is stored, and which older copies remain.
#
# A volume is a directory on one node. The directory's name, such as `data.3f9a1c02`, is never
# reused, not even by another cluster, so leftover data on a machine cannot be mistaken for the
# volume.


VolumeCopyReason = Literal["moved", "replaced", "lost", "partial", "deleted"]


class InactiveVolumeCopy(ImmutableRecord, frozen=True, kw_only=True, rename={"reason": "why"}):
    """A directory that is no longer the volume's current data, or never became it.

    `reason` is one of:

    - `moved`: the volume moved; removed after it has been healthy elsewhere for an hour.
    - `replaced`: superseded by a restore or by a first start on another node; kept until a user
      deletes it.
    - `lost`: its node was given up; kept until a user deletes it.
    - `partial`: left by an incomplete move; the node's agent removes it.
    - `deleted`: the node's agent removes it.
    """

    node: str
    folder: str
    reason: VolumeCopyReason
    since_ms: int = 0


class Cancellation(ImmutableRecord, frozen=True, since=18):
    """A user's cancel of work on a volume, in the log entry at `index`."""

    by: str
    index: int

    @property
    def reason(self) -> str:
        return f"cancelled by {self.by}"


class VolumeMove(ImmutableRecord, frozen=True, kw_only=True):
    """A volume's pending move to node `to`, together with all volumes in `names`. The volume stays
    on its old node until the log records the end of the move.
    """

    to: str
    folder: str
    names: tuple[str, ...] = ()
    since_ms: int = 0
    is_optional: bool = ignorable_by_older_nodes(False)
    """A machine's shutdown has started it, so its failure is no fault."""


VolumeRecoveryStatus = Literal["held", "requested", "failed", "restored", "empty"]


class VolumeRecovery(ImmutableRecord, frozen=True, kw_only=True):
    """The return of a volume's data from the backup store, after its cluster or node was lost.

    `status` is one of these, since `since_ms`. The first three hold the volume.

    - `held`: it waits for a user to request the restore.
    - `requested`: the leader restores it as soon as its services fit on a node.
    - `failed`: the restore failed with `error`.
    - `restored`: it has the data of the backup `snapshot`, which was taken at `taken_ms`.
    - `empty`: the store has no backup of it.

    `node`: the node that it was on. `had_data`: false if no container is known to have used it, or
    it needs no backup. `request`, `by`: the id and the user of the request for the restore.
    """

    status: VolumeRecoveryStatus
    since_ms: int = 0
    node: str = ""
    had_data: bool = True
    error: str = ""
    snapshot: str = ""
    taken_ms: int = 0
    request: str = ""
    by: str = ""
    is_rebuild: bool = added_in_format(12, False)
    """The rebuild of the cluster brings this data back, and so repeats the migrations it lacks."""
    is_lost: bool = ignorable_by_older_nodes(False)
    """The same, for a volume that was declared lost."""


FIRST_START_FORMAT = 12
FirstStart = Literal["", "pending", "started", "interrupted"]
"""How far a service's first start on a new volume is; "" once it has succeeded, or if unknown."""


class VolumeRecord(ImmutableRecord, frozen=True, kw_only=True, rename={"has_data": "filled"}):
    """A persistent volume. `node` and `folder` (its directory) are "" if it has no data: it was
    deleted or lost, and has not been placed or restored since.

    - `has_data`: a container has run with it, so it must never start empty again.
    - `size_bytes`: the size requested by the last service placed on it; see `plan/volumes.py`.
    - `fault`: why its last move failed.
    - `preview`: the preview that it was created for, and is deleted with.
    - `environment`: the environment that used it last; "" for production, or if unknown.
    - `project`: the project that used it last, or "".
    """

    name: str
    node: str = ""
    folder: str = ""
    size_bytes: int = 0
    has_data: bool = False
    made_ms: int = 0
    move: VolumeMove | None = None
    copies: tuple[InactiveVolumeCopy, ...] = ()
    fault: str = ""
    preview: str = added_in_format(4, "")
    environment: str = added_in_format(8, "")
    project: str = added_in_format(8, "")
    recovery: VolumeRecovery | None = added_in_format(10, None)
    first_start: FirstStart = added_in_format(12, "")
    move_cancellation: Cancellation | None = added_in_format(18, None)
    """Keeps the volume and its services on their node until a user moves or drains again."""

    @property
    def is_held(self) -> bool:
        """Whether the volume waits for its data, so that nothing may mount it or back it up."""
        return self.recovery is not None and self.recovery.status not in ("restored", "empty")


def persistent_volumes(spec: Workload | None) -> tuple[Volume, ...]:
    """Return the volumes of a workload that outlive its containers."""
    return tuple(volume for volume in spec.volumes if not volume.ephemeral) if spec else ()


def volume_dir_name(cluster: str, name: str, index: int, time_ms: int) -> str:
    """Return the unique directory name that log entry `index` assigns to a volume. The time
    distinguishes clusters that have the same name.
    """
    entry = f"{cluster}/{index}/{time_ms}/{name}"
    return f"{name}.{hashlib.sha256(entry.encode()).hexdigest()[:8]}"


# Backups: their location, the snapshots of each volume, and running jobs.
#
# The store is a restic repository and can be read without these records: a cluster that has lost
# its log lists the store's contents instead.


BackupJobKind = Literal["backup", "restore", "verify"]

CLUSTER_BACKUP_KEY = ""
"""The pseudo volume name for backups of the cluster state; no real volume has this name."""
IMAGES_BACKUP_KEY = "@images"
"""The pseudo volume name for backups of images that exist only in the cluster's registry. Their
snapshots are identified by digest.
"""

STORE_PASSWORD_LABEL, STORE_KEY_LABEL = "store password", "store key"
"""The names used as associated data when the backup store's password and key are encrypted."""


class EncryptedText(ImmutableRecord, frozen=True):
    """A string encrypted with the cluster key."""

    nonce: bytes
    sealed: bytes


class BackupStore(ImmutableRecord, frozen=True, kw_only=True):
    """The default backup location: a directory, or an `s3:` or `sftp:` address in restic's syntax.

    `password` encrypts the store's contents, and is also kept outside the cluster: after a total
    loss, only it and the location remain. `key` is the credential for the location, if one is
    needed.
    """

    location: str
    password: EncryptedText
    key: EncryptedText | None = None
    at_ms: int = 0
    returned_ms: int = added_in_format(12, 0)
    """When the cluster changed to this store although it had backups already, as a user does to
    restore one of them.
    """


class BackupSnapshot(ImmutableRecord, frozen=True, kw_only=True):
    """One backup in the store. `dump`: it holds a command's output instead of the volume's files.

    `verified_ms`: the time of the last test restore, or 0 if there was none. `fault`: why that test
    failed. `is_other_lineage`: it is of an earlier volume with this name, or of another cluster.
    """

    id: str
    at_ms: int
    bytes: int = 0
    dump: bool = False
    verified_ms: int = 0
    fault: str = ""
    is_other_lineage: bool = added_in_format(10, False)
    is_for_upgrade: bool = ignorable_by_older_nodes(False)
    is_nightly: bool = ignorable_by_older_nodes(False)
    """mill made it without a `schedule`."""
    is_unpaused: bool = ignorable_by_older_nodes(False)
    """Its files were in use while they were copied."""
    is_read_back: bool = ignorable_by_older_nodes(False)
    """Its last test only read its data."""


class RestoredCopy(ImmutableRecord, frozen=True, since=17):
    """What `ActivateRestoredVolume` must know about a restored directory that is not yet in use."""

    lineage: str
    made_ms: int
    kept_secrets: tuple[bytes, ...]


BackupMethod = Literal["", "dump", "long_pause", "unpaused"]
"""How a volume without a `backup` block is backed up; "" is a copy with the short pause."""


class RestoreRecord(ImmutableRecord, frozen=True):
    """A restore that gave a volume the data of `taken_ms`, which is 0 if that is unknown or another
    volume's. `deploy` is set for a rollback with data.
    """

    at_ms: int
    taken_ms: int
    deploy: str | None = None


class BackupJob(
    ImmutableRecord,
    frozen=True,
    kw_only=True,
    rename={"seed_volume": "like", "is_implied": "is_first_in_store"},
):
    """A backup, restore or verification. A volume has one job at a time, and a new leader resumes
    it.

    - `due_ms`: the scheduled time that triggered it; 0 if a user did.
    - `snapshot`: the snapshot to restore or verify; "" for the newest.
    - `folder`: the directory that a restore creates, or the older copy that it reinstates.
    - `swapped`: that directory has become the volume.
    - `error`: why a finished job failed.
    - `seed_volume`: the volume whose backup seeds this volume of `preview`.
    """

    id: str
    kind: BackupJobKind
    node: str = ""
    since_ms: int = 0
    due_ms: int = 0
    snapshot: str = ""
    folder: str = ""
    swapped: bool = False
    ended_ms: int = 0
    error: str = ""
    seed_volume: str = added_in_format(4, "")
    preview: str = added_in_format(4, "")
    by: str = added_in_format(6, "")
    """The user who requested a restore."""
    is_implied: bool = added_in_format(12, False)
    """No user or schedule asked for this backup, so any other job replaces it. With `due_ms`, it is
    a nightly backup or a retry, and otherwise the first backup in a new store.
    """
    has_given_way: bool = ignorable_by_older_nodes(False)
    """This dump was stopped once for a migration, at `since_ms`."""
    warnings: tuple[str, ...] = ignorable_by_older_nodes(())
    """What a finished dump leaves out, or how restored data differs from its backup."""
    deploy: str = added_in_format(17, "")
    """The upgrade, or the rollback with data, that waits for this job."""
    staged: RestoredCopy | None = added_in_format(17, None)
    """Set once such a rollback's restore is complete."""
    cancellation: Cancellation | None = added_in_format(18, None)
    """Once this is set, the job cannot replace the volume's data, and the leader stops it."""
    method: BackupMethod = ignorable_by_older_nodes("")


class PreviousStoreBackups(ImmutableRecord, frozen=True, since=12):
    """The backups that stayed in the store at `location` when the cluster left it."""

    location: str
    snapshots: tuple[BackupSnapshot, ...]


class RivalCluster(ImmutableRecord, frozen=True, kw_only=True):
    """Another cluster that runs the same workloads, because one was rebuilt from the other.

    `is_replacement`: it is the rebuilt one. `backup_ms`: its newest backup in the store.
    `since_ms`: when this cluster noticed it.
    """

    name: str
    is_replacement: bool
    backup_ms: int
    since_ms: int = 0
    is_disk_copy: bool = ignorable_by_older_nodes(False)
    """Whether both clusters were started from copies of one disk, rather than from a backup."""


class BackupVerification(ImmutableRecord, frozen=True, kw_only=True, since=12):
    """The result of a test of `snapshot`, which was made at `taken_ms`. `error`: why it failed.
    `settings`: a hash of the image and the backup settings that the test used.
    """

    snapshot: str
    taken_ms: int
    at_ms: int
    settings: str = ""
    error: str = ""
    is_read_back: bool = ignorable_by_older_nodes(False)


class VolumeBackups(
    ImmutableRecord,
    frozen=True,
    kw_only=True,
    rename={"lineage": "line", "previous_lineages": "previous_lines"},
):
    """The backups of one volume. They are keyed by the volume's name and outlive the volume.

    - `location`, `secret`: the destination of the last backup; "" for the cluster's store.
    - `due_ms`: the last scheduled time for which a backup started.
    - `failure`, `failed_ms`: why and when the last backup failed.
    - `lineage`: the lineage of the data that was restored into the volume created at `made_ms`; see
      `volume_data_lineage_id`.
    - `previous_lineages`: the lineages of this volume in the clusters that this one was restored
      from; see `restore_lineages`.
    - `is_remote`: whether the last backup left its node; None if that is unknown.
    - `previous_stores`: the backups that are not in the current store, newest store last.
    - `rivals`: what the store's cluster backups show; only in the record of the cluster itself.
    """

    location: str = ""
    secret: str = ""
    lineage: str = ""
    made_ms: int = 0
    due_ms: int = 0
    job: BackupJob | None = None
    last: BackupJob | None = None
    snapshots: tuple[BackupSnapshot, ...] = ()
    failed_ms: int = 0
    failure: str = ""
    previous_lineages: tuple[str, ...] = added_in_format(10, ())
    is_remote: bool | None = added_in_format(10, None)
    previous_stores: tuple[PreviousStoreBackups, ...] = added_in_format(12, ())
    rivals: tuple[RivalCluster, ...] = added_in_format(12, ())
    verification: BackupVerification | None = added_in_format(12, None)
    """The result of the latest test of the newest tested backup. It is kept after that backup is
    pruned.
    """
    not_verified_reason: str = added_in_format(12, "")
    """Why a later test could not run."""
    cancelled_test: str = added_in_format(18, "")
    """The backup that is not tested automatically, because a user has cancelled its test."""
    migration_tested_ms: int = ignorable_by_older_nodes(0)
    """When a backup that follows a migration was last tested."""
    kept_secrets: tuple[bytes, ...] = ignorable_by_older_nodes(())
    """The nonces of the secret versions that were an account's password after the last restore."""
    failure_count: int = ignorable_by_older_nodes(0)
    """How many backups have failed in a row; 0 if the last one is not to be retried."""
    stored_ms: int = ignorable_by_older_nodes(0)
    """When the last backup was stored, by the leader's clock. A snapshot has its node's time."""
    last_method: BackupMethod = ignorable_by_older_nodes("")
    """The last method that a backup went on to."""
    skips_long_pause: bool = ignorable_by_older_nodes(False)
    """The long pause was too short, and no user's backup has succeeded since."""
    missing: tuple[str, ...] = ignorable_by_older_nodes(())
    """The backups that the last listing of the store should have shown, but did not."""
    restores: tuple[RestoreRecord, ...] = ignorable_by_older_nodes(())
    """The latest restores, oldest first."""

    @property
    def newest_snapshot(self) -> BackupSnapshot | None:
        """The newest snapshot of the volume's own data, which a restore uses by default."""
        return next((item for item in reversed(self.snapshots) if not item.is_other_lineage), None)


# Certificates that the cluster orders by ACME (RFC 8555): the account, and each host's certificate
# and pending order.
#
# These records hold everything that a new leader needs to resume. Private keys are encrypted with
# the cluster key.


ACCOUNT_KEY_LABEL = "account key"
"""The name used as associated data for the ACME account key. It contains a space, so no host has
the same name.
"""

ACME_SERVER_ENTRY = ""
"""The pseudo host name under which a failure of the ACME server itself is recorded."""


class AcmeAccount(ImmutableRecord, frozen=True, kw_only=True):
    """The ACME server and account with which the cluster orders certificates.

    - `directory`: the server's directory URL.
    - `root`: the PEM root certificate of the server's HTTPS; "" for the system roots.
    - `profile`: "" selects the longest-lived profile on offer.
    - `addresses`: networks that route to this cluster in addition to the node addresses, such as a
      load balancer's.
    - `dns_task`: the task that writes DNS records for wildcards; "" for none.
    """

    directory: str
    url: str
    key: EncryptedText
    contact: tuple[str, ...] = ()
    root: str = ""
    profile: str = ""
    addresses: tuple[str, ...] = ()
    dns_task: str = ""
    at_ms: int = 0


class HttpChallengeResponse(ImmutableRecord, frozen=True):
    """The response that every node serves on port 80 for an HTTP-01 challenge token (RFC 8555,
    8.3).
    """

    token: str
    text: str


class AcmeOrder(ImmutableRecord, frozen=True, kw_only=True):
    """A pending ACME order and the private key for its certificate. The ACME server validates
    `answers` over HTTP, or `txt` in DNS. `created_ms` is 0 if the time is unknown.
    """

    url: str
    account: str
    key: EncryptedText
    answers: tuple[HttpChallengeResponse, ...] = ()
    txt: tuple[str, ...] = ()
    created_ms: int = added_in_format(8, 0)


class CertificateRecord(
    ImmutableRecord, frozen=True, kw_only=True, rename={"is_renewal_requested": "wanted"}
):
    """A host's ACME certificate and the status of its renewal.

    - `pair`: the PEM chain and key, issued by the ACME server at `directory`.
    - `is_renewal_requested`: a user requested a renewal.
    - `failures`: consecutive failed attempts that count toward the server's rate limit.
    - `error`, `retry_ms`: why the last attempt failed, and when to retry.

    Times come from the leader's wall clock.
    """

    pair: EncryptedText | None = None
    directory: str = ""
    begins_ms: int = 0
    ends_ms: int = 0
    order: AcmeOrder | None = None
    is_renewal_requested: bool = False
    failures: int = 0
    error: str = ""
    failed_ms: int = 0
    retry_ms: int = 0
