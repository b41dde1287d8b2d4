"""Read a service's Dockerfile: its base images, its ports, and where it puts the build context."""

from __future__ import annotations

import fnmatch
import posixpath
import re
from typing import NamedTuple

from reconciler.importers.manifest_writer import ImportedService

_MAX_COPIES = 1_000
"""Limits the copies of a stage, which can double with each `COPY --from`."""
_MAX_READ_FILES = 50
_VARIABLE_RE = re.compile(r"\$(?:\{(\w+)(?::?-([^}]*))?\}|(\w+))")


class _Copy(NamedTuple):
    """A path of the build context, and its path in the image."""

    source: str
    target: str


class _Stage(NamedTuple):
    workdir: str
    copies: tuple[_Copy, ...]
    variables: dict[str, str]


def build_context(service: ImportedService) -> str:
    """Return the directory that a service builds, relative to the Compose file."""
    return posixpath.normpath(service.get_setting_text("build", "context") or ".")


def _dockerfile_path(service: ImportedService) -> str:
    name = service.get_setting_text("build", "dockerfile") or "Dockerfile"
    return posixpath.normpath(posixpath.join(build_context(service), name))


def read_dockerfile(service: ImportedService) -> str:
    """Return the service's Dockerfile up to the end of its target stage, or "" if there is none."""
    if service.get_yaml_node("build") is None:
        return ""
    text = (
        service.get_setting_text("build", "dockerfile_inline")
        or service.project.beside.read_text(_dockerfile_path(service))
        or ""
    )
    target = re.escape(service.get_setting_text("build", "target"))
    stage = target and re.search(rf"(?mi)^[ \t]*FROM\s.*\sAS[ \t]+{target}\s*$", text)
    following = stage and re.compile(r"(?mi)^[ \t]*FROM\s").search(text, stage.end())
    return text[: following.start()] if following else text


def dockerfile_base_images(service: ImportedService) -> list[str]:
    """Return the FROM images of the service's Dockerfile, if it can be read."""
    return re.findall(r"(?mi)^\s*FROM\s+(?:--\S+\s+)?(\S+)", read_dockerfile(service))


def read_default_command(service: ImportedService) -> tuple[str, str]:
    """Return the ENTRYPOINT and CMD of the Dockerfile's last stage as words, or "" for each."""
    text = re.sub(r"\\[ \t]*\r?\n", " ", read_dockerfile(service))
    stage = re.split(r"(?mi)^[ \t]*FROM\s", text)[-1]
    values = {
        keyword.upper(): re.sub(r'^\[\s*"|"\s*,\s*"|"\s*\]$', " ", value).strip()
        for keyword, value in re.findall(r"(?mi)^[ \t]*(ENTRYPOINT|CMD)[ \t]+(.*\S)", stage)
    }
    return values.get("ENTRYPOINT", "").removeprefix("[]"), values.get("CMD", "")


def read_copied_files(service: ImportedService) -> dict[str, str]:
    """Return the text of the files that the Dockerfile copies, by their path in the image.

    Of a directory, only the files directly in it are read.
    """
    files = service.project.beside
    texts = {}
    for source, target in _read_copies(service):
        path = posixpath.normpath(posixpath.join(build_context(service), source))
        for name in (files.list_directory(path) or ("",))[:_MAX_READ_FILES]:
            if (text := files.read_text(posixpath.normpath(f"{path}/{name}"))) is not None:
                texts[posixpath.normpath(f"{target}/{name}")] = text
    return texts


def find_image_paths(service: ImportedService, path: str) -> list[str]:
    """Return where the service's image has the project's file or directory `path`."""
    relative = relative_to(path, build_context(service))
    if relative is None or _is_ignored(service, relative):
        return []
    return [
        posixpath.normpath(posixpath.join(copy.target, rest))
        for copy in _read_copies(service)
        if (rest := relative_to(relative, copy.source)) is not None
    ]


def is_copied_to(service: ImportedService, path: str, target: str) -> bool:
    """Return True if the image has the project's directory `path` at `target`.

    For the build context itself, a subdirectory is enough, because Dockerfiles often copy only
    those that hold code.
    """
    if target in find_image_paths(service, path):
        return True
    return path == build_context(service) and any(
        copy.target == f"{target}/{copy.source}" and _is_directory(service, copy.source)
        for copy in _read_copies(service)
    )


def relative_to(path: str, directory: str) -> str | None:
    """Return `path` relative to `directory`, or None if it is outside. Both are normalized."""
    if path == directory:
        return "."
    if directory == ".":
        return None if path.split("/", maxsplit=1)[0] in ("", "..") else path
    prefix = directory.rstrip("/") + "/"
    return path.removeprefix(prefix) if path.startswith(prefix) else None


def _is_directory(service: ImportedService, source: str) -> bool:
    path = posixpath.normpath(posixpath.join(build_context(service), source))
    return source == "." or service.project.beside.list_directory(path) is not None


def _is_ignored(service: ImportedService, path: str) -> bool:
    """Return True if `.dockerignore` excludes a path of the build context. The last match wins."""
    files = service.project.beside
    text = files.read_text(f"{_dockerfile_path(service)}.dockerignore") or files.read_text(
        posixpath.normpath(f"{build_context(service)}/.dockerignore")
    )
    is_ignored = False
    for line in (text or "").splitlines() if path != "." else ():
        pattern = posixpath.normpath(line.strip().lstrip("!")).lstrip("/").removeprefix("**/")
        pattern = pattern.removesuffix("/**").removesuffix("/*")
        if fnmatch.fnmatchcase(path, pattern) or path.startswith(f"{pattern}/"):
            is_ignored = not line.startswith("!")
    return is_ignored


def _read_copies(service: ImportedService) -> tuple[_Copy, ...]:
    """Return what the last stage holds of the build context, also by way of earlier stages."""
    text = re.sub(r"(?m)^[ \t]*#.*\n", "", read_dockerfile(service))
    stages: dict[str, _Stage] = {}
    names: list[str] = []
    stage = _Stage("/", (), {})
    count = 0
    for line in re.sub(r"\\[ \t]*\r?\n", " ", text).splitlines():
        keyword, _, rest = " ".join(line.split()).partition(" ")
        words = re.findall(r'[^\s",\[\]]+', _expand(rest, stage.variables))
        flags = dict(word.partition("=")[::2] for word in words if word.startswith("--"))
        words = [word for word in words if not word.startswith("--")]
        match keyword.upper(), words:
            case "FROM", [base, *alias]:
                parent = stages.get(base.lower(), _Stage("/", (), stage.variables))
                stage = parent._replace(variables=dict(parent.variables))
                names = [str(count), *(name.lower() for name in alias[1:])]
                count = count + 1
            case "ENV", [name, value] if "=" not in name:
                stage.variables[name] = value
            case "ENV" | "ARG", _:
                stage.variables.update(word.partition("=")[::2] for word in words if "=" in word)
            case "WORKDIR", [path]:
                stage = stage._replace(workdir=posixpath.join(stage.workdir, path))
            case "COPY" | "ADD", [*sources, destination]:
                target = posixpath.normpath(posixpath.join(stage.workdir, destination))
                earlier = stages.get(flags.get("--from", "").lower(), _Stage("/", (), {}))
                added = [
                    copy
                    for source in sources
                    for copy in (
                        _copy_from_stage(earlier, source, target)
                        if "--from" in flags
                        else [_copy_from_context(service, source, target, destination)]
                    )
                ]
                stage = stage._replace(copies=(*stage.copies, *added)[:_MAX_COPIES])
            case _:
                pass
        stages |= dict.fromkeys(names, stage)
    return stage.copies


def _expand(text: str, variables: dict[str, str]) -> str:
    return _VARIABLE_RE.sub(
        lambda match: variables.get(match[1] or match[3], match[2] or match[0])[:1024], text
    )


def _copy_from_context(
    service: ImportedService, source: str, target: str, destination: str
) -> _Copy:
    source = posixpath.normpath(source.lstrip("/") or ".")
    if destination.endswith(("/", ".")) and not _is_directory(service, source):
        target = posixpath.join(target, posixpath.basename(source))
    return _Copy(source, target)


def _copy_from_stage(stage: _Stage, source: str, target: str) -> list[_Copy]:
    source = posixpath.normpath(posixpath.join("/", source))
    copies = []
    for copy in stage.copies:
        if (rest := relative_to(copy.target, source)) is not None:
            copies.append(_Copy(copy.source, posixpath.normpath(f"{target}/{rest}")))
        elif (rest := relative_to(source, copy.target)) is not None:
            copies.append(_Copy(posixpath.normpath(f"{copy.source}/{rest}"), target))
    return copies
