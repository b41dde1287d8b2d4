"""Find and read the manifest files that a command line names."""

from __future__ import annotations

import shlex
from collections.abc import Sequence
from pathlib import Path
from typing import BinaryIO

from reconciler.errors import Malformed
from reconciler.language.source_text_and_errors import MAX_MANIFEST_BYTES
from reconciler.util.jvm_build_files import has_jvm_build_file_name, is_jvm_build_file
from reconciler.util.text import transcode_to_utf8

DEFAULT_MANIFEST_FILE = "mill.mill"
COMPOSE_FILE_NAMES = ("compose.yaml", "compose.yml", "docker-compose.yaml", "docker-compose.yml")
JSON_IGNORED_WARNING = "--json has no effect, because standard output carries the manifest"
_YAML_SUFFIXES = (".yml", ".yaml")


def read_manifest_files(paths: Sequence[str]) -> dict[str, bytes]:
    """Read the given manifests, and every `*.mill` file of a given directory, keyed by name.

    Without paths, reads `mill.mill`, or else every `*.mill` in the current directory. Reads at most
    one byte over the size limit of each file.
    """
    if not paths:
        paths = [DEFAULT_MANIFEST_FILE] if Path(DEFAULT_MANIFEST_FILE).is_file() else ["."]
    files: dict[str, bytes] = {}
    for path in paths:
        for file in _list_manifest_files(Path(path)):
            files[str(file)] = read_manifest_file(file)
    return files


def _list_manifest_files(path: Path) -> list[Path]:
    if not path.is_dir():
        if path.suffix in _YAML_SUFFIXES and path.is_file():
            raise Malformed(
                f"{path} is not a .mill file",
                hint="convert a Compose file with: "
                + shlex.join(["mill", "import", str(path), "-o", f"{path.stem}.mill"]),
            )
        return [path]
    files = sorted(file for file in path.glob("*.mill") if is_manifest_file(file))
    if not files:
        location = "in the current directory" if str(path) == "." else f"in {path}"
        compose_file = next((name for name in COMPOSE_FILE_NAMES if (path / name).is_file()), None)
        raise Malformed(
            f"no .mill file found {location}",
            hint="specify one with -f PATH"
            if compose_file is None
            else f"convert {compose_file} with: mill import -o app.mill "
            + shlex.quote(str(path / compose_file)),
        )
    return files


def is_manifest_file(path: Path) -> bool:
    return path.is_file() and not (
        has_jvm_build_file_name(path.name)
        and is_jvm_build_file(path.name, read_manifest_file(path))
    )


def read_manifest_file(path: Path) -> bytes:
    try:
        with path.open("rb") as file:
            return read_manifest_stream(file)
    except OSError as error:
        raise Malformed(
            f"cannot read {path}: {error.strerror}",
            hint="specify a .mill file or a directory of .mill files",
        ) from error


def read_manifest_stream(stream: BinaryIO) -> bytes:
    return transcode_to_utf8(stream.read(MAX_MANIFEST_BYTES + 1))
