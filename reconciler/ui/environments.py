"""Group the cluster's resources by environment, for the filter of the list pages."""

from __future__ import annotations

from functools import cached_property

from msgspec.structs import replace

from reconciler.api.types.changes import ChangeRow
from reconciler.api.types.rows import DeployRecord, EventRow, ServiceRow, TaskRow
from reconciler.api.types.sources import SourceRow
from reconciler.api.types.volumes import VolumeRow
from reconciler.ui.cluster_snapshot import ClusterSnapshot

PRODUCTION, PREVIEWS = "production", "previews"
"""The groups of everything outside an environment, and of all previews."""
FILTERED_SECTIONS = (
    "",
    "services",
    "deploys",
    "sources",
    "volumes",
    "tasks",
    "routes",
    "logs",
    "events",
)
"""The pages that have the filter; "" is the home page."""


class EnvironmentIndex:
    """The environment of each source, service and task, and of what belongs to them."""

    def __init__(self, state: ClusterSnapshot) -> None:
        self._state = state
        self._sources = {source.name: _get_source_environment(source) for source in state.sources}
        workloads: tuple[ServiceRow | TaskRow, ...] = (*state.services, *state.tasks)
        # A preview's workloads have no environment of their own.
        self._workloads = {
            row.name: row.environment or self.of_source(row.owner) for row in workloads
        }

    @property
    def names(self) -> list[str]:
        """Return the environments that have a source, service or task, production first."""
        names = {*self._sources.values(), *self._workloads.values()}
        return sorted(names, key=lambda name: (name != PRODUCTION, name == PREVIEWS, name))

    def of_source(self, name: str) -> str:
        return self._sources.get(name, PRODUCTION)

    def of_workload(self, name: str) -> str:
        return self._workloads.get(name, PRODUCTION)

    def of_deploy(self, deploy: DeployRecord) -> str:
        change = self._state.changes_by_deploy.get(deploy.id)
        if change and change.preview:
            return PREVIEWS
        if deploy.origin.source in self._sources:
            return self._sources[deploy.origin.source]
        names = {self.of_workload(item.name) for item in (*deploy.services, *deploy.tasks)}
        return names.pop() if len(names) == 1 else PRODUCTION

    def of_volume(self, volume: VolumeRow) -> str:
        """Return the environment of a volume's services, or else the one that its name ends in."""
        if volume.services:
            return self.of_workload(volume.services[0])
        return next((name for name in self.names if volume.name.endswith(f"-{name}")), PRODUCTION)

    def _concerns(self, change: ChangeRow, name: str) -> bool:
        """Return whether a change is in an environment. One without services, as of a node, is."""
        if change.preview:
            return name == PREVIEWS
        if change.deploy in self._deploys:
            return self._deploys[change.deploy] == name
        return not change.services or name in map(self.of_workload, change.services)

    def _is_event_in(self, event: EventRow, name: str) -> bool:
        """Return whether an event is about an environment's resource, or about the cluster."""
        if event.deploy:
            return self._deploys.get(event.deploy, name) == name
        subject = str(event.data.get("subject", ""))
        workload = subject if subject in self._workloads else subject.rpartition("-")[0]
        return self._other_subjects.get(subject, self._workloads.get(workload, name)) == name

    @cached_property
    def _deploys(self) -> dict[str, str]:
        return {deploy.id: self.of_deploy(deploy) for deploy in self._state.deploys}

    @cached_property
    def _other_subjects(self) -> dict[str, str]:
        return {
            **self._sources,
            **{volume.name: self.of_volume(volume) for volume in self._state.volumes},
            **{route.host: self.of_workload(route.service) for route in self._state.routes},
        }

    def select(self, name: str) -> ClusterSnapshot:
        """Return the cluster with only the resources of one environment."""
        state = self._state
        return replace(
            state,
            services=tuple(row for row in state.services if self.of_workload(row.name) == name),
            tasks=tuple(row for row in state.tasks if self.of_workload(row.name) == name),
            routes=tuple(row for row in state.routes if self.of_workload(row.service) == name),
            ports=tuple(row for row in state.ports if self.of_workload(row.service) == name),
            sources=tuple(row for row in state.sources if self.of_source(row.name) == name),
            deploys=tuple(row for row in state.deploys if self.of_deploy(row) == name),
            running=tuple(row for row in state.running if self.of_deploy(row) == name),
            changes=tuple(row for row in state.changes if self._concerns(row, name)),
            events=tuple(row for row in state.events if self._is_event_in(row, name)),
            volumes=tuple(row for row in state.volumes if self.of_volume(row) == name),
        )


def _get_source_environment(source: SourceRow) -> str:
    return PREVIEWS if source.preview else source.environment or PRODUCTION
