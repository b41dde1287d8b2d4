"""Count how many Compose projects import and give a valid manifest: `python -m
tests.importers.measure DIR`.

DIR has one directory per project, with its Compose file and neighbouring files as in the project's
repository. No samples are included here; supply your own. If a directory has several Compose files,
the production one is used, together with the base file if it is only an override.
"""

from __future__ import annotations

import argparse
import re
from collections import Counter
from collections.abc import Iterator
from pathlib import Path
from typing import NamedTuple

from reconciler.cli.commands.manifests import read_referenced_files
from reconciler.cli.commands.new_and_import import LocalProjectDirectory
from reconciler.errors import MillError
from reconciler.importers.kamal.importer import import_compose_or_kamal
from reconciler.importers.manifest_writer import ImportOptions, ImportResult
from reconciler.importers.yaml_loader import as_mapping, load_yaml_documents
from reconciler.language.read import read_manifest

_COMPOSE_FILENAME_RE = re.compile(r"(docker-)?compose(\.[\w-]+)*\.ya?ml")


class SampleProject(NamedTuple):
    """A project directory and the Compose files to import together."""

    directory: Path
    files: tuple[Path, ...]


class ImportOutcome(NamedTuple):
    """The result of importing a sample. `stages_passed` is 1 if it imports and 2 if it is also
    valid. `failure` says why it stopped. `is_empty` is True if every service was skipped, for
    example for needing Docker.
    """

    stages_passed: int
    failure: str = ""
    is_empty: bool = False


def find_sample_projects(root: Path) -> Iterator[SampleProject]:
    """Yield each direct subdirectory of `root` that has a Compose file."""
    for directory in sorted(path for path in root.iterdir() if path.is_dir()):
        compose_files = sorted(
            (path for path in directory.iterdir() if _COMPOSE_FILENAME_RE.fullmatch(path.name)),
            key=lambda path: (len(path.name), path.name),
        )
        if not compose_files:
            continue
        preferred = next((path for path in compose_files if "prod" in path.name), compose_files[0])
        yield SampleProject(
            directory,
            (compose_files[0], preferred)
            if _is_override_file(preferred) and preferred != compose_files[0]
            else (preferred,),
        )


def _is_override_file(file: Path) -> bool:
    """Return True if a Compose file relies on a base file for a service's image."""
    try:
        services = as_mapping(
            load_yaml_documents(file.read_text(errors="replace"), file.name)[0].entries.get(
                "services"
            )
        )
    except MillError, IndexError:
        return False
    return any(
        not {"image", "build", "extends"} & as_mapping(service).entries.keys()
        for service in services.entries.values()
    )


def import_project(project: SampleProject) -> ImportResult:
    """Import a project as `mill import` does."""
    texts = [(path.name, path.read_text()) for path in project.files]
    return import_compose_or_kamal(texts, LocalProjectDirectory(project.directory), ImportOptions())


def evaluate_import(project: SampleProject) -> ImportOutcome:
    """Import and validate a project, without a cluster."""
    try:
        result = import_project(project)
    except MillError as error:
        return ImportOutcome(0, str(error))
    files, _ = read_referenced_files(
        {str(project.directory / "app.mill"): result.text.encode()}, {}
    )
    read_result = read_manifest(files)
    if read_result.problems:
        return ImportOutcome(1, str(read_result.problems[0].message))
    return ImportOutcome(2, is_empty=not result.service_count + result.task_count)


def main() -> None:
    parser = argparse.ArgumentParser(description=__doc__)
    parser.add_argument("folder", type=Path)
    args = parser.parse_args()
    outcomes = {
        item.directory.name: evaluate_import(item) for item in find_sample_projects(args.folder)
    }
    for name, item in outcomes.items():
        if item.failure:
            print(f"{name}: {item.failure}")
    stage_counts = Counter(item.stages_passed for item in outcomes.values())
    print(
        f"{len(outcomes)} projects, {len(outcomes) - stage_counts[0]} import, "
        f"{stage_counts[2]} are valid; "
        f"{sum(item.is_empty for item in outcomes.values())} of them are empty"
    )


if __name__ == "__main__":
    main()
