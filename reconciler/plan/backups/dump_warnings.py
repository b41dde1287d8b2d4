"""Build warnings about objects that a database dump omits, and about dumps that may not load."""

from __future__ import annotations

from collections.abc import Iterable, Iterator

from reconciler.fsm.state_records import persistent_volumes
from reconciler.language.backup_pipelines import warn_about_unchecked_pipeline
from reconciler.language.backups import find_dump_engine, list_dump_omissions
from reconciler.language.dump_obstacles import find_dump_obstacle
from reconciler.language.host_paths import is_within_directory
from reconciler.language.spec import LiteralTextPart, ServiceSpec, Template, Volume


def warn_about_incomplete_dumps(specs: Iterable[ServiceSpec]) -> Iterator[str]:
    """Yield a warning for each volume whose dump is known to be incomplete, or not to load."""
    for spec in specs:
        for volume in persistent_volumes(spec):
            yield from warn_about_incomplete_dump(volume)
            yield from _warn_about_load(spec, volume)


def find_load_obstacle(spec: ServiceSpec, volume: Volume, engine: str) -> str:
    """Return why a dump of a service's volume may not load, or "" if no reason is known."""
    settings = (
        *(spec.entrypoint or ()),
        *(spec.command or ()),
        *(f"{variable.key}={_join_text(variable.value)}" for variable in spec.env),
        *(file.data.decode(errors="replace") or _join_text(file.content) for file in spec.files),
    )
    others = (
        other.path for other in spec.volumes if not is_within_directory(volume.path, other.path)
    )
    obstacle = find_dump_obstacle(engine, "\n".join(settings), others)
    if not obstacle and "timescaledb" in spec.image:
        obstacle = "TimescaleDB loads it only into the same version of its extension"
    return obstacle


def _warn_about_load(spec: ServiceSpec, volume: Volume) -> Iterator[str]:
    if volume.backup is None or not volume.backup.dump:
        return
    if obstacle := find_load_obstacle(spec, volume, volume.backup.dump):
        yield (
            f"the dump of volume {volume.name} may not load: {obstacle}; remove `dump`, "
            "so that its files are copied"
        )
    if volume.backup.overrides_load and not volume.backup.check:
        yield (
            f"`restore_command` replaces mill's load of the dumps of volume {volume.name}, so none "
            "is verified; add a `check`"
        )


def _join_text(template: Template) -> str:
    return "".join(part.text for part in template if isinstance(part, LiteralTextPart))


def warn_about_incomplete_dump(volume: Volume) -> Iterator[str]:
    """Yield a warning if the volume's backup command leaves something out, or hides a failure."""
    yield from warn_about_unchecked_pipeline(volume)
    command = volume.backup.command if volume.backup else ()
    if omissions := list_dump_omissions(command):
        yield (
            f"the backup command of volume {volume.name} leaves out: {', '.join(omissions)}; "
            f'replace it with dump = "{find_dump_engine(command)}"'
        )
