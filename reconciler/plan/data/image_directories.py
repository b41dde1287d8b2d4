"""Find the directories in which an image keeps data that its service has no volume for. Pure."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator

from reconciler.fsm.state import State
from reconciler.language.known_images import (
    POSTGRES_DATA_DIR,
    POSTGRES_PRE_18_DATA_DIR,
    find_third_party_image,
    needs_data_dir,
)
from reconciler.language.shared_limits_and_parsers import unmounted_image_volumes
from reconciler.language.source_text_and_errors import quote_string
from reconciler.language.spec import LiteralTextPart, ServiceSpec, Template
from reconciler.plan.volumes import strip_volume_suffixes, suggest_volume_name


def list_uncovered_directories(spec: ServiceSpec, declared: Iterable[str]) -> list[str]:
    """Return an image's data directories that no mount or disposable path covers.

    They are those that it has `declared` with `VOLUME`, or else those of the table of images.
    """
    directories = [*declared] or _list_undeclared_directories(spec)
    mounts = [*(folder.path for folder in spec.folders), *(volume.path for volume in spec.volumes)]
    covered = [*mounts, *spec.tmpfs, *spec.disposable_paths]
    pgdata = [_join_literal_text(item.value) for item in spec.env if item.key == "PGDATA"]
    if any(pgdata) and not unmounted_image_volumes(pgdata, _list_writable_paths(spec)):
        covered.append(POSTGRES_DATA_DIR)
    return unmounted_image_volumes(directories, covered)


def _list_undeclared_directories(spec: ServiceSpec) -> list[str]:
    """Return a known image's data directory, if the service runs its server and leaves it there."""
    known = None if spec.build else find_third_party_image(spec.image)
    if known is None or not needs_data_dir(known, (variable.key for variable in spec.env)):
        return []
    if known.dump:
        return []  # these declare their directory, so this is another build with other paths
    command = " ".join((*(spec.entrypoint or ()), *(spec.command or ())))
    is_server = command.startswith("-") or bool(known.program and known.program in command)
    if command and not (is_server or spec.port):
        return []
    texts = (*(item.value for item in spec.env), *(item.content for item in spec.files))
    settings = "\n".join((command, *map(_join_literal_text, texts)))
    for path in _list_writable_paths(spec):
        is_named = re.search(rf"(?<![\w.-]){re.escape(path)}(?![\w.-])", settings)
        if is_named or path.startswith(f"{known.data_dir}/"):
            return []
    return [known.data_dir]


def _list_writable_paths(spec: ServiceSpec) -> list[str]:
    """Return the paths of a service's writable volumes and folders."""
    volumes = [volume.path for volume in spec.volumes if not volume.read_only]
    return volumes + [folder.path for folder in spec.folders if not folder.read_only]


def _join_literal_text(template: Template) -> str:
    return "".join(part.text for part in template if isinstance(part, LiteralTextPart))


def describe_unpersisted_data(
    spec: ServiceSpec, directories: Iterable[str], state: State
) -> Iterator[tuple[str, str]]:
    """Yield the danger of each uncovered data directory, and the manifest lines that end it."""
    names = {*state.volumes, *(volume.name for volume in spec.volumes)}
    names |= {strip_volume_suffixes(name, spec) for name in names}
    for directory in directories:
        name = suggest_volume_name(spec.name_in_manifest, directory, names)
        names.add(name)
        path = quote_string(directory)
        shared = "; shared = true" if spec.replicas > 1 else ""
        keep = f'add to the service: volume "{name}" {{ path = {path}; size = "5Gi"{shared} }}'
        if spec.per_node:
            keep = "mount a host directory (`folder`) there"
        disposal = f"If it is disposable, list it in the service: disposable_paths = [{path}]"
        fix = f"To keep it, {keep}. {disposal}"
        if directory == POSTGRES_DATA_DIR and POSTGRES_PRE_18_DATA_DIR in _list_writable_paths(
            spec
        ):
            # The image's entrypoint exits if anything is mounted at the old path.
            fix = (
                f"Since version 18, PostgreSQL rejects {POSTGRES_PRE_18_DATA_DIR}, so change that "
                f"mount to: path = {path}"
            )
        yield (
            f"{spec.name}: the image stores data in {directory}, which is not on a volume, so each "
            "new container starts without that data",
            fix,
        )


def unpersisted_data_warnings(
    spec: ServiceSpec, declared: Iterable[str], state: State
) -> list[str]:
    """Return a warning for each `declared` directory whose data a running service would lose.

    Previews get none, because their parent source is warned.
    """
    directories = [] if spec.preview_alias else list_uncovered_directories(spec, declared)
    return [". ".join(texts) for texts in describe_unpersisted_data(spec, directories, state)]
