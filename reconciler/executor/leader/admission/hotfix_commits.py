"""Read the workloads and build contexts of the commits that a hotfix is compared with."""

from __future__ import annotations

from collections.abc import Mapping

from reconciler.errors import Unavailable
from reconciler.executor.checkout_listings import index_files
from reconciler.executor.leader.admission.read_stage import parse_and_rename
from reconciler.executor.leader.admission.stage_types import AdmissionDependencies
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, Source
from reconciler.git.sources.hotfix_repositories import HotfixRepositories
from reconciler.language.spec import Workload
from reconciler.plan.releases.hotfix_changes import FileListing


def require_repositories(dependencies: AdmissionDependencies, state: State) -> HotfixRepositories:
    """Return the reader of repositories. Raises Unavailable if the cluster may read none."""
    if dependencies.repositories is None or state.drill:
        raise Unavailable("this cluster reads no repository")
    return dependencies.repositories


class ComparedCommit:
    """A commit of a source, with these variables. A method raises MillError if it cannot read."""

    def __init__(
        self,
        dependencies: AdmissionDependencies,
        state: State,
        source: Source,
        commit: str,
        variables: Mapping[str, str],
    ) -> None:
        self._dependencies = dependencies
        self._state = state
        self._source = source
        self._commit = commit
        self._variables = variables
        self._files: dict[str, bytes] = {}
        self._workloads: dict[str, Workload] | None = None
        self._listings: dict[str, FileListing] = {}

    async def read_workloads(self) -> dict[str, Workload]:
        """Return the commit's services and tasks, by their names in the cluster."""
        if self._workloads is not None:
            return self._workloads
        repositories = require_repositories(self._dependencies, self._state)
        manifests = await repositories.read_commit(self._source, self._commit, self._variables)
        self._files = manifests.files
        request = DeployRequest(
            files=manifests.files,
            variables=dict(self._variables),
            prune=True,
            owner=self._source.name,
            is_untrusted=True,
            origin=DeployTrigger(kind="git", source=self._source.name, commit=self._commit),
        )
        renamed = await parse_and_rename(request, self._state, self._dependencies)
        self._workloads = {spec.name: spec for spec in renamed.reading.specs_in_source_order()}
        return self._workloads

    async def list_files(self, spec: Workload | None) -> FileListing:
        """Return the files of the build context of one of the commit's workloads."""
        if spec is None or spec.build is None:
            return {}
        content = spec.build.content
        if content not in self._listings:
            repositories = require_repositories(self._dependencies, self._state)
            entries = await repositories.list_files(
                self._source, self._commit, self._variables, content
            )
            self._listings[content] = index_files(entries)
        return self._listings[content]

    def find_context_directory(self, spec: Workload | None) -> str:
        """Return the path of a workload's build context in the repository, once it was read."""
        content = spec.build.content.encode() if spec and spec.build else None
        return next((path for path, data in self._files.items() if data == content), "")
