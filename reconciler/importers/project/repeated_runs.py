"""Give a later run of `mill new` the result of the first, although that one wrote a Dockerfile."""

from __future__ import annotations

from collections.abc import Mapping

from reconciler.errors import NotFound
from reconciler.importers.project.detected_app import DOCKERFILE_HEADER
from reconciler.importers.project.directory import NormalizedDirectory, ProjectDirectory
from reconciler.importers.project.scaffold import (
    ProjectScaffold,
    ScaffoldOptions,
    generate_scaffold,
)
from reconciler.language.spec import ServiceSpec


def generate_repeatably(
    directory: ProjectDirectory,
    directory_name: str,
    options: ScaffoldOptions,
    neighbours: Mapping[str, ServiceSpec | None] | None = None,
) -> ProjectScaffold | None:
    """Call `generate_scaffold` without the files of an earlier run, if they are unchanged.

    A Dockerfile that was edited is the project's own, and is never replaced.
    """

    def generate(view: ProjectDirectory, chosen: ScaffoldOptions) -> ProjectScaffold | None:
        return generate_scaffold(view, directory_name, chosen, neighbours)

    current = NormalizedDirectory(directory)
    if not (current.read_text("Dockerfile") or "").startswith(DOCKERFILE_HEADER):
        return generate(current, options)
    # Only `--databases` changes a Dockerfile, which then needs no link for SQLite.
    for earlier_options in (options, options._replace(databases=not options.databases)):
        for names in (("Dockerfile", "Dockerfile.dockerignore"), ("Dockerfile",)):
            original = NormalizedDirectory(directory, names)
            try:
                earlier = generate(original, earlier_options)
            except NotFound:
                earlier = None
            if earlier and all(earlier.files.get(n) == current.read_text(n) for n in names):
                result = earlier if earlier_options == options else generate(original, options)
                return result and _omit_unchanged_files(result, current, names)
    return generate(current, options)


def _omit_unchanged_files(
    result: ProjectScaffold, directory: ProjectDirectory, names: tuple[str, ...]
) -> ProjectScaffold:
    files = {
        name: text
        for name, text in result.files.items()
        if name not in names or text != directory.read_text(name)
    }
    return result._replace(files=files)
