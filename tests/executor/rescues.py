"""Make rescues from directories that stand for a container's layers."""

from __future__ import annotations

import os
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from pathlib import Path, PurePosixPath

from reconciler.executor.containerd.file_rescue import keep_found_data
from reconciler.executor.containerd.rescue_record import Rescue
from reconciler.executor.containerd.written_files import WrittenFileSearch

Files = Mapping[str, str | Path]
"""The text of each file, or the target of a link."""


def write_files(directory: Path, files: Files) -> None:
    directory.mkdir(exist_ok=True)
    for name, content in files.items():
        (directory / name).parent.mkdir(parents=True, exist_ok=True)
        if isinstance(content, Path):
            (directory / name).symlink_to(content)
        else:
            (directory / name).write_text(content)


def read_files(directory: Path) -> dict[str, str]:
    paths = (path for path in directory.rglob("*") if path.is_file() and not path.is_symlink())
    return {str(path.relative_to(directory)): path.read_text() for path in paths}


def _mark_time(directory: Path) -> int:
    """Return the time, once the coarser clock of the file system has passed it."""
    now_ns = time.time_ns()
    while directory.stat().st_ctime_ns <= now_ns:
        directory.touch()
    return now_ns


def rescue_files(
    scratch: Path,
    rescues: Path,
    written: Files,
    *,
    image: Mapping[str, str] = {},
    at_start: Mapping[str, str] = {},
    at_restart: Mapping[str, str] = {},
    while_healthy: Callable[[Path], object] = lambda _file: None,
    on_restart: Callable[[Path], object] = lambda _file: None,
    modified_at: int | None = None,
    mounts: Sequence[str] = (),
    workdir: str = "/app",
) -> list[Rescue]:
    """Return the rescues of a container of `web` that wrote `written` while it was healthy.

    `while_healthy` is called with each file of the first start, and a later start calls
    `on_restart` with each file. `modified_at` backdates the written files.
    """
    root = Path(tempfile.mkdtemp(dir=scratch))
    write_files(root / "image", {"app/main.py": "code", **image})
    write_files(root / "top", at_start)
    changes = [_mark_time(root)]
    write_files(root / "top", written)
    for name in at_start:
        while_healthy(root / "top" / name)
    for name in written if modified_at else ():
        os.utime(root / "top" / name, (modified_at, modified_at))
    changes.append(_mark_time(root))
    write_files(root / "top", at_restart)
    for name in (*at_start, *written, *at_restart):
        on_restart(root / "top" / name)
    changes.append(_mark_time(root))
    search = WrittenFileSearch(
        [root / "top", root / "image"],
        PurePosixPath(workdir),
        set(map(PurePosixPath, mounts)),
        changes,
    )
    now_ms = time.time_ns() // 1_000_000
    template = Rescue(id=root.name, service="web", alloc="web-1", path="/", since_ms=now_ms)
    return list(keep_found_data(search, root / "top", rescues, template))
