"""A process that packs or extracts a tar archive in a container, so images need no `tar`.

`python -m reconciler.executor.agent.file_copy_worker give|take ROOT PATH UID GID`, optionally with
`--inherit-owner`. It calls chroot, so that the container's symlinks cannot reach the host's files.
All modules are loaded first, because a later import or user name lookup would run code from the
container.
"""

from __future__ import annotations

import bz2  # noqa: F401  # tarfile imports this for compressed archives
import gzip  # noqa: F401  likewise
import lzma  # noqa: F401  likewise
import os
import sys
import zlib  # noqa: F401  likewise

from reconciler.util.tarstream import TarStreamError, extract_tar_stream, pack_to_tar_stream


def main(arguments: list[str]) -> int:
    """Pack or extract a tar archive inside a container's root directory, and return the exit code.

    Returns 0 on success; otherwise writes the reason to standard error and returns 1.
    """
    direction, root, path, uid, gid, *options = arguments
    sys.meta_path.clear()  # make any further import fail
    try:
        os.chroot(root)
        os.chdir("/")
        os.umask(0)
        if direction == "give":
            pack_to_tar_stream(path, sys.stdout.buffer)
            sys.stdout.flush()
        else:
            owner = (int(uid), int(gid))
            # An image that starts as root usually runs its app as the directory's owner.
            if owner[0] == 0 or "--inherit-owner" in options:
                owner = _find_inherited_owner(path) or owner
            extract_tar_stream(sys.stdin.buffer, path, owner)
    except TarStreamError as error:
        os.write(2, str(error).encode(errors="replace"))
        return 1
    except OSError as error:
        os.write(2, f"{error.strerror or error}".encode(errors="replace"))
        return 1
    return 0


def _find_inherited_owner(path: str) -> tuple[int, int] | None:
    """Return the owner of the directory that receives a copy to `path`, or None if that is root.

    Root can write any file, so the container's user is then the better owner.
    """
    directory = os.path.realpath(path)
    while not os.path.isdir(directory):
        directory = os.path.dirname(directory)
    status = os.stat(directory)
    return (status.st_uid, status.st_gid) if status.st_uid else None


if __name__ == "__main__":
    code = main(sys.argv[1:])
    os._exit(code)  # skip exit handlers, which might import modules
