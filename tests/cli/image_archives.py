from __future__ import annotations

import io
import json
import tarfile
from pathlib import Path

from tests.images.build import digest_of
from tests.images.compile import HOST_ARCH

LAYERS = [b"first layer" * 100, b"second layer" * 100]


def write_docker_archive(
    path: Path, names: list[str], layers: list[bytes] | None = None, arch: str = HOST_ARCH
) -> Path:
    """Write an archive like `docker save` does: uncompressed layers, with manifest.json last."""
    layer_data = LAYERS if layers is None else layers
    config = json.dumps(
        {
            "architecture": arch,
            "os": "linux",
            "rootfs": {"diff_ids": [digest_of(layer) for layer in LAYERS]},
        }
    ).encode()
    entries = [
        {
            "Config": "config.json",
            "RepoTags": [name] if name else None,
            "Layers": [f"{n}/layer.tar" for n in range(len(layer_data))],
        }
        for name in names
    ]
    files = {f"{n}/layer.tar": layer for n, layer in enumerate(layer_data)} | {
        "config.json": config,
        "manifest.json": json.dumps(entries).encode(),
    }
    with tarfile.open(path, "w") as tar:
        for name, data in files.items():
            entry = tarfile.TarInfo(name)
            entry.size = len(data)
            tar.addfile(entry, io.BytesIO(data))
    return path
