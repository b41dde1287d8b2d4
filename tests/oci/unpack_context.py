"""Test helper that unpacks a build context to disk, as a builder would receive it."""

from __future__ import annotations

import io
import tarfile
from pathlib import Path

from reconciler.language.source_text_and_errors import transcode_to_utf8
from reconciler.oci.build_context import verify_and_repack_build_context


def unpack_context(
    data: bytes, directory: Path, context_hash: str, dockerfile: str = "Dockerfile"
) -> None:
    """Verify a packed build context, and extract it into `directory`."""
    archive = b"".join(
        verify_and_repack_build_context(
            io.BytesIO(data), context_hash, dockerfile, transcode_to_utf8
        )
    )
    with tarfile.open(
        fileobj=io.BytesIO(archive), encoding="utf-8", errors="surrogateescape"
    ) as tar:
        tar.extraction_filter = lambda member, _: member  # safe: the test created the archive
        tar.extractall(directory)
