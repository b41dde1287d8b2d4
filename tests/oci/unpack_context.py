"""Test helper that unpacks a build context to disk, as BuildKit would receive it."""

from __future__ import annotations

import io
import os
import tempfile
from pathlib import Path

from reconciler.executor.builds.kept_files import KeptCopy
from reconciler.executor.builds.received_context import ReceivedContext
from reconciler.language.spec import ImageBuildSpec
from reconciler.oci.build_context import SYMLINK_MODE


def unpack_context(
    data: bytes, directory: Path, context_hash: str, dockerfile: str = "Dockerfile"
) -> None:
    """Verify a packed build context, and write what the Dockerfile sees into `directory`."""
    build = ImageBuildSpec(content=context_hash, dockerfile=dockerfile)
    directory.mkdir(exist_ok=True)
    with tempfile.TemporaryFile() as spool:
        context = ReceivedContext(io.BytesIO(data), spool, build, KeptCopy())
        for path in sorted(context.visible_paths):
            file = context.files.get(path)
            if file is None:
                (directory / path).mkdir()
            elif file.mode == SYMLINK_MODE:
                os.symlink(b"".join(context.read(path)), directory / path)
            else:
                (directory / path).write_bytes(b"".join(context.read(path)))
                (directory / path).chmod(file.mode & 0o777)
                os.utime(directory / path, ns=(file.mtime_ns, file.mtime_ns))
