"""Say which data a workload can change. Every rule about a new image starts from that. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Sequence
from typing import NamedTuple

from reconciler.fsm.state import State
from reconciler.fsm.state_records import persistent_volumes
from reconciler.language.known_images import lookup_image_defaults
from reconciler.language.spec import ServiceSpec, TaskSpec, Volume, Workload


class ChangeableData(NamedTuple):
    """A workload's writable `volumes` and `folders`, and its `databases` with their volumes."""

    volumes: tuple[Volume, ...] = ()
    folders: tuple[str, ...] = ()
    databases: tuple[str, ...] = ()
    database_volumes: tuple[Volume, ...] = ()

    @property
    def is_mounted(self) -> bool:
        """True if the workload writes to files of its own."""
        return bool(self.volumes or self.folders)


def find_changeable_data(
    state: State, spec: ServiceSpec | TaskSpec, planned: Sequence[Workload] = ()
) -> ChangeableData:
    """Return the data that a version of a workload can change.

    `planned` are the workloads of its deploy, if that has not started yet.
    """
    databases = _find_databases(state, spec, planned)
    return ChangeableData(
        volumes=_list_writable_volumes(spec),
        folders=tuple(folder.name for folder in spec.folders if not folder.read_only),
        databases=tuple(database.name for database in databases),
        database_volumes=tuple(v for item in databases for v in _list_writable_volumes(item)),
    )


def _list_writable_volumes(spec: Workload) -> tuple[Volume, ...]:
    return tuple(volume for volume in persistent_volumes(spec) if not volume.read_only)


def _find_databases(
    state: State, spec: ServiceSpec | TaskSpec, planned: Sequence[Workload]
) -> list[Workload]:
    """Return the databases in a workload's `depends_on` whose schema it may migrate."""
    if not spec.depends_on or (isinstance(spec, ServiceSpec) and _only_queries_databases(spec)):
        return []
    deployed = [*planned, *_iter_specs_of_running_deploy(state, spec.name)]
    new = {other.name: other for other in deployed}
    dependencies = (state.live_spec(name) or new.get(name) for name in spec.depends_on)
    databases = [other for other in dependencies if other and _is_database(other)]
    if databases and isinstance(spec, ServiceSpec):
        tasks = (state.task_specs.get(task.spec_hash) for task in state.tasks.values())
        if _has_migration_task(spec, [*deployed, *tasks]):
            return []
    return databases


def _iter_specs_of_running_deploy(state: State, name: str) -> Iterator[Workload]:
    if deploy := state.running_deploy_for_workload(name):
        yield from filter(None, (state.specs.get(item.spec_hash) for item in deploy.changes))
        yield from filter(None, (state.task_specs.get(item.spec_hash) for item in deploy.tasks))


def _is_database(spec: Workload) -> bool:
    """A cache or a queue does not count, because going back with it would repeat its jobs."""
    is_dumped = any(volume.backup and volume.backup.dump for volume in spec.volumes)
    return is_dumped or lookup_image_defaults(spec.image).role == "database"


def _only_queries_databases(spec: ServiceSpec) -> bool:
    """Return True for a known server, such as a replica, and for an app that uses its built-in
    database, such as Grafana. Their way back must not reset the database that they read.
    """
    known = lookup_image_defaults(spec.image)
    if known.database_variables:
        return not any(re.match(known.database_variables, item.key) for item in spec.env)
    return known.role in ("database", "server")


def _has_migration_task(spec: ServiceSpec, workloads: Iterable[Workload | None]) -> bool:
    """Return True if the team migrates by itself: a task runs the service's image before it."""
    return any(
        isinstance(other, TaskSpec)
        and other.run == "before"
        and (other.image, other.dns_namespace) == (spec.image, spec.dns_namespace)
        for other in workloads
    )
