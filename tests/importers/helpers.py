"""Test helpers that import Compose or Kamal text and read the resulting manifest into specs."""

from __future__ import annotations

import re
import textwrap
from dataclasses import dataclass, field
from pathlib import Path

from click.testing import CliRunner, Result

from reconciler.cli.main import cli
from reconciler.cli.settings import CliSettings
from reconciler.importers.kamal.importer import import_compose_or_kamal
from reconciler.importers.manifest_writer import ImportOptions, ImportResult
from reconciler.language.read import read_manifest
from reconciler.language.spec import (
    LiteralTextPart,
    Manifest,
    SecretRef,
    ServiceAddressRef,
    ServiceSpec,
    TaskSpec,
    Template,
    Workload,
)
from reconciler.language.top_level_blocks import find_referenced_files


@dataclass
class FakeProjectFiles:
    """In-memory project files, keyed by path."""

    files: dict[str, str] = field(default_factory=dict)

    def read_text(self, path: str) -> str | None:
        return self.files.get(path.removeprefix("./"))

    def has_file(self, path: str) -> bool:
        return self.read_text(path) is not None

    def list_directory(self, path: str) -> tuple[str, ...] | None:
        prefix = f"{path.removeprefix('./')}/"
        names = {
            file.removeprefix(prefix).split("/")[0]
            for file in self.files
            if file.startswith(prefix)
        }
        return tuple(sorted(names)) or None


def run_import(
    *texts: str,
    files: dict[str, str] | None = None,
    name: str = "compose.yml",
    options: ImportOptions | None = None,
) -> ImportResult:
    """Import the given file contents; later ones override earlier ones."""
    sources = [(name, textwrap.dedent(text)) for text in texts]
    return import_compose_or_kamal(
        sources, FakeProjectFiles(files or {}), options or ImportOptions()
    )


def import_specs(
    *texts: str, files: dict[str, str] | None = None, options: ImportOptions | None = None
) -> dict[str, Workload]:
    """Import files, require a valid manifest, and return its services and tasks by name."""
    result = run_import(*texts, files=files, options=options)
    manifest_files = {"app.mill": result.text.encode()}
    manifest_files |= {
        item.path: (files or {})[item.path].encode()
        for item in find_referenced_files(manifest_files, {})
        if not item.dockerfile
    }
    manifest = read_manifest(manifest_files).require_valid()
    return {item.name: item for item in (*manifest.services, *manifest.tasks)}


def import_todos(
    text: str, files: dict[str, str] | None = None, options: ImportOptions | None = None
) -> str:
    """Import a file and return its TODO comments, each on one line."""
    manifest = run_import(text, files=files, options=options).text
    todos = re.findall(r"# TODO: .*(?:\n *#(?:  | Write).*)*", manifest)
    return "\n".join(re.sub(r"\n *# +", " ", todo) for todo in todos)


def import_service(text: str, name: str = "web", **kwargs: dict[str, str]) -> ServiceSpec:
    """Import a file and return the spec of the service `name`."""
    spec = import_specs(text, **kwargs)[name]
    assert isinstance(spec, ServiceSpec)
    return spec


def import_task(text: str, name: str) -> TaskSpec:
    """Import a file and return the spec of the task `name`."""
    spec = import_specs(text)[name]
    assert isinstance(spec, TaskSpec)
    return spec


def env_as_text(spec: Workload) -> dict[str, str]:
    """Return a spec's environment as plain strings, with secrets shown as `<NAME>`."""
    return {variable.key: template_as_text(variable.value) for variable in spec.env}


def template_as_text(template: Template) -> str:
    """Render a template with secrets as `<NAME>` and addresses as `NAME.mill`."""
    formatters = {
        LiteralTextPart: lambda value: value.text,
        SecretRef: lambda value: f"<{value.name}>",
        ServiceAddressRef: lambda value: f"{value.service}.mill",
    }
    return "".join(formatters[type(part)](part) for part in template)


def stack(*services: str) -> str:
    return "services:\n" + "".join(f"  {service}\n" for service in services)


def generate(project_dir: Path, files: dict[str, str], *options: str) -> str:
    result = run_mill_new(project_dir, files, *options)
    assert result.exit_code == 0, result.exception
    return result.output


def run_mill_new(project_dir: Path, files: dict[str, str], *options: str) -> Result:
    for name, text in files.items():
        path = project_dir / name
        path.parent.mkdir(parents=True, exist_ok=True)
        path.write_text(text, newline="")
    return CliRunner().invoke(cli, ["new", str(project_dir), *options], obj=CliSettings())


def read_generated_manifest(project_dir: Path) -> Manifest:
    return read_manifest({"app.mill": (project_dir / "app.mill").read_bytes()}).require_valid()
