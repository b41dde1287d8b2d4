"""Measure how much of BuildKit's cache one build needs."""

from __future__ import annotations

from collections.abc import Sequence

import grpc

from reconciler.executor.builds.generated import control_pb2 as pb

MEASURE_TIMEOUT_S = 10.0
"""BuildKit walks the files of each new layer. The result is only used in a warning."""


async def measure_cache_use(address: str, started_ns: int) -> int:
    """Return the bytes of cache that builds have used since a time, or 0 if that is unknown.

    Call it right after a build, because BuildKit starts its garbage collection a second later.
    """
    async with grpc.aio.insecure_channel(
        address, options=[("grpc.use_local_subchannel_pool", 1)]
    ) as control:
        disk_usage: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = control.unary_unary(
            "/moby.buildkit.v1.Control/DiskUsage"
        )
        try:
            response = await disk_usage(b"", timeout=MEASURE_TIMEOUT_S)
        except grpc.aio.AioRpcError:
            return 0
    return sum_used_records(pb.DiskUsageResponse.FromString(response).record, started_ns)


def sum_used_records(records: Sequence[pb.UsageRecord], started_ns: int) -> int:
    """Return the size of the records that were used since a time, with the layers below them."""
    uncounted = {record.ID: record for record in records}
    pending = [r.ID for r in records if r.InUse or r.LastUsedAt.ToNanoseconds() >= started_ns]
    total_bytes = 0
    while pending:
        if record := uncounted.pop(pending.pop(), None):
            total_bytes += record.Size
            pending += record.Parents
    return total_bytes
