"""`mill import` converts other tools' files to a manifest. `mill new` generates a manifest, and a
Dockerfile if needed, for a project directory. Neither needs a cluster.
"""

from __future__ import annotations

import os
import re
import shlex
import sys
from pathlib import Path

import click

from reconciler.cli.manifest_files import COMPOSE_FILE_NAMES, JSON_IGNORED_WARNING
from reconciler.cli.options import MillCommand, check_project_name, pass_settings, reject_options
from reconciler.cli.output import format_count, print_json, sanitize_line, warn
from reconciler.cli.settings import CliSettings
from reconciler.errors import Conflict, Malformed, NotFound
from reconciler.language.shared_limits_and_parsers import NAME_RE
from reconciler.util.text import InvalidTextError, decode_text
lazy from reconciler.importers.kamal.importer import import_compose_or_kamal
lazy from reconciler.importers.manifest_writer import (
    TODO_PREFIX,
    ImportOptions,
    ImportResult,
    render_secrets_script,
)
lazy from reconciler.importers.project.beside_compose import ComposeProject
lazy from reconciler.importers.project.detection import describe_undetected_project
lazy from reconciler.importers.project.repeated_runs import generate_repeatably
lazy from reconciler.importers.project.scaffold import (
    MANIFEST_FILENAME,
    ProjectScaffold,
    ScaffoldOptions,
)

DEFAULT_IMPORT_FILES = (*COMPOSE_FILE_NAMES, "config/deploy.yml")
"""The files to look for, in order, if none is given."""
MAX_INPUT_BYTES = 4 << 20
MAX_REFERENCED_FILE_BYTES = 200_000
"""The size limit of a file that a manifest refers to. A manifest may hold 256 KiB."""
UNCHECKED_ITEMS = (
    "which directories must survive a deploy: only volumes do, so uploads need one",
    "whether the app really reads its generated key, and not one from its code",
    "mail and other outside settings",
    "seed data, such as a demo administrator",
)
"""These cannot be checked by reading source code, so `mill new` lists them for every project."""


class LocalProjectDirectory:
    """Read access to a project's files by relative path.

    Files larger than `max_bytes` are ignored.
    """

    def __init__(self, root: Path, max_bytes: int = MAX_REFERENCED_FILE_BYTES) -> None:
        self.root = root
        self._max_bytes = max_bytes

    def read_text(self, path: str) -> str | None:
        """Return a file's text, or None if it is missing, too large or binary."""
        file = self._resolve_relative(path)
        try:
            if file is None or not self.has_file(path):
                return None
            text = decode_text(file.read_bytes())
        except OSError, InvalidTextError:
            return None
        return None if "\0" in text else text

    def explain_unreadable_file(self, path: str) -> str:
        """Return the reason why `read_text` gives None for a name that its directory lists."""
        file = self.root / path
        try:
            if file.stat().st_size > self._max_bytes:
                return f"it is larger than {self._max_bytes / (1 << 20):.2g} MiB"
            if not file.is_file():
                return "it is not a regular file"
            file.read_bytes()
        except OSError as error:
            return f"opening it failed: {error.strerror}"
        return "it is not text in UTF-8"

    def has_file(self, path: str) -> bool:
        """Return True if the path is a regular file within the size limit."""
        file = self._resolve_relative(path)
        try:
            return file is not None and file.is_file() and file.stat().st_size <= self._max_bytes
        except OSError:
            return False

    def list_directory(self, path: str) -> tuple[str, ...] | None:
        """Return the sorted entry names of a directory, or None if the path is not a directory."""
        file = self._resolve_relative(path)
        try:
            return None if file is None else tuple(sorted(entry.name for entry in file.iterdir()))
        except OSError:  # also a database's directory that belongs to a container's user
            return None

    def _resolve_relative(self, path: str) -> Path | None:
        """Join a relative path to the project root, or return None for an absolute or `~` path.

        Such paths refer to the machine that Compose ran on.
        """
        if path.startswith(("/", "~")) or "\0" in path:
            return None
        return self.root / path


@click.command("import", cls=MillCommand)
@click.argument("files", nargs=-1, metavar="[FILE]...")
@click.option(
    "-o",
    "--output",
    metavar="FILE",
    help="Write the manifest to this file instead of standard output",
)
@click.option("--force", is_flag=True, help="Overwrite an existing output file")
@click.option(
    "--secrets",
    metavar="FILE",
    help="Write a script that sets the secrets, including their values, to this file",
)
@click.option(
    "--domain",
    default="example.com",
    metavar="DOMAIN",
    show_default=True,
    help="Domain for routes without a host, which get NAME.DOMAIN",
)
@click.option(
    "--profile",
    "profiles",
    multiple=True,
    metavar="NAME",
    help="Also import the services of this Compose profile",
)
@click.option(
    "--prefix",
    default="",
    metavar="TEXT",
    help="Prefix for every name, instead of a project",
)
@click.option(
    "--project",
    "mill_project",
    metavar="NAME",
    callback=check_project_name,
    help="Project of the stack (default: the Compose project's name)",
)
@click.option("--no-project", is_flag=True, help="Write no project, so that names are cluster-wide")
@pass_settings
def import_compose_or_kamal_file(
    settings: CliSettings,
    files: tuple[str, ...],
    output: str | None,
    force: bool,
    secrets: str | None,
    domain: str,
    profiles: tuple[str, ...],
    prefix: str,
    mill_project: str | None,
    no_project: bool,
) -> int:
    """Convert a Compose file or Kamal config to a manifest.

    Settings without an equivalent become comments. Passwords are not written to the manifest; the
    secrets to set are listed instead.

    Arguments:
      FILE: Compose file or Kamal's deploy.yml, or - for standard input. Later Compose files
        override earlier ones

    Examples:
      mill import compose.yaml -o app.mill
      mill import config/deploy.yml --secrets set-secrets.sh

    See also:
      docs/reference/import.md
    """
    if mill_project and not NAME_RE.fullmatch(mill_project):
        raise click.UsageError(
            "--project takes at most 40 lower-case letters, digits and `-`, starting with a letter"
        )
    if no_project:
        reject_options("mill_project", beside="--no-project")
    names = files or _find_default_inputs()
    texts = [(_display_name(name), _read_input(name)) for name in names]
    root = _project_root(names[0])
    output_dir = Path(output).absolute().parent if output and output != "-" else Path.cwd()
    is_under_output_dir = root.is_relative_to(output_dir)
    relative_dir = (
        str(root.relative_to(output_dir)) if is_under_output_dir and root != output_dir else ""
    )
    project = _compose_project_name(root)
    options = ImportOptions(
        domain,
        frozenset(profiles),
        prefix,
        relative_dir,
        project,
        "" if no_project else mill_project,
    )
    result = import_compose_or_kamal(texts, LocalProjectDirectory(root), options)
    if not is_under_output_dir and " from " in result.text:
        warn(f"the manifest refers to files in {root}: move it to that directory", settings)
    is_piped = output in (None, "-", "/dev/stdout")
    if is_piped:
        click.echo(result.text, nl=False)
    else:
        _write_output(Path(str(output)), result.text, force=force)
    if secrets:
        _write_output(Path(secrets), render_secrets_script(result.secrets), force=force, mode=0o700)
    if settings.json and not is_piped:
        print_json(
            {
                "files": [output, secrets] if secrets else [output],
                "todos": _list_todos(result.text),
                "secrets": [secret.name for secret in result.secrets],
                "imported": _describe_import(result),
            }
        )
        return 0
    if settings.json:
        warn(JSON_IGNORED_WARNING, settings)
    if not settings.quiet:
        _print_import_summary(result, output, settings)
    return 0


def _list_todos(manifest: str) -> list[str]:
    """Return each TODO with the comment lines that follow it."""
    comments = re.findall(r"# TODO: (.*(?:\n *#(?! TODO: ).*)*)", manifest)
    return [re.sub(r"\n *# ?", "\n", comment).strip() for comment in comments]


def _describe_import(result: ImportResult) -> dict[str, object]:
    return {
        "services": result.service_count,
        "tasks": result.task_count,
        "skipped": result.skipped,
        "omitted": [{"name": service.name, "reason": service.reason} for service in result.omitted],
    }


def _compose_project_name(root: Path) -> str:
    return re.sub(r"[^a-z0-9_-]", "", root.name.lower()).lstrip("_-")


def _find_default_inputs() -> tuple[str, ...]:
    base_file = next((name for name in DEFAULT_IMPORT_FILES if Path(name).is_file()), None)
    if base_file is None:
        raise NotFound(
            "no Compose file found in the current directory",
            hint="specify one with: mill import FILE",
        )
    override = Path(base_file).with_suffix("").name + ".override" + Path(base_file).suffix
    return (base_file, override) if Path(override).is_file() else (base_file,)


def _project_root(name: str) -> Path:
    """Return the directory that paths in the file are relative to. For Kamal's config/deploy.yml,
    that is the parent of config/.
    """
    path = Path(os.path.abspath("." if name == "-" else name))  # `..` is no project name
    kamal = path.parent.name == "config" and path.name.startswith("deploy")
    return path.parent.parent if kamal else path.parent if name != "-" else path


def _display_name(name: str) -> str:
    return "standard input" if name == "-" else Path(name).name


def _read_input(name: str) -> str:
    try:
        if name == "-":
            data = sys.stdin.buffer.read(MAX_INPUT_BYTES + 1)
        else:
            with open(name, "rb") as file:
                data = file.read(MAX_INPUT_BYTES + 1)
        return decode_text(data, name)
    except OSError as error:
        raise Malformed(
            f"cannot read {name}: {error.strerror}",
            hint="specify a Compose file or Kamal's deploy.yml",
        ) from error


def _write_output(path: Path, text: str, *, force: bool, mode: int = 0o666) -> None:
    try:
        overwrite_flag = os.O_TRUNC if force else os.O_EXCL
        handle = os.open(path, os.O_WRONLY | os.O_CREAT | overwrite_flag, mode)
        with open(handle, "w", encoding="utf-8", newline="\n") as file:
            if mode != 0o666:
                os.fchmod(handle, mode)
            file.write(text)
    except FileExistsError as error:
        raise Conflict(
            f"{path} already exists", hint="choose a different file, or overwrite it with --force"
        ) from error


def _print_import_summary(result: ImportResult, output: str | None, settings: CliSettings) -> None:
    """Print a summary of the import to standard error, since standard output may carry the
    manifest.
    """
    parts = [format_count(result.service_count, "service")]
    parts += [format_count(result.task_count, "task")] if result.task_count else []
    parts += [f"{result.todo_count} TODO"] if result.todo_count else []
    location = f" in {sanitize_line(output)}" if output and output != os.devnull else ""
    click.echo(f"  imported: {', '.join(parts)}{location}", err=True)
    if result.reservations:
        click.echo(f"  reserves: {result.reservations} in total", err=True)
    for name in result.skipped:
        warn(f"{sanitize_line(name)} was not imported: see the comment in the manifest", settings)
    for service in result.omitted:
        click.echo(sanitize_line(f"  omitted: {service.name}, which {service.reason}"), err=True)
    for secret in result.secrets:
        click.echo(f"  {sanitize_line(secret.secret_set_command)}", err=True)


@click.command("new", cls=MillCommand)
@click.argument(
    "folder",
    metavar="[DIR]",
    default=".",
    type=click.Path(exists=True, file_okay=False, path_type=Path),
)
@click.option(
    "--domain",
    default="example.com",
    metavar="DOMAIN",
    show_default=True,
    help="Domain of the route, whose host is NAME.DOMAIN",
)
@click.option(
    "--databases",
    is_flag=True,
    help="Add the detected databases as services, and connect the app to them",
)
@click.option("--tls", is_flag=True, help="Serve the route over HTTPS")
@click.option("--force", is_flag=True, help="Overwrite existing files")
@pass_settings
def generate_project_manifest(
    settings: CliSettings, folder: Path, domain: str, databases: bool, tls: bool, force: bool
) -> None:
    """Generate a manifest and a Dockerfile for a project.

    Writes app.mill, and a Dockerfile if there is none. Detects the project from its Dockerfile,
    Compose file, Procfile, package.json, requirements, pyproject.toml, Gemfile, go.mod or
    index.html. Prints what it guessed, and a TODO for each thing that it does not know.

    Arguments:
      DIR: Project directory (default: the current directory)

    Examples:
      mill new
      mill new ./shop --domain example.org --databases --tls

    See also:
      docs/reference/new.md
    """
    options = ScaffoldOptions(domain, databases, tls)
    files = LocalProjectDirectory(folder, MAX_INPUT_BYTES)  # dependency lock files can be large
    compose = next((name for name in COMPOSE_FILE_NAMES if (folder / name).is_file()), None)
    directory_name = folder.resolve().name
    result: ProjectScaffold | None
    if compose is None:
        imported = None
        result = generate_repeatably(files, directory_name, options)
    else:
        source = (compose, _read_input(str(folder / compose)))
        stack = _compose_project_name(folder.absolute())
        project = ComposeProject(
            LocalProjectDirectory(folder), files, directory_name, source, stack
        )
        imported, result = project.convert(options)
    if result is None:
        raise NotFound(
            f"cannot generate a Dockerfile: {describe_undetected_project(files)[0]}",
            at=str(folder),
            hint="write a Dockerfile and try again; one is generated only for Python, JavaScript, "
            "Ruby, Go and static sites",
        )
    existing = [name for name in result.files if (folder / name).exists()]
    if existing and not force:
        raise Conflict(
            f"{' and '.join(existing)} already exist{'s' * (len(existing) == 1)}",
            at=str(folder),
            hint="overwrite with --force",
        )
    for name, text in result.files.items():
        (folder / name).write_text(text, encoding="utf-8", newline="\n")
    if settings.json:
        print_json(_describe_scaffold(result, imported))
        return
    if settings.quiet:
        return
    if imported is not None:
        _print_import_summary(imported, str(folder / MANIFEST_FILENAME), settings)
    _print_scaffold_summary(result, folder, options)


def _describe_scaffold(result: ProjectScaffold, imported: ImportResult | None) -> dict[str, object]:
    imported_todos = _list_todos(imported.text) if imported else []
    imported_secrets = [secret.name for secret in imported.secrets] if imported else []
    return {
        "name": result.name,
        "description": result.description,
        "files": sorted(result.files),
        "processes": result.processes,
        "guessed": result.assumptions,
        "todos": [*imported_todos, *result.todos],
        "secrets": list(dict.fromkeys([*imported_secrets, *result.secrets])),
        "new_databases": result.new_databases,
        "not_checked": UNCHECKED_ITEMS,
        "imported": _describe_import(imported) if imported else None,
    }


def _print_scaffold_summary(
    result: ProjectScaffold, directory: Path, options: ScaffoldOptions
) -> None:
    if result.description:
        click.echo(f"  {sanitize_line(result.name)}: {result.description}")
        click.echo(f"  wrote {', '.join(sorted(result.files))}")
    for process in result.processes:
        click.echo(f"  process: {sanitize_line(process)}")
    for guess in result.assumptions:
        click.echo(f"  guessed: {sanitize_line(guess)}")
    for todo in result.todos:
        click.echo(f"  {TODO_PREFIX}{sanitize_line(todo)}")
    if result.new_databases:
        click.echo(f"  note: new databases start empty: {', '.join(result.new_databases)}")
    elif options.databases and result.needs_no_other_database:
        click.echo("  note: --databases found no database to add")
    hints = [] if options.databases else ["--databases to add the app's databases"]
    hints += [] if options.tls else ["--tls to require HTTPS"]
    if hints:
        click.echo(f"  note: run it again with --force and {', or '.join(hints)}")
    steps = [f"mill secret set {name}" for name in result.secrets]
    if result.new_databases or re.search(r"(?m)^ +backup \{", result.files[MANIFEST_FILENAME]):
        steps.append("mill volume store LOCATION   # once, for backups")
    if options.tls:
        steps.append("mill certificates set letsencrypt --email ADDRESS --agree-tos   # once")
    steps.append(f"mill deploy {sanitize_line(shlex.quote(str(directory)))}")
    if todo_count := result.files[MANIFEST_FILENAME].count(f"# {TODO_PREFIX}"):
        steps.insert(0, f"resolve {format_count(todo_count, 'TODO')} in {MANIFEST_FILENAME}")
    click.echo("  next: " + "\n        ".join(steps))
    click.echo("\n    - ".join(("  not checked:", *UNCHECKED_ITEMS)))
