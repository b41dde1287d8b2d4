"""Volumes as containers see them: initialized from the image, and kept for the next container."""

import asyncio
import os
import stat
import threading
from concurrent.futures import ThreadPoolExecutor
from pathlib import Path

import pytest

from reconciler.errors import Unprocessable
from reconciler.executor.containerd import pull, rootfs, written_files
from reconciler.executor.containerd.anonymous_volumes import read_volume_metadata
from reconciler.executor.containerd.client import ContainerdClient
from reconciler.executor.containerd.containers import (
    create_and_start,
    remove_container,
    reset_root_file_system,
    wait_for_container,
)
from reconciler.executor.containerd.file_rescue import find_written_databases, record_health_change
from reconciler.executor.containerd.generated.types_pb2 import Mount
from reconciler.executor.containerd.oci_runtime_spec import (
    BindMount,
    ContainerUser,
    MountedFile,
    TmpfsMount,
)
from reconciler.executor.containerd.rootfs import SnapshotLayers, initialize_volume
from tests.executor.containerd.conftest import ContainerSpecFactory, ignore_progress
from tests.executor.rescues import read_files
from tests.images.build import LayerFile, build_image, build_layer
from tests.images.busybox import find_busybox
from tests.images.fake_registry import serve_fake_registry
from tests.support.requirements import require_privileges

APP_USER = ContainerUser(1000, 1000, (1000,))


@pytest.fixture
def layers(tmp_path: Path) -> SnapshotLayers:
    """Return a base layer with a database directory, and a layer that changes it."""
    require_privileges()
    for name in ("upper", "top", "base"):
        (tmp_path / name).mkdir()
    data = tmp_path / "base/var/db"
    data.mkdir(parents=True)
    data.chmod(0o700)
    (data / "old").write_text("gone")
    (data / "conf").write_text("first")
    (data / "same").hardlink_to(data / "conf")
    (data / "away").symlink_to("/etc/passwd")
    os.chown(data, 999, 998)
    os.chown(data / "conf", 999, 998)
    (data / "conf").chmod(0o2640)
    changed = tmp_path / "top/var/db"
    changed.mkdir(parents=True)
    changed.chmod(0o700)
    os.chown(changed, 999, 998)
    os.mknod(changed / "old", stat.S_IFCHR, 0)
    (changed / "new").write_text("second")
    (tmp_path / "base/var/run").symlink_to("db")
    (tmp_path / "base/file").write_text("")
    options = [f"upperdir={tmp_path}/upper", f"lowerdir={tmp_path}/top:{tmp_path}/base"]
    return SnapshotLayers([Mount(type="overlay", source="overlay", options=options)])


@pytest.mark.parametrize("path", ["/var/db", "/var/run/"])
def test_new_volume_is_seeded_from_the_image(
    layers: SnapshotLayers, tmp_path: Path, path: str
) -> None:
    volume_dir = tmp_path / "volumes/data.1"
    initialize_volume(volume_dir, path, layers, ContainerUser())
    status = volume_dir.stat()
    assert (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)) == (999, 998, 0o700)
    assert sorted(entry.name for entry in volume_dir.iterdir()) == ["away", "conf", "new", "same"]
    assert (volume_dir / "away").readlink() == Path("/etc/passwd"), "no link is followed"
    conf = (volume_dir / "conf").stat()
    assert (conf.st_uid, stat.S_IMODE(conf.st_mode), conf.st_nlink) == (999, 0o2640, 2)
    assert sorted(entry.name for entry in volume_dir.parent.iterdir()) == ["data.1"]


def test_new_volume_is_transferred_to_a_user_who_cannot_write_to_it(
    layers: SnapshotLayers, tmp_path: Path
) -> None:
    initialize_volume(tmp_path / "data.1", "/var/db", layers, APP_USER)
    owners = {entry.name: entry.lstat().st_uid for entry in (tmp_path / "data.1").iterdir()}
    assert owners == {"away": 0, "conf": 1000, "new": 0, "same": 1000}
    assert (tmp_path / "data.1").stat().st_uid == 1000


@pytest.mark.parametrize("read_only", [False, True])
async def test_non_root_user_writes_to_all_storage_also_after_a_restart(
    client: ContainerdClient, tmp_path: Path, read_only: bool
) -> None:
    owned_by_root = ("vol", "vol/sub", "eph", "eph/sub", "mem", "run", "var")
    files = [
        LayerFile("bin", is_directory=True, mode=0o755),
        LayerFile("bin/busybox", find_busybox().read_bytes(), mode=0o755),
        *(LayerFile(name, is_directory=True, mode=0o755) for name in owned_by_root),
        LayerFile("root", is_directory=True, mode=0o700),
        LayerFile("vol/seed", b"seeded"),
        LayerFile("eph/seed", b"seeded"),
    ]
    with serve_fake_registry() as registry:
        registry.add_image(
            "v1", build_image([build_layer(files)], {"Entrypoint": ["/bin/busybox"]})
        )
        pulled = await pull.pull_image(
            client, f"{registry.host}/web:v1", None, None, ignore_progress
        )
    volumes = ("/vol", "/new", "/new/a/vol", "/eph/a/vol", "/mem/vol", "/root/vol", "/ro/vol")
    ephemeral = ("/eph", "/fresh", "/new/b/eph", "/eph/b/eph", "/run/eph", "/ro/eph")
    tmpfs = ("/mem", "/run", "/absent", "/new/c/mem", "/eph/c/mem", "/mem/mem", "/ro/mem")
    subdirectories = (
        "/vol/sub",
        "/eph/sub",
        "/new/conf",
        "/dev/shm",
        *(f"{outer}/{name}" for outer in ("/new", "/eph") for name in "abc"),
    )
    paths = [f"{path}/written" for path in (*volumes, *ephemeral, *tmpfs, *subdirectories)]
    script = "".join(
        f"echo 1 >> {path} || echo {path} >> /new/denied; "
        for path in (*paths, "/vol/seed", "/eph/seed")
    )
    sources = {path: tmp_path / "volumes" / path.replace("/", "_") for path in (*volumes, "/ro")}
    spec = ContainerSpecFactory(tmp_path, pulled).spec(
        command=("sh", "-c", script),
        user="1000:1000",
        read_only=read_only,
        scratch=ephemeral,
        tmpfs=tuple(TmpfsMount(path, 1 << 20) for path in tmpfs),
        files=(MountedFile(str(tmp_path / "file"), "/new/conf/app.conf", b""),),
        binds=tuple(
            BindMount(str(source), path, read_only=path == "/ro", new=True)
            for path, source in sources.items()
        ),
    )
    denied = sources["/new"] / "denied"
    for _ in range(2):
        await create_and_start(client, spec)
        assert (await wait_for_container(client, "one")).code == 0
        assert not denied.exists(), denied.read_text()
    assert (sources["/vol"] / "seed").read_text() == "seeded1\n1\n"
    assert not list((sources["/new"] / "b/eph").iterdir()), "ephemeral data is not in the volume"


def test_existing_volume_is_left_unchanged(layers: SnapshotLayers, tmp_path: Path) -> None:
    (tmp_path / "data.1").mkdir()
    initialize_volume(tmp_path / "data.1", "/var/db", layers, APP_USER)
    assert not list((tmp_path / "data.1").iterdir())


def test_new_volume_belongs_to_the_user_if_the_image_lacks_the_path(
    layers: SnapshotLayers, tmp_path: Path
) -> None:
    (tmp_path / "data.1.begun/left").mkdir(parents=True)  # left by an agent that was killed
    initialize_volume(tmp_path / "data.1", "/data", layers, APP_USER)
    status = (tmp_path / "data.1").stat()
    assert (status.st_uid, status.st_gid, stat.S_IMODE(status.st_mode)) == (1000, 1000, 0o755)
    assert not list((tmp_path / "data.1").iterdir())


def test_replicas_that_start_together_each_get_the_whole_new_volume(
    layers: SnapshotLayers, tmp_path: Path
) -> None:
    names = {str(number) for number in range(50)}
    (tmp_path / "base/seed").mkdir()
    for name in names:
        (tmp_path / "base/seed" / name).touch()
    replicas = 4
    barrier = threading.Barrier(replicas)

    def start_replica(_: int) -> set[str]:
        barrier.wait()
        initialize_volume(tmp_path / "data.1", "/seed", layers, APP_USER)
        return {entry.name for entry in (tmp_path / "data.1").iterdir()}

    with ThreadPoolExecutor(replicas) as pool:
        assert list(pool.map(start_replica, range(replicas))) == [names] * replicas


def test_volume_mounted_over_an_image_file_is_rejected(
    layers: SnapshotLayers, tmp_path: Path
) -> None:
    with pytest.raises(Unprocessable, match="/file: that path is a file in the image"):
        initialize_volume(tmp_path / "data.1", "/file", layers, APP_USER)


async def test_volume_outlives_its_containers_and_scratch_space_does_not(
    client: ContainerdClient, tmp_path: Path
) -> None:
    files = [
        LayerFile("bin", is_directory=True, mode=0o755),
        LayerFile("bin/busybox", find_busybox().read_bytes(), mode=0o755),
        LayerFile("data", is_directory=True, mode=0o750, owner=1000),
        LayerFile("data/seed", b"seeded", owner=1000),
    ]
    with serve_fake_registry() as registry:
        registry.add_image(
            "v1", build_image([build_layer(files)], {"Entrypoint": ["/bin/busybox"]})
        )
        pulled = await pull.pull_image(
            client, f"{registry.host}/web:v1", None, None, ignore_progress
        )
    script = (
        "busybox cat /data/seed; echo; echo 1 >> /data/rows; echo 1 >> /scratch/rows && "
        "exit $(busybox cat /data/rows /scratch/rows | busybox wc -l)"
    )
    volume = BindMount(str(tmp_path / "volumes/data.1"), "/data", read_only=False, new=True)
    for name, lines in (("one", 2), ("two", 3)):
        await create_and_start(
            client,
            ContainerSpecFactory(tmp_path, pulled).spec(
                name,
                command=("sh", "-c", script),
                user="1000:1000",
                read_only=True,
                binds=(volume,),
                scratch=("/scratch",),
            ),
        )
        assert (await wait_for_container(client, name)).code == lines
        await remove_container(client, name)
    assert (tmp_path / "volumes/data.1/rows").read_text() == "1\n1\n"


async def test_fresh_root_restores_the_image_and_keeps_all_volumes(
    client: ContainerdClient, tmp_path: Path
) -> None:
    files = [
        LayerFile("bin", is_directory=True, mode=0o755),
        LayerFile("bin/busybox", find_busybox().read_bytes(), mode=0o755),
        LayerFile("var/data", is_directory=True, mode=0o755),
        LayerFile("var/config", b"image"),
    ]
    config = {"Entrypoint": ["/bin/busybox"], "Volumes": {"/var/data": {}}}
    with serve_fake_registry() as registry:
        registry.add_image("v1", build_image([build_layer(files)], config))
        pulled = await pull.pull_image(
            client, f"{registry.host}/web:v1", None, None, ignore_progress
        )
    outside = tmp_path / "outside"
    outside.mkdir()
    (outside / "file").touch()
    rows = "/var/data/rows /scratch/rows /named/inner/rows /named/rows"
    script = (
        f"[ -e /var/pid ] && exit 100; busybox rm /var/config || exit 101; echo > /var/pid; "
        f"busybox ln -s {outside} /link || exit 102; for file in {rows}; do echo >> $file; done; "
        f"exit $(busybox cat {rows} | busybox wc -l)"
    )
    spec = ContainerSpecFactory(tmp_path, pulled).spec(
        command=("sh", "-c", script),
        binds=(BindMount(str(tmp_path / "volumes/named.1"), "/named", read_only=False, new=True),),
        scratch=("/scratch", "/named/inner"),
    )
    codes = []
    for is_fresh in (False, False, True):
        if is_fresh:
            await reset_root_file_system(client, "one")
        await create_and_start(client, spec)
        codes.append((await wait_for_container(client, "one")).code)
    assert codes == [4, 100, 8]
    assert (outside / "file").exists()


async def test_anonymous_volume_data_is_preserved_after_container_removal(
    client: ContainerdClient, tmp_path: Path
) -> None:
    """The preserved data includes the image's files. Nothing is preserved for a task run, or a
    container that wrote nothing.
    """
    files = [
        LayerFile("bin", is_directory=True, mode=0o755),
        LayerFile("bin/busybox", find_busybox().read_bytes(), mode=0o755),
        LayerFile("data/sub", is_directory=True, mode=0o755),
        LayerFile("data/seed", b"seeded", owner=1000),
        LayerFile("data/sub/seed", b"too"),
        LayerFile("data/old", b"old"),
    ]
    run_config = {"Entrypoint": ["/bin/busybox"], "Volumes": {"/data": {}, "/tmp/away": {}}}
    with serve_fake_registry() as registry:
        registry.add_image("v1", build_image([build_layer(files)], run_config))
        pulled = await pull.pull_image(
            client, f"{registry.host}/db:v1", None, None, ignore_progress
        )
    client.orphaned_volumes_dir = tmp_path / "left"
    script = (
        "echo 1 > /data/rows; echo 1 > /data/sub/rows; busybox rm /data/old;echo 1 > /tmp/away/rows"
    )
    for name, leaves, command in (
        ("db-1", True, script),
        ("db-2", True, "true"),
        ("run-1", False, script),
    ):
        await create_and_start(
            client,
            ContainerSpecFactory(tmp_path, pulled).spec(
                name,
                command=("sh", "-c", command),
                leaves=leaves,
                scratch=("/tmp/away",),
                labels={"mill.service": "db"},
            ),
        )
        assert (await wait_for_container(client, name)).code == 0
        await remove_container(client, name)
    (orphan_dir,) = client.orphaned_volumes_dir.iterdir()
    metadata = read_volume_metadata(orphan_dir)
    assert metadata is not None
    assert (metadata.service, metadata.path, orphan_dir.name[:3]) == ("db", "/data", "db.")
    preserved = sorted(
        str(entry.relative_to(orphan_dir / "data")) for entry in orphan_dir.rglob("data/**/*")
    )
    assert preserved == ["rows", "seed", "sub", "sub/rows", "sub/seed"]
    assert (orphan_dir / "data/seed").stat().st_uid == 1000


async def test_reset_rescues_written_files_but_no_volume_and_nothing_of_a_restart(
    client: ContainerdClient, tmp_path: Path
) -> None:
    files = [
        LayerFile("busybox", find_busybox().read_bytes(), mode=0o755),
        LayerFile("seed.db", b"1"),
    ]
    run_config = {"Entrypoint": ["/busybox"], "Volumes": {"/srv/rows": {}}}
    with serve_fake_registry() as registry:
        registry.add_image("v1", build_image([build_layer(files)], run_config))
        pulled = await pull.pull_image(
            client, f"{registry.host}/web:v1", None, None, ignore_progress
        )
    client.orphaned_volumes_dir = tmp_path / "left"
    client.rescues_dir = tmp_path / "rescues"
    rescues = []
    client.on_files_rescued = rescues.extend
    script = (
        "if [ -e /srv/up ]; then echo >/config; else /busybox mkdir /srv/up; "
        "/busybox chown 1 /seed.db; for d in up rows scratch; do echo $d >/srv/$d/a; done; fi"
    )
    spec = ContainerSpecFactory(tmp_path, pulled).spec(
        "web-1", command=("sh", "-ec", script), leaves=True, scratch=("/srv/scratch",)
    )
    for is_healthy in (True, False):
        record_health_change(client, "web-1", is_healthy=is_healthy)
        await create_and_start(client, spec)
        assert (await wait_for_container(client, "web-1")).code == 0
    await reset_root_file_system(client, "web-1")
    await remove_container(client, "web-1")
    (rescue,) = rescues
    assert read_files(client.rescues_dir / rescue.id / "data") == {"a": "up\n"}
    (orphan,) = client.orphaned_volumes_dir.iterdir()
    assert read_files(orphan / "data") == {"a": "rows\n"}


@pytest.mark.parametrize(("is_old", "kinds"), [(False, ["SQLite", "LMDB"]), (True, ["SQLite"])])
async def test_search_finds_an_open_database_and_only_sqlite_in_a_container_of_0_22(
    client: ContainerdClient,
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    is_old: bool,
    kinds: list[str],
) -> None:
    files = [LayerFile("busybox", find_busybox().read_bytes(), mode=0o755)]
    with serve_fake_registry() as registry:
        registry.add_image("v1", build_image([build_layer(files)], {"Entrypoint": ["/busybox"]}))
        pulled = await pull.pull_image(
            client, f"{registry.host}/web:v1", None, None, ignore_progress
        )
    client.rescues_dir = tmp_path / "rescues"
    script = (
        "/busybox mkdir /files /index; for n in $(/busybox seq 3000); do echo >/files/$n; done; "
        "echo >/index/data.mdb; exec 3>/files/1500; printf 'SQLite format 3\\0' >&3; "
        "exec /busybox sleep 1000"
    )
    spec = ContainerSpecFactory(tmp_path, pulled).spec("web-1", command=("sh", "-ec", script))
    if is_old:
        monkeypatch.setattr(rootfs, "ALL_DATABASES_LABEL", "mill.unknown")
    monkeypatch.setattr(written_files, "MAX_SEARCHED_ENTRIES", 40)
    record_health_change(client, "web-1", is_healthy=True)
    await create_and_start(client, spec)
    try:
        databases = []
        async with asyncio.timeout(30):
            while "/files/1500" not in (database.path for database in databases):
                databases = await find_written_databases(client, "web-1")
        assert [database.kind for database in databases] == kinds
    finally:
        await remove_container(client, "web-1")
