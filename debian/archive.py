"""Write a Debian package, in the format of deb(5), without dpkg."""

from __future__ import annotations

import shutil
import tarfile
import tempfile
import time
from pathlib import Path

ZSTD_LEVEL = 6
"""Level 3 makes the file 7% larger, and level 9 saves 2% for half as much time again."""


def write_deb(control_dir: Path, data_dir: Path, deb_path: Path) -> None:
    """Pack the control files and the installed files. `deb_path` appears only once it is whole."""
    deb_path.parent.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(prefix=".mill-", dir=deb_path.parent) as directory:
        version = Path(directory, "debian-binary")
        version.write_text("2.0\n")
        control = _write_tar(control_dir, Path(directory, "control.tar.zst"))
        data = _write_tar(data_dir, Path(directory, "data.tar.zst"))
        _write_ar([version, control, data], Path(directory, "deb")).replace(deb_path)


def _write_tar(directory: Path, path: Path) -> Path:
    # dpkg does not read the extended headers of tarfile's default format.
    with tarfile.open(path, "w:zst", level=ZSTD_LEVEL, format=tarfile.GNU_FORMAT) as tar:
        tar.add(directory, ".", filter=_reset_permissions)
    return path


def _reset_permissions(member: tarfile.TarInfo) -> tarfile.TarInfo:
    """Give a file to root, with a mode that does not depend on the builder's umask."""
    mode = 0o755 if member.mode & 0o100 else 0o644
    return member.replace(mode=mode, uid=0, gid=0, uname="root", gname="root", deep=False)


def _write_ar(members: list[Path], path: Path) -> Path:
    with path.open("wb") as archive:
        archive.write(b"!<arch>\n")
        for member in members:
            size = member.stat().st_size
            header = f"{member.name:<16}{int(time.time()):<12}{0:<6}{0:<6}{100644:<8}{size:<10}`\n"
            archive.write(header.encode())
            with member.open("rb") as file:
                shutil.copyfileobj(file, archive)
            archive.write(b"\n" * (size % 2))
    return path
