"""Detect a built image with layers that BuildKit cached before a rebuild or a secret's change.

`--no-cache` adds results to the cache and removes none, so the files of an earlier commit or a
preview still find their old layers. An image's history has the time when each layer was made.
"""

from __future__ import annotations

from datetime import datetime

import msgspec

from reconciler.errors import MillError
from reconciler.executor.builds.buildkit import BuildJob
from reconciler.executor.containerd.content_store import read_blob
from reconciler.oci.image import UnusableImageError, parse_image_or_artifact_manifest

_EPOCH_ARG = "SOURCE_DATE_EPOCH"
"""With this argument, BuildKit replaces the times in the history."""
_REPEATED_STEPS = ("RUN", "COPY", "ADD")
"""The steps that `--no-cache` runs again. The layer of a `WORKDIR` stays cached."""
_PADDING_COMMENT = "buildkit.exporter.image.v0"


class _HistoryEntry(msgspec.Struct):
    created: datetime | None = None
    created_by: str = ""
    comment: str = ""
    empty_layer: bool = False


class _RootFilesystem(msgspec.Struct):
    diff_ids: list[str] | None = None


class _LayeredConfig(msgspec.Struct):
    rootfs: _RootFilesystem


class _BuiltConfig(_LayeredConfig):
    history: list[_HistoryEntry] | None = None


async def may_have_layers_before(job: BuildJob, digest: str, cutoff_ms: int) -> bool:
    """Return True if a finished build has used a layer from before a time, or if that is unknown.

    The layers of its base image do not count.
    """
    if job.no_cache or not cutoff_ms:
        return False
    if _EPOCH_ARG in job.args or _EPOCH_ARG.encode() in (job.context.dockerfile or b""):
        return False  # otherwise no build could ever use the cache again
    try:
        times = await _list_times_of_own_layers(job, digest)
    except (MillError, UnusableImageError, msgspec.DecodeError, UnicodeError):
        return True
    return any(time.timestamp() * 1000 < cutoff_ms for time in times)


async def _list_times_of_own_layers(job: BuildJob, digest: str) -> list[datetime]:
    manifest = parse_image_or_artifact_manifest(await read_blob(job.client, digest))
    body = await read_blob(job.client, manifest.config.digest)
    config = msgspec.json.decode(body, type=_BuiltConfig)
    layers = config.rootfs.diff_ids or []
    inherited = 0
    for image in job.bases.resolved:
        for body in await job.bases.read_configs(image):
            base = msgspec.json.decode(body, type=_LayeredConfig).rootfs.diff_ids or []
            if layers[: len(base)] == base:
                inherited = max(inherited, len(base))
    entries = [entry for entry in config.history or () if not entry.empty_layer]
    # If the base image has no history, BuildKit pads the end. The times still follow the layers.
    steps = [entry.created_by for entry in entries if entry.comment != _PADDING_COMMENT]
    return [
        entry.created
        for entry, step in zip(reversed(entries[inherited:]), reversed(steps), strict=False)
        if entry.created and step.startswith(_REPEATED_STEPS)
    ]
