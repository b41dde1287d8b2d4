"""Group the cluster's resources by environment, for the filter of the list pages."""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.api.types.rows import DeployRecord, ServiceRow, TaskRow
from reconciler.api.types.sources import SourceRow
from reconciler.api.types.volumes import VolumeRow
from reconciler.ui.cluster_snapshot import ClusterSnapshot

PRODUCTION, PREVIEWS = "production", "previews"
"""The groups of everything outside an environment, and of all previews."""
FILTERED_SECTIONS = ("services", "deploys", "sources", "volumes", "tasks", "routes", "logs")


class EnvironmentIndex:
    """The environment of each source, service and task, and of what belongs to them."""

    def __init__(self, state: ClusterSnapshot) -> None:
        self._state = state
        self._sources = {source.name: _get_source_environment(source) for source in state.sources}
        workloads: tuple[ServiceRow | TaskRow, ...] = (*state.services, *state.tasks)
        # An older leader reports the environment only of sources.
        self._workloads = {
            row.name: row.environment or self.of_source(row.owner) for row in workloads
        }

    @property
    def names(self) -> list[str]:
        """Return the environments that have a source, service or task, production first."""
        names = {*self._sources.values(), *self._workloads.values()}
        return sorted(names, key=lambda name: (name != PRODUCTION, name == PREVIEWS, name))

    def is_preproduction(self, environment: str) -> bool:
        """Return whether users are served elsewhere, so that a failure here is not an outage."""
        return environment not in (PRODUCTION, "prod") and PRODUCTION in self._workloads.values()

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

    def select(self, name: str) -> ClusterSnapshot:
        """Return the cluster with only the resources of one environment."""
        state = self._state
        return replace(
            state,
            services=tuple(row for row in state.services if self.of_workload(row.name) == name),
            tasks=tuple(row for row in state.tasks if self.of_workload(row.name) == name),
            routes=tuple(row for row in state.routes if self.of_workload(row.service) == name),
            sources=tuple(row for row in state.sources if self.of_source(row.name) == name),
            deploys=tuple(row for row in state.deploys if self.of_deploy(row) == name),
            volumes=tuple(row for row in state.volumes if self.of_volume(row) == name),
        )


def _get_source_environment(source: SourceRow) -> str:
    return PREVIEWS if source.preview else source.environment or PRODUCTION
