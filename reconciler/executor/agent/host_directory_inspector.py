"""Inspect a host directory in a child process, because a dead file server blocks `stat` forever.

Usage: host_directory_inspector.py PATH MOUNT PARENT. Prints one JSON object with the three resolved
paths and the `holder`, which is the mount that PATH is on, or with `error`. It runs without
site-packages, so it imports only the standard library.
"""

from __future__ import annotations

import json
import os
import re
import sys


def list_mount_points() -> set[str]:
    """Return all mount points, including bind mounts. An automounter's trigger does not count."""
    points = set()
    with open("/proc/self/mounts", "rb") as mounts:  # pathlib is slow to import
        for line in mounts:
            _, point, kind, *_ = line.split(b" ")
            if kind != b"autofs":
                unescaped = re.sub(rb"\\([0-7]{3})", lambda code: bytes([int(code[1], 8)]), point)
                points.add(os.fsdecode(unescaped))
    return points


def inspect_directory(path: str, mount: str, parent: str) -> dict[str, str]:
    """Return the paths with their links resolved, or the reason why `path` cannot be used."""
    error = ""
    try:
        os.statvfs(f"{path}/.")  # triggers an automount, and asks the server instead of a cache
    except OSError as failure:
        error = f"cannot open {path}: {failure.strerror}"
    points = list_mount_points()
    if mount and os.path.realpath(mount) not in points:
        return {"error": f"nothing is mounted at {mount}", "missing": mount}
    if error:
        return {"error": error}
    paths = {"path": path, "mount": mount, "parent": parent}
    resolved = {key: value and os.path.realpath(value) for key, value in paths.items()}
    holders = (point for point in points if f"{resolved['path']}/".startswith(f"{point}/"))
    return resolved | {"holder": max(holders, key=len, default="")}


if __name__ == "__main__":
    json.dump(inspect_directory(*sys.argv[1:]), sys.stdout)
