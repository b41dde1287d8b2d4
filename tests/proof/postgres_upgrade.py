"""Follow the guides for PostgreSQL on a real cluster: `make soak PARTS=postgres-upgrade`.

The images hold Debian's PostgreSQL 15 and conda-forge's 18, with the data paths of the official
images.
"""

from __future__ import annotations

import asyncio
import os
import subprocess
import sys
from dataclasses import dataclass
from pathlib import Path

import pytest

from tests.docs.database_recipes import apply_excerpt, read_recipe
from tests.docs.sections import read_blocks
from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.images.build import LayerFile, build_image, build_layer, push_image
from tests.images.busybox import find_busybox
from tests.images.libraries import list_libraries
from tests.images.registry import local_registry
from tests.images.system_packages import find_installed_postgres
from tests.support.conda_programs import require_conda_program

DEBIAN_BIN_DIR = find_installed_postgres()
DEBIAN_SHARE_DIR = Path("/usr/share/postgresql", DEBIAN_BIN_DIR.parent.name)
PROGRAMS = "postgres initdb psql pg_dump pg_dumpall pg_restore pg_isready vacuumdb"
ENTRYPOINT = """set -e
if [ "$(id -u)" = 0 ]; then
  mkdir -p "$PGDATA"; chown -R postgres /var/lib/postgresql; chmod 700 "$PGDATA"
  exec su -p postgres -c 'exec sh /entrypoint'
fi
if [ ! -s "$PGDATA/PG_VERSION" ]; then
  "$BIN/initdb" --no-sync --auth=trust --encoding=UTF8 -U "${POSTGRES_USER:-postgres}"
  [ -z "$POSTGRES_USER" ] ||
    echo "create database $POSTGRES_USER" | "$BIN/postgres" --single postgres
fi
exec "$BIN/postgres" -c 'listen_addresses=*' -k /tmp
"""
CLIENT = """service "web" {
  image = "postgres:17"
  entrypoint = ["sh", "-c", "trap exit TERM; sleep 9999 & wait"]
  replicas = %d
}
"""


def build_postgres_layer(bin_dir: Path, share_dir: Path, module_dir: Path) -> tuple[bytes, str]:
    """Return a layer with busybox and a PostgreSQL installation, at the host's paths."""
    binaries = [bin_dir / name for name in PROGRAMS.split()]
    binaries += [module_dir / name for name in ("plpgsql.so", "dict_snowball.so", "citext.so")]
    paths = {*binaries, *list_libraries(*binaries)}
    paths |= {*share_dir.glob("*.*"), Path("/usr/share/zoneinfo/UTC")}
    for name in ("extension", "timezonesets", "tsearch_data"):
        paths |= set((share_dir / name).iterdir())
    files = {
        os.path.normpath(path): LayerFile(os.path.normpath(path)[1:], path.read_bytes(), 0o755)
        for path in paths
        if path.is_file()
    }
    for name in ("busybox", "sh", "su", "id", "mkdir", "chown", "chmod", "cat", "sleep"):
        files[name] = LayerFile(f"bin/{name}", find_busybox().read_bytes(), 0o755)
    users = b"root:x:0:0::/:/bin/sh\npostgres:x:999:999::/tmp:/bin/sh\n"
    extra = [
        LayerFile("etc/passwd", users),
        LayerFile("etc/group", b"root:x:0:\npostgres:x:999:\n"),
        LayerFile("entrypoint", ENTRYPOINT.encode()),
        LayerFile("tmp", mode=0o1777, is_directory=True),
    ]
    return build_layer([*files.values(), *extra])


def publish_postgres_images(url: str, *, with_18: bool = True) -> None:
    installations = {"15": (DEBIAN_BIN_DIR, DEBIAN_SHARE_DIR, DEBIAN_BIN_DIR.with_name("lib"))}
    if with_18:
        conda = require_conda_program("postgres").parent.parent
        installations["18"] = (conda / "bin", conda / "share", conda / "lib")
    for tag, (bin_dir, share_dir, module_dir) in installations.items():
        data = "/var/lib/postgresql/" + ("data" if tag == "15" else "18/docker")
        env = [f"PATH={bin_dir}:/bin", f"BIN={bin_dir}", f"PGDATA={data}", "PGHOST=/tmp"]
        image = build_image(
            [build_postgres_layer(bin_dir, share_dir, module_dir)],
            {"Entrypoint": ["sh", "/entrypoint"], "Env": env, "StopSignal": "SIGINT"},
        )
        push_image(url, "postgres", tag, image)


def guide_blocks(language: str) -> list[str]:
    address = "docs/guides/database-upgrades.md#a-new-major-version-of-postgresql"
    return [block.text for block in read_blocks(address, language)]


@dataclass
class Operator:
    """Runs the CLI in a directory that has the manifest."""

    cluster: EndToEndCluster
    directory: Path

    def write_manifest(self, database: str, clients: int) -> None:
        self.write("app.mill", database + CLIENT % clients)

    def write(self, name: str, manifest: str) -> None:
        """Save a manifest, in which 15 stands in for the recipe's version of PostgreSQL."""
        manifest = manifest.replace('"postgres:17"', '"postgres:15"')
        manifest = manifest.replace('"postgres:', f'"{self.cluster.registry}/postgres:')
        (self.directory / name).write_text(manifest)

    async def run(self, script: str, stdin: str = "") -> str:
        """Run each line, which must succeed, and return all output."""
        output = ""
        address, token = self.cluster.dev.api_url("node-1"), self.cluster.bootstrap.token
        path = f"{Path(sys.executable).parent}:{os.environ['PATH']}"
        for line in script.splitlines():
            result = await asyncio.to_thread(
                subprocess.run,
                ["sh", "-c", line],
                cwd=self.directory,
                env=os.environ | {"MILL_ADDRESS": address, "MILL_TOKEN": token, "PATH": path},
                input=stdin,
                stdout=subprocess.PIPE,
                stderr=subprocess.STDOUT,
                text=True,
            )
            print(f"$ {line}\n{result.stdout}")
            assert result.returncode == 0, result.stdout
            output += result.stdout
        return output

    async def query(self, sql: str) -> list[str]:
        psql = "mill exec -q -i db -- psql -XAtq -v ON_ERROR_STOP=1 -U app"
        return (await self.run(psql, sql)).split()


@pytest.mark.skipif(not DEBIAN_BIN_DIR.exists(), reason="needs Debian's PostgreSQL")
async def test_guide_gets_one_dropped_table_back_and_keeps_later_writes(tmp_path: Path) -> None:
    blocks = read_blocks("docs/guides/lost-data.md#get-one-dropped-table-back")
    copy, recover, clean_up = (block.text for block in blocks)
    with local_registry(tmp_path / "registry") as url:
        publish_postgres_images(url, with_18=False)
        async with run_cluster(tmp_path / "dev", url.removeprefix("http://"), nodes=1) as cluster:
            for name in ("store", "shop", "elsewhere"):
                (tmp_path / name).mkdir()
            operator = Operator(cluster, tmp_path / "elsewhere")
            operator.write("../shop/db.mill", read_recipe())
            operator.write("copy.mill", apply_excerpt(read_recipe().partition("\n")[2], copy))
            await operator.run(f"mill volume store {tmp_path / 'store'}\nmill deploy ../shop")
            await operator.query("""
                create table notes (id serial primary key, note text);
                insert into notes (note) select md5(n::text) from generate_series(1, 1000) n;
                create table orders as select 1 as id;""")
            await operator.run("mill volume backup db-data")
            await operator.query("drop table notes; insert into orders values (2);")

            await operator.run(recover + clean_up)
            assert await operator.query("""
                select count(*) from notes where note = md5(id::text);
                insert into notes default values returning id;
                select count(*) from pg_indexes where tablename = 'notes';
                select count(*) from orders;""") == ["1000", "1001", "1", "2"]
            assert "db-copy" not in await operator.run("mill services\nmill alarms")


@pytest.mark.skipif(not DEBIAN_BIN_DIR.exists(), reason="needs Debian's PostgreSQL")
async def test_guide_upgrades_postgres_and_keeps_the_way_back(tmp_path: Path) -> None:
    (excerpt,) = guide_blocks("hcl")
    old = read_recipe()
    assert '"postgres:18"' in excerpt
    new = apply_excerpt(old, excerpt).replace("postgres:17", "postgres:18")
    take_dump, load_dump, delete_old = guide_blocks("sh")
    check = r"""\connect shop
        select current_setting('server_version_num')::int / 10000, count(*) from users
          where name like 'USER%';
        select tableowner from pg_tables where tablename = 'users';"""
    with local_registry(tmp_path / "registry") as url:
        publish_postgres_images(url)
        async with run_cluster(tmp_path / "dev", url.removeprefix("http://"), nodes=1) as cluster:
            operator = Operator(cluster, tmp_path)
            (tmp_path / "store").mkdir()
            await operator.run(f"mill volume store {tmp_path / 'store'}")
            operator.write_manifest(old, clients=1)
            await operator.run("mill deploy")
            await operator.query(r"""create role shop login; create database shop owner shop;
                \connect shop
                create extension citext; set role shop;
                create table users as select ('user' || n)::citext as name
                  from generate_series(1, 1000) n;""")

            operator.write_manifest(old.replace("postgres:17", "postgres:18"), clients=1)
            assert "from PostgreSQL 15 to PostgreSQL 18" in await operator.run("mill plan")

            operator.write_manifest(old, clients=0)
            await operator.run(take_dump)
            operator.write_manifest(new, clients=0)
            assert "major version" not in await operator.run(load_dump)
            operator.write_manifest(new, clients=1)
            await operator.run("mill deploy")
            statistics = "select count(*) from pg_stats where tablename = 'users';"
            assert await operator.query(check + statistics) == ["18|1000", "shop", "1"]

            operator.write_manifest(old, clients=1)
            assert "major version" not in await operator.run("mill deploy")
            assert await operator.query(check) == ["15|1000", "shop"]

            operator.write_manifest(new, clients=1)
            await operator.run(f"mill deploy\n{delete_old}")
            assert await operator.query(check) == ["18|1000", "shop"]
            assert "no backup" not in await operator.run("mill status\nmill nodes")
