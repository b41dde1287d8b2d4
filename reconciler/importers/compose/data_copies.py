"""Advise on moving an imported service's existing data into its volume."""

from __future__ import annotations

import re
import shlex

_PLAIN_FILES_RE = re.compile(r"/(logs?|uploads?|media|static|public|cache)(/|$)")
_REPLACE_SCRIPT = (
    "rm -rf ..new; mkdir ..new; tar -C ..new -xzf -; rm -rf ./* .[!.]*; cp -al ..new/. .; "
    "rm -rf ..new"
)
"""Replaces the current directory's contents, but only after the whole archive is unpacked.

Without gzip, tar would accept an archive that breaks off between two files, such as before a WAL
file. Neither pattern matches `..new`, and hard links need no further space.
"""


def advise_on_copying(
    workload: str, source: str, target: str, *, replicas: int, can_replace: bool
) -> str:
    """Return the end of a sentence, with commands that copy the directory `source` to a volume.

    The directory is often on another machine, so mill cannot check it for an embedded database.
    """
    home, path = re.findall(r"(?s)^(~/)?(.*)", source.rstrip("/"))[0]
    directory = home + shlex.quote(path)
    advice = (
        "copy it once the service is running:\n"
        f"  mill cp {directory}/. {workload}:{shlex.quote(target)}"
    )
    if _PLAIN_FILES_RE.search(target):
        return advice
    if not can_replace:
        return (
            f"{advice}\nFor a database such as SQLite, adapt the commands in docs/guides/import.md."
        )
    script = shlex.quote(f"cd {shlex.quote(target)}; {_REPLACE_SCRIPT}")
    archive = "~/mill-copy.tgz"
    return (
        f"{advice}\nFor a database such as SQLite, stop the old app and all other users of this "
        "volume, and replace its contents instead:\n"
        f"  tar -C {directory} -czf {archive} . &&\n"
        f"  mill scale {workload}=0 &&\n"
        f"  mill run {workload} --volumes --entrypoint sh -- -ec {script} < {archive} &&\n"
        f"  mill scale {workload}={replicas} && rm {archive}"
    )
