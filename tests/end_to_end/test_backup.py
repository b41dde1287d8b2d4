"""A backup file and its passphrase restore a cluster elsewhere, even while the original runs."""

from __future__ import annotations

import asyncio
from pathlib import Path

import pytest

from reconciler.api.calls.backups import DownloadClusterBackup, RestoreClusterFromFile
from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.calls.secrets import SetSecret, ShowSecret
from reconciler.api.calls.services import ListServices
from reconciler.api.calls.sources import AddSource, RemoveSource, ResumeSource, ShowSource
from reconciler.api.client.connection import RequestRejectedError
from reconciler.api.types.rows import SetSecretRequest
from reconciler.api.types.sources import AddSourceRequest
from tests.end_to_end.conftest import EndToEndCluster, eventually, run_cluster
from tests.end_to_end.seed import SEED_MANIFEST, curl, responding_allocs
from tests.git.git_fixtures import GitWorkTree
from tests.images.busybox import find_busybox

pytestmark = [pytest.mark.stored_data, pytest.mark.containers, pytest.mark.timeout(300)]

SECRET = "postgres://clear-text-7f3a@db/app"
PASSPHRASE = "correct horse battery"
MANIFEST_WITH_SPARE_CPU = SEED_MANIFEST.replace("cpu = 1;", "cpu = 0.5;")
"""Leaves capacity for one more service on a single node."""
BUILD_SOURCE_FILES = {
    "app.mill": 'service "shop" {\n  build { }\n  replicas = 1; cpu = 0.1; memory = "64M"\n}\n',
    "Dockerfile": "FROM scratch\nCOPY busybox /bin/\n"
    'ENTRYPOINT ["/bin/busybox", "sleep", "100000"]\n',
}


async def add_built_source(cluster: EndToEndCluster, directory: Path) -> None:
    """Add a source whose service the cluster builds, and wait until it is synced."""
    repository = GitWorkTree(directory)
    (repository.directory / "busybox").write_bytes(find_busybox().read_bytes())
    (repository.directory / "busybox").chmod(0o755)
    repository.commit(BUILD_SOURCE_FILES)
    async with cluster.client() as client:
        await client.call(
            AddSource(AddSourceRequest(name="app", url=f"file://{repository.directory}"))
        )

        async def is_synced() -> bool:
            return (await client.call(ShowSource("app"))).status == "synced"

        await eventually(is_synced, 120.0)


async def test_cluster_restored_from_backup_serves_the_same_services(
    cluster: EndToEndCluster, tmp_path: Path, registry: str
) -> None:
    async with cluster.client() as client:
        await client.call(SetSecret("db.url", SetSecretRequest(SECRET)))
        before = (await client.call(ShowStatus())).index
        await cluster.deploy(MANIFEST_WITH_SPARE_CPU)
        original_status = await client.call(ShowStatus())
        past = await client.call(ShowStatus(at=before))
        assert (past.index, past.services) == (before, ())
        assert {
            s.name for s in (await client.call(ShowStatus(at=original_status.index))).services
        } == {
            "api",
            "web",
        }
        with pytest.raises(RequestRejectedError, match="is not available"):
            await client.call(ShowStatus(at=original_status.index + 10_000))
        await add_built_source(cluster, tmp_path / "app")
        data = await client.download(DownloadClusterBackup(PASSPHRASE))
        await client.call(RemoveSource("app", prune=True))  # other tests share this cluster
    assert SECRET.encode() not in data
    async with run_cluster(tmp_path / "new", registry, nodes=1) as new_cluster:
        async with new_cluster.client() as client:
            restored = await client.call(RestoreClusterFromFile(data, PASSPHRASE))
            assert restored.services == ("api", "shop", "web")
            # Built images are not in the backup, so the image is rebuilt from the same commit.
            assert restored.warnings == (
                "shop cannot start: its image is not in any backup; "
                "rebuild it "
                "with: mill git resume app",
            )
            await client.call(ResumeSource("app"))

            async def is_healthy() -> bool:
                rows = (await client.call(ListServices())).services
                return all(row.replicas.healthy == row.replicas.desired for row in rows)

            await eventually(is_healthy, 120.0)
            rows = {row.name: row for row in (await client.call(ListServices())).services}
            for old in original_status.services:
                assert rows[old.name].digest == old.digest
                assert rows[old.name].revision == old.revision
            assert (await client.call(ShowSecret("db.url"))).value == SECRET
            with pytest.raises(RequestRejectedError, match="an empty cluster"):
                await client.call(RestoreClusterFromFile(data, PASSPHRASE))

        async def has_two_replicas() -> bool:
            return len(await responding_allocs(new_cluster.http_port())) == 2

        await eventually(has_two_replicas)
        assert (await curl(new_cluster.http_port())).endswith("200")
        # Two clusters with the same services on one machine do not serve each other's requests.
        old_allocs, new_allocs = await asyncio.gather(
            responding_allocs(cluster.http_port()), responding_allocs(new_cluster.http_port())
        )
        assert (len(old_allocs), len(new_allocs)) == (2, 2)
        assert not old_allocs & new_allocs
        # The restored cluster accepts deploys like any other.
        steps = await new_cluster.deploy(
            MANIFEST_WITH_SPARE_CPU.replace("replicas = 2", "replicas = 1")
        )
        assert steps[-1][0] == "done"
    assert await responding_allocs(cluster.http_port()) == old_allocs
