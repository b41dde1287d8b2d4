"""List the files of image layers, to compare them with what was expected."""

from __future__ import annotations

import io
import tarfile
from collections.abc import Iterable
from typing import NamedTuple

import httpx


class ListedFile(NamedTuple):
    """A file with its content, a symlink with its target, or a directory."""

    kind: str
    mode: int
    data: bytes = b""
    owner: tuple[int, int] = (0, 0)


def list_archives(archives: Iterable[bytes]) -> dict[str, ListedFile]:
    """Return the members of tar archives by path."""
    files = {}
    for archive in archives:
        with tarfile.open(fileobj=io.BytesIO(archive)) as tar:
            for member in tar:
                kind = "directory" if member.isdir() else "link"
                data = member.linkname.encode()
                if member.isreg():
                    kind = "file"
                    data = tar.extractfile(member).read()
                files[member.name] = ListedFile(kind, member.mode, data, (member.uid, member.gid))
    return files


async def list_built_image(registry: httpx.AsyncClient, digest: str) -> dict[str, ListedFile]:
    """Return the files of an image that the cluster has built."""
    manifest = (await registry.get(f"/v2/mill.built/manifests/{digest}")).raise_for_status().json()
    layers = [
        (await registry.get(f"/v2/mill.built/blobs/{layer['digest']}")).raise_for_status().content
        for layer in manifest["layers"]
    ]
    return list_archives(layers)
