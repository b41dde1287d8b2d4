"""Local manifests: `mill validate` and `mill fmt`, which need no cluster, and file loading for the
commands that send manifests.
"""

from __future__ import annotations

import os
import posixpath
import re
import sys
import tempfile
from collections.abc import Callable, Collection, Iterable, Mapping, Sequence
from pathlib import Path
from typing import Any

import click

from reconciler.cli.api_requests import run_with_client, send_call
from reconciler.cli.manifest_files import (
    JSON_IGNORED_WARNING,
    is_manifest_file,
    read_manifest_files,
    read_manifest_stream,
)
from reconciler.cli.manifest_tree import read_manifest_tree
from reconciler.cli.options import MillCommand, pass_settings
from reconciler.cli.output import (
    EXIT_INVALID,
    ManifestRejectedError,
    format_count,
    print_error,
    print_json,
    print_success,
    sanitize_line,
    warn,
)
from reconciler.cli.settings import CliSettings
from reconciler.errors import Malformed, Unprocessable
from reconciler.language.source_text_and_errors import (
    MAX_FILE_BYTES,
    UnreadableFileError,
    decode_source,
    may_manifest_reference_other_files,
)
from reconciler.util.text import decode_text
lazy from reconciler.api.calls.sources import ShowSource
lazy from reconciler.api.client import Client
lazy from reconciler.cli.commands.images import PushProgress
lazy from reconciler.cli.tree_validation import validate_tree
lazy from reconciler.git.hotfix_build_context import (
    HotfixBuildContext,
    check_context_is_complete,
    restore_line_endings,
)
lazy from reconciler.git.local_build_context import (
    LocalBuildContext,
    check_context_inside_root,
    repository_root,
)
lazy from reconciler.language.backup_pipelines import warn_about_unchecked_pipeline
lazy from reconciler.language.env_file import MissingFileReason, describe_missing_file
lazy from reconciler.language.formatter import format_manifest
lazy from reconciler.language.misleading_settings import warn_about_misleading_settings
lazy from reconciler.language.read import ManifestReadResult, read_manifest
lazy from reconciler.language.source_text_and_errors import (
    InvalidManifestError,
    find_size_limit_problem,
    quote_for_message,
)
lazy from reconciler.language.spec import ServiceSpec, spec_hash
lazy from reconciler.language.top_level_blocks import ReferencedFile, find_referenced_files
lazy from reconciler.oci.build_context import (
    EMPTY_CONFIG,
    MANIFEST_MEDIA_TYPE,
    build_context_manifest,
    build_context_repository_name,
)
lazy from reconciler.oci.dockerignore import DOCKERIGNORE, dockerfile_ignore_path
lazy from reconciler.plan.cluster_file.read import ClusterFileReadResult, read_cluster_file

MAX_OMITTED_MANIFESTS = 20
_CLUSTER_BLOCK_RE = re.compile(rb"\bcluster\s*[{/]")


def add_manifest_path_options[F: Callable[..., Any]](command: F) -> F:
    """Decorate a click command so that it accepts manifest paths, both as positional arguments and
    as -f options.

    The command receives the arguments as `given` and the options as `paths`.
    """
    command = click.option(
        "-f",
        "--file",
        "paths",
        multiple=True,
        metavar="PATH",
        help="Manifest file or directory to read, as an alternative to passing it as an argument",
    )(command)
    return click.argument("given", nargs=-1, metavar="[PATH]...")(command)


@click.command("validate", cls=MillCommand)
@add_manifest_path_options
@click.option(
    "--var",
    "pairs",
    multiple=True,
    metavar="NAME=VALUE",
    help="Value for `${var.NAME}` (repeatable)",
)
@pass_settings
def validate_manifests(
    settings: CliSettings, given: tuple[str, ...], paths: tuple[str, ...], pairs: tuple[str, ...]
) -> int:
    """Check manifests for errors.

    Reports all errors at once, each with its file and line, also those of a cluster file. Reads
    the files beside mill.mill and in subdirectories too, as a git source does. Needs no cluster.

    Arguments:
      PATH: Manifest file or directory (default: mill.mill, or else every *.mill file here)

    Examples:
      mill validate
      mill validate deploy/ --var tag=v2
    """
    named, nested, links = _read_files_to_validate((*given, *paths))
    texts = named | nested
    values = parse_manifest_variables(pairs)
    file_count = len(texts)
    cluster_files = _read_cluster_files(texts)
    for name in cluster_files:
        (named if name in named else nested).pop(name)

    def read(manifests: Mapping[str, bytes], variables: Mapping[str, str]) -> ManifestReadResult:
        files, lacks = read_referenced_files(manifests, variables)
        texts.update(files)
        return read_manifest(files, variables, lacks=lacks)

    readings, conflicts = validate_tree(named, nested, values, read)
    results: list[ManifestReadResult | ClusterFileReadResult] = [*readings, *cluster_files.values()]
    problems = tuple(problem for result in results for problem in result.problems)
    for link in (*links, *_list_linked_ignore_files(named | nested, values)):
        warn(f"{link} is a symlink, which a git source does not follow; commit a copy", settings)
    for conflict in conflicts:
        warn(
            f"if one source reads all directories: {conflict.location}: {conflict.message}",
            settings,
        )
    volumes = (v for reading in readings for s in reading.manifest.services for v in s.volumes)
    warnings = [text for v in volumes for text in warn_about_unchecked_pipeline(v)]
    warnings += [text for reading in readings for text in warn_about_misleading_settings(reading)]
    for warning in dict.fromkeys(warnings):
        warn(warning, settings)
    if settings.json:
        rows = [
            (isinstance(spec, ServiceSpec), {"name": spec.name, "hash": spec_hash(spec)})
            for reading in readings
            for spec in reading.specs_in_source_order()
        ]
        print_json(
            {
                "errors": problems,
                "services": [row for service, row in rows if service],
                "tasks": [row for service, row in rows if not service],
            }
        )
        return EXIT_INVALID if problems else 0
    if problems:
        omitted = sum(result.omitted for result in results)
        raise ManifestRejectedError(problems, _decode_files(texts), omitted)
    if not settings.quiet:
        totals = {
            "service": sum(len(reading.manifest.services) for reading in readings),
            "task": sum(len(reading.manifest.tasks) for reading in readings),
            "alarm": sum(len(reading.manifest.alarms) for reading in readings),
            "log export": sum(len(reading.manifest.log_exports) for reading in readings),
            "secret": sum(len(reading.secrets) for reading in readings),
        }
        counts = [
            format_count(total, noun)
            for noun, total in totals.items()
            if total or (noun == "service" and (named or nested))
        ]
        counts += ["the cluster's settings"] if cluster_files else []
        click.echo(f"  valid: {', '.join(counts)} in {format_count(file_count, 'file')}")
    return 0


def _read_files_to_validate(
    paths: Sequence[str],
) -> tuple[dict[str, bytes], dict[str, bytes], list[str]]:
    """Return the files that `mill deploy` reads, the others that a source reads, and links."""
    named: dict[str, bytes] = {}
    for arguments in [[path] for path in paths] or [[]]:
        # A directory may have all of its manifests in subdirectories.
        has_own = any(map(is_manifest_file, Path(*arguments).glob("*.mill")))
        if has_own or not read_manifest_tree(arguments, ()).files:
            named |= read_manifest_files(arguments)
    files, links = read_manifest_tree(paths, named)
    return named, files, links


def _list_linked_ignore_files(
    files: Mapping[str, bytes], variables: Mapping[str, str]
) -> list[str]:
    if not any(map(may_manifest_reference_other_files, files.values())):
        return []
    paths = {
        os.path.normpath(os.path.join(build.path, name))
        for build in find_referenced_files(files, variables)
        if build.dockerfile
        for name in (DOCKERIGNORE, dockerfile_ignore_path(build.dockerfile))
    }
    return sorted(filter(os.path.islink, paths))


def warn_of_omitted_manifests(
    settings: CliSettings, paths: Sequence[str], sent: Collection[str], sources: Iterable[str]
) -> None:
    """Name the manifests that a git source of the same directories would read as well.

    `sources` own the deployed services, and may read from a directory further up.
    """
    directories = list(filter(os.path.isdir, paths or ["."]))
    if not directories:
        return
    directories += [_find_source_directory(settings, name, directories[0]) for name in sources]
    try:
        files = read_manifest_tree(list(dict.fromkeys(directories)), sent).files
    except (Malformed, OSError) as error:  # a file that is not deployed must not stop the deploy
        warn(f"cannot list the manifests that are left out: {error}", settings)
        return
    names = sorted(files.keys() - _read_cluster_files(files).keys())
    if len(names) > MAX_OMITTED_MANIFESTS:
        names[MAX_OMITTED_MANIFESTS:] = [f"and {len(names) - MAX_OMITTED_MANIFESTS} more"]
    if names:
        warn(
            f"this leaves out {', '.join(names)}, which a git source of this directory reads; "
            "to include a file, add its path to the command",
            settings,
        )


def _find_source_directory(settings: CliSettings, source: str, directory: str) -> str:
    """Return a source's directory in this checkout if it contains `directory`, or else that."""
    root = repository_root(Path(directory))
    if root is None:
        return directory
    top = root / send_call(settings, ShowSource(source)).value.path.strip("/")
    return os.path.relpath(top) if top in Path(directory).resolve().parents else directory


def _read_cluster_files(files: Mapping[str, bytes]) -> dict[str, ClusterFileReadResult]:
    """Read those of the files that have a `cluster` block."""
    candidates = {name: data for name, data in files.items() if _CLUSTER_BLOCK_RE.search(data)}
    if not candidates:
        return {}
    results = {name: read_cluster_file(name, data) for name, data in candidates.items()}
    return {name: result for name, result in results.items() if "cluster" in result.settings}


@click.command("fmt", cls=MillCommand)
@click.option(
    "--check",
    is_flag=True,
    help="Change nothing; list unformatted files and exit with 1 if there are any",
)
@click.argument("paths", nargs=-1, metavar="[PATH]...")
@pass_settings
def format_manifest_files(settings: CliSettings, paths: tuple[str, ...], check: bool) -> int:
    """Format manifests.

    Rewrites the files in place. Comments and meaning are preserved.

    Arguments:
      PATH: Manifest file or directory, or - to format standard input and print the result

    Examples:
      mill fmt
      mill fmt - < app.mill
      mill fmt --check deploy/
    """
    is_piped = "-" in paths
    if is_piped and len(paths) > 1:
        raise click.UsageError("give either - for standard input, or files")
    if is_piped:
        files = {"standard input": read_manifest_stream(sys.stdin.buffer)}
    else:
        files = read_manifest_files(paths)
    changed: list[str] = []
    code = 0
    for name, data in files.items():
        # Keep invalid UTF-8, so that the parser reports its position.
        text = data.decode(errors="surrogateescape")
        try:
            if excess := find_size_limit_problem({name: data}):
                raise InvalidManifestError([excess])
            formatted = format_manifest(text, name).encode()
        except InvalidManifestError as error:
            code = print_error(
                ManifestRejectedError(error.problems, _decode_files({name: data}), error.omitted),
                settings,
            )
            continue
        if is_piped and not check:
            if settings.json:
                warn(JSON_IGNORED_WARNING, settings)
            click.echo(formatted, nl=False)
            return 0
        if formatted != data:
            changed.append(name)
            if not check:
                _rewrite_atomically(Path(name), formatted)
    if changed or not code:
        print_success(settings, {"changed": changed}, lambda: list(map(sanitize_line, changed)))
    return code or (1 if check and changed else 0)


def _rewrite_atomically(path: Path, data: bytes) -> None:
    """Replace a file's content atomically, keeping its mode. For a symlink, rewrite the target."""
    path = path.resolve()
    handle, temp_path = tempfile.mkstemp(dir=path.parent, prefix=".mill-fmt-")
    try:
        with open(handle, "wb") as file:
            file.write(data)
            os.fchmod(file.fileno(), path.stat().st_mode & 0o7777)
        Path(temp_path).replace(path)
    except BaseException:
        Path(temp_path).unlink(missing_ok=True)
        raise


# -- loading manifests -----------------------------------------------------------------------------


def load_files_for_deploy_request(
    paths: Sequence[str],
    variables: Mapping[str, str],
    manifests: Mapping[str, bytes] | None = None,
    *,
    is_hotfix: bool = False,
) -> dict[str, str | bytes]:
    """Return the manifests and the files they refer to, as the API takes them: text, or bytes for
    binary files. Raises a rejection if a manifest is not text or a referenced file is missing.

    Pass `manifests` if `paths` were read already: a pipe can be read only once.
    """
    manifests = manifests or read_manifest_files(paths)
    files, lacks = read_referenced_files(manifests, variables, is_hotfix=is_hotfix)
    if lacks:
        reading = read_manifest(files, variables, lacks=lacks)
        raise ManifestRejectedError(reading.problems, _decode_files(files), reading.omitted)
    result: dict[str, str | bytes] = {}
    for name, data in files.items():
        try:
            result[name] = data.decode()
        except UnicodeDecodeError:
            result[name] = data
            if name in manifests:
                try:
                    decode_source(name, data)
                except UnreadableFileError as rejection:
                    raise ManifestRejectedError(
                        (rejection.source.to_problem(rejection.diagnostic),), {}
                    ) from None
    return result


def _decode_files(files: dict[str, bytes]) -> dict[str, str]:
    """Decode files leniently, for the source excerpts in error messages."""
    return {name: decode_text(data, errors="replace") for name, data in files.items()}


def parse_manifest_variables(pairs: Sequence[str]) -> dict[str, str]:
    """Parse `NAME=VALUE` arguments into a mapping."""
    result: dict[str, str] = {}
    for pair in pairs:
        name, equals, value = pair.partition("=")
        if not name or not equals:
            raise Malformed(f"invalid --var value {pair[:40]!r}", hint="use --var NAME=VALUE")
        result[name] = value
    return result


# Files that manifests refer to.
#
# Nothing outside a manifest's directory is read, by path or through a symlink. A deploy then
# contains only what is visible in the directory, which is also what a git source would send.


MAX_SUGGESTION_CANDIDATES = 1_000
"""The most directory entries to consider for a "did you mean" suggestion."""


def read_referenced_files(
    files: Mapping[str, bytes], variables: Mapping[str, str], *, is_hotfix: bool = False
) -> tuple[dict[str, bytes], dict[str, MissingFileReason]]:
    """Read the local files that the manifests refer to, and hash their build contexts.

    Returns the manifests together with those files and hashes, and the reason for each file that is
    unavailable.
    """
    result = dict(files)
    lacks = dict[str, "MissingFileReason"]()
    if not any(map(may_manifest_reference_other_files, files.values())):
        return result, lacks  # the common case, which avoids importing the parser
    references = find_referenced_files(files, variables)
    built, lacks = _scan_build_contexts(references, is_hotfix)
    result |= built
    for reference in references:
        if reference.path in result or reference.dockerfile:
            continue
        content = _read_referenced_file(Path(reference.file).parent, reference.path)
        if isinstance(content, bytes):
            if is_hotfix and b"\r\n" in content:
                content = restore_line_endings(reference.path, content)
            result[reference.path] = content
        else:
            lacks[reference.path] = content
    return result, lacks


def _read_referenced_file(directory: Path, name: str) -> bytes | MissingFileReason:
    path = Path(name)
    try:
        if not path.resolve().is_relative_to(directory.resolve()):
            return MissingFileReason(
                f"{quote_for_message(name)} is a symlink to a path outside the manifest's "
                "directory",
                "replace the symlink with a copy of the file",
            )
        if path.is_dir():
            return MissingFileReason(
                f"{quote_for_message(name)} is a directory",
                "specify a file in it, with one block per file",
            )
        if not path.is_file():
            return describe_missing_file(name, _list_sibling_files(path, name))
        with path.open("rb") as file:
            return file.read(MAX_FILE_BYTES + 1)
    except OSError as error:
        return MissingFileReason(f"cannot read {quote_for_message(name)}: {error.strerror}")


def _list_sibling_files(path: Path, name: str) -> list[str]:
    try:
        siblings = [entry.name for entry in path.parent.iterdir() if entry.is_file()]
    except OSError:
        return []
    return [
        posixpath.join(posixpath.dirname(name), entry)
        for entry in siblings[:MAX_SUGGESTION_CANDIDATES]
    ]


# -- build contexts: scanning and uploading --------------------------------------------------------


_scanned_contexts: dict[str, LocalBuildContext] = {}
"""Scanned build contexts by their name in the request, so each is scanned once per command."""


def _scan_build_contexts(
    references: Iterable[ReferencedFile], is_hotfix: bool
) -> tuple[dict[str, bytes], dict[str, MissingFileReason]]:
    """Hash the contents of each image build directory that the manifests refer to.

    Returns the hashes by path, and the reason for each directory that is unavailable.
    """
    result = dict[str, bytes]()
    lacks = dict[str, MissingFileReason]()
    builds_by_path: dict[str, list[ReferencedFile]] = {}
    for reference in references:
        if reference.dockerfile:
            builds_by_path.setdefault(reference.path, []).append(reference)
    for path, builds in builds_by_path.items():
        try:
            for build in builds:
                _check_build_paths(build)
            result[path] = _scan_build_context(
                path, [reference.dockerfile for reference in builds], is_hotfix
            ).content_hash.encode()
        except Unprocessable as error:
            lacks[path] = MissingFileReason(error.what, error.hint)
        except OSError as error:
            lacks[path] = MissingFileReason(
                f"cannot read `{error.filename or path}`: {error.strerror}"
            )
    return result, lacks


def get_build_contexts(files: Iterable[str]) -> dict[str, LocalBuildContext]:
    """Return the scanned build contexts among the files of a request, by their directories."""
    return {name: _scanned_contexts[name] for name in files if name in _scanned_contexts}


def upload_build_contexts(settings: CliSettings, files: Mapping[str, str | bytes]) -> None:
    """Upload the build contexts among `files` that the cluster does not have yet."""
    build_contexts = get_build_contexts(files).values()
    if build_contexts:
        run_with_client(
            settings, lambda client: _upload_missing_contexts(settings, client, build_contexts)
        )


def _check_build_paths(build: ReferencedFile) -> None:
    """Raise Unprocessable if an image build's context or Dockerfile is outside the manifest's git
    repository.

    Without a repository, they must be inside the manifest's directory.
    """
    directory = Path(build.file).parent
    root = repository_root(directory)
    if root is not None:
        check_context_inside_root(root, Path(build.path), [build.dockerfile])
        return
    try:
        check_context_inside_root(directory, Path(build.path), [build.dockerfile])
    except Unprocessable as error:
        raise Unprocessable(
            error.what,
            hint="without a git repository, builds are limited to the "
            "manifest's directory; run git init at the top of the project",
        ) from error


def _scan_build_context(
    path: str, dockerfiles: Collection[str], is_hotfix: bool
) -> LocalBuildContext:
    directory = Path(path)
    if is_hotfix:
        check_context_is_complete(directory, dockerfiles)
    if not directory.is_dir():
        raise Unprocessable(
            f"build context `{path}` not found",
            hint="set `context` to a directory, relative to the manifest",
        )
    for dockerfile in dockerfiles:
        if not (directory / dockerfile).is_file():
            raise Unprocessable(
                f"`{dockerfile}` not found in `{path}`",
                hint="generate one with mill new, or set `dockerfile` to its name",
            )
    context_class = HotfixBuildContext if is_hotfix else LocalBuildContext
    _scanned_contexts[path] = context_class(directory, dockerfiles)
    return _scanned_contexts[path]


async def _upload_missing_contexts(
    settings: CliSettings, client: Client, build_contexts: Iterable[LocalBuildContext]
) -> None:
    for build_context in build_contexts:
        progress = PushProgress(settings, "build context", activity="uploading")
        pusher = client.create_image_uploader(
            build_context_repository_name(build_context.content_hash), progress.add_sent_bytes
        )
        if await pusher.repository_exists():
            continue
        async with progress.report_in_background():
            digest, size = await pusher.upload_blob(build_context.stream_chunks)
            await pusher.upload_blob(lambda: iter([EMPTY_CONFIG]))
            name, body = build_context_manifest(digest, size)
            progress.activity = "storing in the cluster"
            await pusher.upload_manifest(name, MANIFEST_MEDIA_TYPE, body)
