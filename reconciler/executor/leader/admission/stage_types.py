"""The structs that the stages of admission take and return, in the order of the stages."""

from __future__ import annotations

from collections.abc import Awaitable, Callable, Collection, Iterable, Mapping, Sequence
from typing import TYPE_CHECKING

import msgspec

from reconciler.errors import Conflict
from reconciler.executor.leader.admission.image_resolver import (
    ImageVolumeCache,
    ResolveDigest,
    UnsealSecret,
)
from reconciler.executor.leader.admission.manifest_checks import HostPortChecker
from reconciler.executor.leader.admission.stack_identity import Takeover
from reconciler.executor.leader.memory_warnings import MemoryUsageByNode
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.secret_encryption import SecretEncryptor
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    DataRollback,
    Deploy,
    DeployTrigger,
    HotfixRecord,
    MissingHotfix,
    Obstacle,
    RejectedContainers,
    ReleaseInputs,
    SourceDeployHold,
    StackRecord,
    WarningLabel,
)
from reconciler.language.read import ManifestReadResult
from reconciler.language.spec import Manifest, ServiceSpec, TaskSpec
from reconciler.plan.data.unsafe_changes import Replacement, UnsafeChange
from reconciler.plan.declared_secrets import DeclaredSecretsPlan
from reconciler.plan.deploy_plan import DeployPlan
from reconciler.plan.diff import DesiredService
from reconciler.plan.tasks import DesiredTask
from reconciler.util.clock import RealClock

if TYPE_CHECKING:
    from reconciler.executor.leader.admission.manifest_parser_pool import ParserPool
    from reconciler.git.sources.hotfix_repositories import HotfixRepositories


class HotfixMemory(msgspec.Struct, frozen=True):
    """What admission remembers of repositories. Losing it costs only time.

    `silent_until_ms` has the sources whose repository has timed out. `committed_workloads` has the
    results of comparing hotfixes with earlier commits.
    """

    silent_until_ms: dict[str, int] = {}
    committed_workloads: dict[object, list[str]] = {}


async def _find_no_databases(
    _replacements: Sequence[Replacement], _state: State
) -> list[UnsafeChange]:
    return []


class AdmissionDependencies(msgspec.Struct, frozen=True):
    """Everything outside the state that the stages use. `read_state` is a linearizable read."""

    read_state: Callable[[], Awaitable[State]]
    parser_pool: ParserPool
    resolve: ResolveDigest
    unseal: UnsealSecret
    port_checker: HostPortChecker = msgspec.field(default_factory=HostPortChecker)
    now_ms: Callable[[], int] = RealClock().wall_ms
    image_volumes: ImageVolumeCache = msgspec.field(default_factory=ImageVolumeCache)
    sealer: SecretEncryptor | None = None
    repositories: HotfixRepositories | None = None
    hotfix_memory: HotfixMemory = msgspec.field(default_factory=HotfixMemory)
    find_suspects: Callable[[], Collection[str]] = tuple
    get_memory_usage: Callable[[], MemoryUsageByNode] = dict
    find_unsaved_databases: Callable[
        [Sequence[Replacement], State], Awaitable[list[UnsafeChange]]
    ] = _find_no_databases


class SubmittedManifest(msgspec.Struct, frozen=True):
    """A valid manifest with the cluster's names, and its request with the git references set.

    `production` has the names of its project, before a preview or an environment renamed them.
    """

    request: DeployRequest
    reading: ManifestReadResult
    production: Manifest
    stack: StackRecord
    takeovers: tuple[Takeover, ...]
    inputs: ReleaseInputs | None


class DeployIntent(msgspec.Struct, frozen=True):
    """The result of `read`: what a request of any kind wants to run.

    A request has either a `manifest`, or `services` and `tasks` whose images are known. With
    `error_if_unchanged`, a deploy that changes nothing fails. The plan adds to `hold.services`.
    `undone` are the deploys that a rollback goes back past. `rejected_containers` has an entry for
    each service whose rollback keeps its routes. Every stage may add to `warning_labels`.
    `keeps_access` is set if a rollback keeps access rules that differ from those of its target.
    """

    origin: DeployTrigger
    manifest: SubmittedManifest | None = None
    services: Sequence[DesiredService] = ()
    tasks: Sequence[DesiredTask] = ()
    remove: Sequence[str] = ()
    secrets: DeclaredSecretsPlan = DeclaredSecretsPlan()
    hold: SourceDeployHold | None = None
    error_if_unchanged: Conflict | None = None
    undone: Sequence[Deploy] = ()
    warnings: tuple[str, ...] = ()
    data_rollback: DataRollback | None = None
    rejected_containers: Mapping[str, Sequence[RejectedContainers]] = {}
    warning_labels: tuple[WarningLabel, ...] = ()
    keeps_access: bool = False

    def with_labels(self, labels: Iterable[WarningLabel]) -> DeployIntent:
        return msgspec.structs.replace(self, warning_labels=(*self.warning_labels, *labels))

    def with_routine_warnings(self, texts: Iterable[str]) -> DeployIntent:
        """Return the intent with these warnings labelled as routine. They are not added."""
        return self.with_labels(WarningLabel(text, "routine") for text in texts)

    @property
    def specs(self) -> list[ServiceSpec | TaskSpec]:
        """The services and then the tasks, with or without a manifest."""
        if self.manifest is not None:
            declared = self.manifest.reading.manifest
            return [*declared.services, *declared.tasks]
        return [*(item.spec for item in self.services), *(item.spec for item in self.tasks)]


class AuthorizedDeploy(msgspec.Struct, frozen=True):
    """The result of `authorize`. `state` includes the deploy's changes to secrets."""

    intent: DeployIntent
    state: State
    warnings: tuple[str, ...]


class ResolvedDeploy(AuthorizedDeploy, frozen=True):
    """The result of `resolve`. The digest of an image that must be built first is "".

    The workloads in `looked_up` have the image that their tag names now, and those in `promoted`
    have the image of the earlier stage. Those in `kept` stay on their image until an upgrade.
    """

    services: Sequence[DesiredService]
    tasks: Sequence[DesiredTask]
    looked_up: frozenset[str] = frozenset()
    promoted: frozenset[str] = frozenset()
    kept: frozenset[str] = frozenset()


class PlannedDeploy(msgspec.Struct, frozen=True):
    """The result of `plan`. `state` includes the deploy's changes to secrets."""

    intent: DeployIntent
    state: State
    plan: DeployPlan
    hotfixes: tuple[HotfixRecord, ...] = ()
    missing_hotfixes: tuple[MissingHotfix, ...] = ()
    may_build_hotfix: bool = False
    obstacles: tuple[Obstacle, ...] = ()
    """The obstacles that admission has found for a commit before its review."""
