"""Check that a correctly configured app gets no warning about files outside its volumes."""

from __future__ import annotations

from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.calls.services import ShowService
from tests.end_to_end.conftest import EndToEndCluster, eventually


def assert_no_rescue_warning(status: str) -> None:
    assert "a removed container" not in status, status


async def stop_services_and_check_warnings(cluster: EndToEndCluster) -> None:
    """Remove every container first, because mill searches a container only then."""
    async with cluster.client() as client:
        for row in (await client.call(ShowStatus())).services:
            async for _ in client.scale(row.name, 0):
                pass

            async def has_stopped(name: str = row.name) -> bool:
                return not (await client.call(ShowService(name))).allocations

            try:
                await eventually(has_stopped, 180)
            except TimeoutError:
                raise TimeoutError(
                    f"not stopped: {await client.call(ShowService(row.name))}"
                ) from None
        assert_no_rescue_warning("\n".join((await client.call(ShowStatus())).warnings))
