"""`mill volume keep` adds rescued files to a volume, and loses none of either."""

from __future__ import annotations

import contextlib
import re
from collections.abc import AsyncIterator
from pathlib import Path

import pytest

from reconciler.errors import Conflict, MillError
from reconciler.executor.leader.volumes.move_and_delete import VolumeOperations
from reconciler.executor.leader.volumes.rescue_advice import (
    list_rescue_warnings,
    list_rescues,
    list_status_warnings,
)
from reconciler.executor.leader.volumes.rescue_operations import RescueOperations, RescueOutcome
from reconciler.fsm.apply_volumes import containers_using_volumes
from reconciler.language.spec import EnvironmentAlias, Volume
from tests.executor.rescues import Files, read_files, rescue_files, write_files
from tests.executor.world import ExecutorCluster, service, world
from tests.support.wait import wait_until

pytestmark = pytest.mark.stored_data


class Site:
    """The service `web`, whose volume `data` is mounted at `path`."""

    def __init__(self, cluster: ExecutorCluster, scratch: Path, path: str) -> None:
        self.cluster = cluster
        self.volumes = VolumeOperations(cluster.ledger, cluster.volumes)
        self._scratch = scratch
        self._mounts = (Volume(name="data", path=path, size_bytes=1 << 30),)

    async def deploy(self, **changes: object) -> None:
        spec = service("web", **{"volumes": self._mounts, **changes})
        await self.cluster.has_ended(await self.cluster.deploy(spec))

    async def stop(self) -> None:
        await self.deploy(replicas=0)
        await self.cluster.until(lambda state: not containers_using_volumes(state, ["data"]))

    @property
    def directory(self) -> Path:
        record = self.cluster.ledger.state.volumes["data"]
        return self.cluster.nodes[record.node].volumes.mounts.directory / record.folder

    @property
    def warnings(self) -> str:
        return "\n".join(list_status_warnings(self.cluster.ledger.state, self.volumes.loop.agents))

    async def leave(self, files: Files, *, is_remote: bool = False) -> str:
        home = self.cluster.ledger.state.volumes["data"].node
        node = next(name for name in self.cluster.nodes if (name != home) == is_remote)
        store = self.cluster.nodes[node].volumes.rescues
        (rescue,) = rescue_files(self._scratch, store.directory, files)
        store.add([rescue])
        await wait_until(lambda: RescueOperations(self.volumes).find(rescue.id))
        return rescue.id

    async def keep(self, name: str, volume: str = "") -> RescueOutcome:
        operations = RescueOperations(self.volumes)
        return await operations.keep(operations.select(name), volume, by_id=name != "web")


@contextlib.asynccontextmanager
async def run_site(tmp_path: Path, path: str) -> AsyncIterator[Site]:
    async with world(tmp_path) as cluster:
        site = Site(cluster, tmp_path, path)
        await site.deploy()
        (site.directory / "rows").unlink()  # the simulated container's own
        yield site


async def test_rescues_of_all_nodes_are_added_and_overwrite_nothing(tmp_path: Path) -> None:
    async with run_site(tmp_path, "/up") as site:
        containers = site.cluster.containers()
        (tmp_path / "host").mkdir()
        write_files(site.directory, {"a": "live", "same": "1", "out": tmp_path / "host"})
        older = await site.leave({"up/a": "old", "up/x/b": "old", "up/c": "old", "up/out/d": "old"})
        await site.leave({"up/x/b": "new", "up/same": "1", "up/\udcff": "new"}, is_remote=True)
        outcome = await site.keep("web")
        assert read_files(site.directory) == {
            "a": "live",
            "same": "1",
            "x/b": "new",
            "c": "old",
            "\udcff": "new",
        }
        assert outcome.conflicts == ["/up/a", "/up/out", "/up/x/b"]
        assert not read_files(tmp_path / "host")
        assert [rescue.id for rescue in list_rescues(site.volumes.loop.agents)] == [older]
        for name in ("a", "x/b", "c", "out", "same", "\udcff"):
            (site.directory / name).unlink()
        await site.keep(older)
        assert read_files(site.directory) == {"a": "old", "x/b": "old", "out/d": "old"}
        assert not site.warnings
        assert site.cluster.containers() == containers


@pytest.mark.parametrize(
    ("live", "rescued"),
    [
        ("a.db a.db-journal", "a.db a.db-wal"),
        ("a.db", "a.db"),
        ("a.db-wal", "a.db"),
        ("pg/PG_VERSION pg/base/1", "pg/PG_VERSION pg/base/2"),
    ],
)
async def test_database_is_replaced_only_whole_by_id_and_while_stopped(
    tmp_path: Path, live: str, rescued: str
) -> None:
    async with run_site(tmp_path, "/data") as site:
        before = dict.fromkeys([*live.split(), "other"], "live")
        first_directory = site.directory
        write_files(first_directory, before)
        rescue = await site.leave({f"data/{name}": "rescued" for name in rescued.split()})
        assert "mill scale web=0" in "".join((await site.keep(rescue)).notes)
        await site.stop()
        await site.keep("web")
        assert read_files(site.directory) == before
        await site.keep(rescue)
        assert read_files(site.directory) == dict.fromkeys(rescued.split(), "rescued") | {
            "other": "live"
        }
        (copy,) = site.cluster.ledger.state.volumes["data"].copies
        assert (copy.folder, copy.reason) == (first_directory.name, "replaced")
        assert read_files(first_directory) == before


async def test_database_is_not_replaced_while_its_container_is_still_stopping(
    tmp_path: Path,
) -> None:
    async with run_site(tmp_path, "/data") as site:
        write_files(site.directory, {"a.db": "live"})
        rescue = await site.leave({"data/a.db": "rescued"})
        for node in site.cluster.nodes.values():
            node.runtime.injected_errors["stop"] = [MillError("still running")] * 1000
        await site.cluster.deploy(remove=("web",))
        await site.cluster.until(lambda state: not state.live_spec("web"))
        assert (await site.keep(rescue, "data")).conflicts == ["/data/a.db"]
        assert read_files(site.directory)["a.db"] == "live"


async def test_advice_starts_with_the_volume_inside_the_rescued_directory(tmp_path: Path) -> None:
    async with run_site(tmp_path, "/srv/invoices") as site:
        await site.leave({"srv/invoices/a.pdf": "1", "srv/b.pdf": "2"})
        first, _, rest = site.warnings.partition(" The following advice applies only to files")
        assert first.endswith(
            "To bring back the files in /srv/invoices, run `mill volume keep web`."
        )
        assert 'path = "/srv"' in rest
        assert (await site.keep("web")).added == 1


async def test_advice_for_a_conflict_restarts_the_service(tmp_path: Path) -> None:
    async with run_site(tmp_path, "/data") as site:
        write_files(site.directory, {"db.json": "live"})
        rescue = await site.leave({"data/db.json": "rescued"})
        summary, *advice = (await site.keep("web")).notes
        assert summary.startswith(f"{rescue}: added 0 files from /data to volume data")
        assert advice == [
            "  conflicts, not added: /data/db.json",
            "  to use these files, rename those in the volume, and run: "
            f"mill volume keep {rescue} data; mill restart web",
            f"  to discard them, run: mill volume delete {rescue}",
        ]


async def test_replicas_get_the_same_volume_names_as_the_status(tmp_path: Path) -> None:
    async with run_site(tmp_path, "/other") as site:
        state = site.cluster.ledger.state
        warnings: list[str] = []
        for file in ("app/uploads/a", "srv/uploads/a", "app/avatars/a", "srv/uploads/b"):
            name = await site.leave({file: "1"})
            rescues = RescueOperations(site.volumes).select(name)
            agents = site.volumes.loop.agents
            warnings += list_rescue_warnings(rescues, state.live_spec("web"), state, agents)
        assert set(warnings) == set(site.warnings.splitlines())
        assert len(set(re.findall(r'volume ".*?"', site.warnings))) == 3


async def test_user_chooses_among_the_databases_of_several_releases(tmp_path: Path) -> None:
    async with run_site(tmp_path, "/data") as site:
        months = "rows" * 50_000
        await site.leave({"app/a.db": "first try"})
        full = await site.leave({"app/a.db": months})
        empty = await site.leave({"app/a.db": "minutes"})
        outcome = await site.keep("web")
        assert not outcome.added
        offer = re.search(r"this one, of (\d+).*? keep (web\.\w+)", "\n".join(outcome.notes))
        assert (int(offer[1]) > 190, offer[2]) == (True, full)
        await site.keep(full)
        assert read_files(site.directory) == {"a.db": months}
        assert "how to discard it" in site.warnings
        assert f"mill volume delete {empty}" in "".join((await site.keep("web")).notes)


@pytest.mark.parametrize(
    ("mount", "expected"), [("/var/lib", {"shop/a/1", "shop/b/2"}), ("/var/lib/shop/a", {"1"})]
)
async def test_files_return_to_their_paths_in_an_outer_or_inner_volume(
    tmp_path: Path, mount: str, expected: set[str]
) -> None:
    async with run_site(tmp_path, mount) as site:
        await site.leave({"var/lib/shop/a/1": "1", "var/lib/shop/b/2": "2"})
        await site.keep("web")
        assert set(read_files(site.directory)) == expected
        assert bool(site.warnings) == (len(expected) == 1)


async def test_rescue_without_a_volume_fails_alone_and_is_not_put_elsewhere(tmp_path: Path) -> None:
    async with run_site(tmp_path, "/public") as site:
        await site.leave({"public/a": "1"})
        private = await site.leave({"app/a.db": "private"})
        await site.keep("web", "data")
        with pytest.raises(Conflict, match="no volume at /data"):
            await site.keep("web")
        assert read_files(site.directory) == {"a": "1"}
        await site.cluster.deploy(service("web", "bad"))
        with pytest.raises(Conflict, match="is changing a service"):
            await site.keep(private, "data")


async def test_volume_data_stays_the_choice_of_a_service_name(tmp_path: Path) -> None:
    async with run_site(tmp_path, "/data") as site:
        node = site.cluster.nodes["node-1"].volumes
        now_ms = site.cluster.ledger.clock.wall_ms()
        about = f'{{"service": "web", "path": "/data", "since_ms": {now_ms}}}'
        write_files(node.orphans.directory, {"web.1/data/rows": "1", "web.1/about.json": about})
        await node.orphans.rescan_and_prune()
        await wait_until(site.volumes.list_orphaned_data)
        rescue = await site.leave({"app/uploads/a": "1"})
        assert not RescueOperations(site.volumes).select("web")
        assert f"`mill volume keep {rescue}`" in site.warnings


async def test_advice_shares_no_database_and_silences_only_what_it_names(tmp_path: Path) -> None:
    async with run_site(tmp_path, "/other") as site:
        await site.leave({"app/a.db": "1"})
        await site.leave({"app/uploads/a": "1"})
        await site.deploy(volumes=(), replicas=2)
        database, uploads = site.warnings.splitlines()
        assert '{ path = "/data"; size = "5Gi" }, and remove `replicas`' in database
        assert 'disposable_paths = ["/app/a.db"]' in database
        assert '{ path = "/app/uploads"; size = "5Gi"; shared = true }' in uploads
        await site.deploy(volumes=(), replicas=2, disposable_paths=("/app/a.db", "/app/up"))
        assert "/app/a.db" not in site.warnings
        assert "/app/uploads" in site.warnings


@pytest.mark.parametrize(
    ("files", "paths", "is_volume_first"),
    [
        ("app/models/a.onnx", '["/app/models"]', False),
        ("app/a.db", '["/app/a.db"]', True),
        ("app/${a}", '["/app/$${a}"]', False),
        ("app/a\x1b", "", False),
        ("app/1 app/2 app/3 app/4 app/5 app/6", "", False),
        ("1 2 3 4 5 6", "", False),
    ],
)
async def test_advice_is_a_choice_and_lists_only_valid_paths_without_code(
    tmp_path: Path, files: str, paths: str, is_volume_first: bool
) -> None:
    async with run_site(tmp_path, "/other") as site:
        await site.leave(dict.fromkeys(files.split(), "1"))
        text = site.warnings
        assert "".join(re.findall(r"disposable_paths = (\[.*\])", text)) == paths
        assert (text.index('volume "') < text.index("is disposable")) == is_volume_first


async def test_advice_for_an_incomplete_search_calls_no_path_disposable(tmp_path: Path) -> None:
    async with run_site(tmp_path, "/other") as site:
        rescue = await site.leave({"deep/" * 70 + "file": "1"})
        assert "disposable_paths" not in site.warnings
        assert site.warnings.endswith(f"To dismiss this, run `mill volume delete {rescue}`")


async def test_advice_for_staging_names_a_volume_that_fits_the_manifest(tmp_path: Path) -> None:
    async with run_site(tmp_path, "/data") as site:
        await site.leave({"app/uploads/a.jpg": "a"})
        spec = service(
            "web-staging",
            environment=EnvironmentAlias("staging", "web"),
            volumes=(Volume(name="web-staging", path="/data", size_bytes=1 << 30),),
        )
        agents = site.volumes.loop.agents
        (text,) = list_rescue_warnings(
            list_rescues(agents), spec, site.cluster.ledger.state, agents
        )
        assert 'volume "web-uploads" {' in text


async def test_links_are_compared_without_following_them(tmp_path: Path) -> None:
    async with run_site(tmp_path, "/up") as site:
        write_files(site.directory, {"same": Path("missing"), "other": Path("a")})
        await site.leave({"up/a": "1", "up/same": Path("missing"), "up/other": Path("./b")})
        assert (await site.keep("web")).conflicts == ["/up/other"]
        assert (site.directory / "other").readlink() == Path("a")


@pytest.mark.parametrize(
    ("rescued", "expected"),
    [("in/new top", {"top"}), ("in/new", set()), ("in/taken top", set())],
)
async def test_outer_volume_gets_no_file_of_an_inner_volume(
    tmp_path: Path, rescued: str, expected: set[str]
) -> None:
    async with run_site(tmp_path, "/up/in") as site:
        paths = {"data": "/up/in", "outer": "/up"}
        volumes = (Volume(name=name, path=path, size_bytes=1 << 20) for name, path in paths.items())
        await site.deploy(volumes=tuple(volumes), strategy="recreate")
        write_files(site.directory, {"taken": "live"})
        await site.leave({f"up/{name}": "rescued" for name in rescued.split()})
        outcome = await site.keep("web")
        outer = site.directory.with_name(site.cluster.ledger.state.volumes["outer"].folder)
        assert set(read_files(outer)) - {"rows"} == expected
        assert bool(outcome.conflicts) == bool(site.warnings) == ("taken" in rescued)
        assert outcome.conflicts or all(": added 1 file " in note for note in outcome.notes)
