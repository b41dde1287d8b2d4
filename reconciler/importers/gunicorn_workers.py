"""Recognize gunicorn's sync workers, which expect a proxy that buffers requests and responses."""

from __future__ import annotations

import posixpath
import re

from reconciler.importers.manifest_writer import ImportedService
from reconciler.importers.project.directory import ProjectDirectory, read_code

_CONCURRENT_WORKER_RE = re.compile(r"\bthreads\W+(?!1\b)\w|(\s-k|worker.class)\W*(?!sync\b)\w")
SYNC_WORKERS_TODO = (
    "gunicorn has sync workers, and the ingress does not buffer. Each slow upload or download "
    "occupies a worker, and is cut off at gunicorn's timeout.\n"
    "If the code is thread-safe, add to gunicorn's options:\n"
    "  --threads 8\n"
    "Otherwise, add workers, and raise --timeout from 30 seconds to the longest transfer."
)


def has_sync_workers(
    start: str, settings: str, directory: ProjectDirectory, context: str = "."
) -> bool:
    """Return True if gunicorn runs, and nothing gives it threads or another class of worker.

    `start` holds the command and its scripts, and `settings` any text that sets GUNICORN_CMD_ARGS.
    `context` is the directory that the image is built from.
    """
    lines = re.findall(r"\bgunicorn(?![\w./-]).*", _to_plain_words(start))
    if not lines:
        return False
    lines += re.findall(r"GUNICORN_CMD_ARGS.*", _to_plain_words(f"{start}\n{settings}"))
    options = " ".join(lines)
    named = re.search(r"\s(?:-c|--config)[= ]*(\S+)", options)
    path = named[1] if named else "gunicorn.conf.py"
    if path.startswith("python:"):
        path = f"{path.removeprefix('python:').replace('.', '/')}.py"
    config = read_image_file(directory, context, path)
    return not _CONCURRENT_WORKER_RE.search(f"{options}\n{config}")


def add_sync_workers_todo(service: ImportedService, dockerfile: str, context: str) -> None:
    """Add a TODO to an imported service if its route leads to gunicorn's sync workers."""
    if not any(block.kind == "route" for block in service.block.blocks):
        return
    instructions = re.findall(r"(?mi)^[ \t]*(ENTRYPOINT|CMD)\s(.*)", _to_plain_words(dockerfile))
    defaults = {keyword.upper(): words for keyword, words in instructions}
    entrypoint = " ".join(service.get_setting_strings("entrypoint"))
    command = " ".join(service.get_setting_strings("command"))
    if not entrypoint:
        entrypoint = defaults.get("ENTRYPOINT", "")
        command = command or defaults.get("CMD", "")
    start = f"{entrypoint} {command}"
    directory = service.project.beside
    scripts = [read_image_file(directory, context, word) for word in start.split()[:3]]
    settings = f"{dockerfile}\nGUNICORN_CMD_ARGS {service.variables.get('GUNICORN_CMD_ARGS')}"
    if has_sync_workers("\n".join((start, *scripts)), settings, directory, context):
        service.block.add_todo(SYNC_WORKERS_TODO)


def _to_plain_words(text: str) -> str:
    """Join continued lines, and remove the punctuation of quoted words and JSON lists."""
    return re.sub(r"""\\\r?\n|["',\[\]]""", " ", text)


def read_image_file(directory: ProjectDirectory, context: str, path: str) -> str:
    """Return the code of the project's file whose path is the longest end of a path in an image."""
    parts = posixpath.normpath(path).strip("/").split("/")
    paths = (posixpath.normpath(posixpath.join(context, *parts[i:])) for i in range(len(parts)))
    return next(filter(None, (read_code(directory, candidate) for candidate in paths)), "")
