"""Compare unpacked image layers with their blobs, and rewrite the files that differ.

A layer cannot be deleted while a container or another layer is based on it, so it is repaired in
place. Files keep their inodes, and with them their hard links.
"""

from __future__ import annotations

import asyncio
import filecmp
import os
import shutil
import stat
from collections.abc import AsyncIterator
from pathlib import Path

import msgspec

from reconciler.errors import MillError
from reconciler.executor.containerd import pull
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.rootfs import SnapshotLayers
from reconciler.util.linux_syscalls import syncfs


class ImageRepair(msgspec.Struct, frozen=True):
    """The result for one image. With an `error`, the image's condition is unknown."""

    image: str
    digest: str
    repaired_files: int = 0
    error: str = ""


async def repair_images(client: ContainerdClient) -> AsyncIterator[ImageRepair]:
    """Repair each unpacked image of a node. A shared layer is checked once."""
    counts: dict[str, int] = {}
    for record in await pull.list_images(client):
        try:
            layers = await pull.list_image_layers(client, record)
            chain = pull.compute_chain_ids([layer.diff_id for layer in layers])
            for layer, parent, chain_id in zip(layers, ["", *chain], chain, strict=False):
                if chain_id not in counts:
                    counts[chain_id] = await _repair_layer(client, layer, parent, chain_id)
        except (MillError, OSError) as error:
            yield ImageRepair(record.image, record.digest, error=str(error))
        else:
            yield ImageRepair(record.image, record.digest, sum(counts[name] for name in chain))


async def _repair_layer(
    client: ContainerdClient, layer: pull.ImageLayer, parent: str, chain_id: str
) -> int:
    async with (
        client.hold_gc_lease("repair") as lease,
        pull.temporary_snapshot(client, lease, chain_id) as (_, child_mounts),
        pull.temporary_snapshot(client, lease, parent) as (_, mounts),
    ):
        intact = await pull.extract_layer(client, lease, layer, mounts)
        unpacked = SnapshotLayers(child_mounts).directories[1]
        return await asyncio.to_thread(_rewrite_differing_files, intact, unpacked)


def _rewrite_differing_files(intact: Path, unpacked: Path) -> int:
    """Return the number of rewritten files. Both trees come from the same verified archive, so a
    path without symlinks in one has none in the other.
    """
    count = 0
    for directory, _, names in os.walk(intact):
        for name in names:
            source = Path(directory, name)
            target = unpacked / source.relative_to(intact)
            status = source.lstat()
            if not stat.S_ISREG(status.st_mode):
                continue
            if not target.exists() or not filecmp.cmp(source, target, shallow=False):
                shutil.copyfile(source, target)
                os.chown(target, status.st_uid, status.st_gid)
                shutil.copystat(source, target)
                count += 1
    if count:
        syncfs(unpacked)
    return count
