"""Encode a spec as the commands that store it in the log. Pure."""

from __future__ import annotations

from reconciler.fsm.commands import SpecKind, StoreSpec
from reconciler.language.spec import TaskSpec, Workload, encode_canonical_spec

SPEC_PART_BYTES = 240 * 1024
"""The chunk size of a spec in the log. It stays under 256 KiB including the command's overhead."""


def build_store_spec_commands(key: str, spec: Workload) -> list[StoreSpec]:
    """Split the spec with the hash `key` into StoreSpec commands that each fit a log entry."""
    data = encode_canonical_spec(spec)
    chunks = [
        data[offset : offset + SPEC_PART_BYTES] for offset in range(0, len(data), SPEC_PART_BYTES)
    ]
    kind: SpecKind = "task" if isinstance(spec, TaskSpec) else "service"
    return [
        StoreSpec(key, part, len(chunks), chunk, kind=kind) for part, chunk in enumerate(chunks)
    ]
