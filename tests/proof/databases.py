"""Verify, restore, copy into staging and rebuild real databases: `make soak PARTS=databases`.

Each database has an extra role and, if the engine has them, routines. The application's password is
rotated after the backup. Success is the application's own login and query, from another container.
Each cell of the matrix prints one line when it has passed.
"""

from __future__ import annotations

import asyncio
import os
import shutil
import subprocess
import sys
from collections.abc import Callable
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from functools import partial
from pathlib import Path

import pytest

from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.images.build import BuiltTestImage, push_image
from tests.images.registry import local_registry
from tests.proof import database_images as images

AUTOMATIC_VERIFICATION_TIMEOUT_S = 300
MANIFEST = """
service "db" {
  image      = "%(registry)s/db:v1"
  memory_max = "2G"
  env {
    %(env)s
  }
  %(settings)s
  volume "data" {
    path = "%(path)s"
    size = "2Gi"
    backup { schedule = "0 3 1 1 *"; %(backup)s }
  }
}

service "app" {
  image      = "%(registry)s/db:v1"
  entrypoint = ["sh", "-c", "trap exit TERM; sleep 9999 & wait"]
  env { PASSWORD = "${secret(app.password)}"; HOST = "db" }
}
"""
ROOT, APP = '"${secret(root.password)}"', '"${secret(app.password)}"'


@dataclass(frozen=True)
class Engine:
    """A database, and the shell commands that use it.

    `admin` runs in the database's container, and reads the statements `fill`, `spoil` or `rotate`.
    `query` runs in `client` and prints `rows`. `extra_query` does so with the role that `fill`
    created, and uses the routines.
    """

    build_image: Callable[[], BuiltTestImage]
    path: str
    env: str
    settings: str
    backup: str
    admin: str
    fill: str
    spoil: str
    query: str
    rotate: str = ""
    extra_query: str = ""
    extra_rows: str = ""
    client: str = "app"
    rows: str = "book"


PSQL = "psql -XAtq -v ON_ERROR_STOP=1"
POSTGRES = Engine(
    partial(images.build_postgres_image, 15),
    "/var/lib/postgresql",
    f'POSTGRES_USER = "boss"; POSTGRES_PASSWORD = {ROOT}; APP_PASSWORD = {APP}',
    'port = 5432\n  health { command = ["pg_isready"] }',
    'dump = "postgres"',
    admin=f"{PSQL} -U boss shop",
    fill=r"""update orders set item = 'book';
        create role readers; create role reports login password 'by hand' in role readers;
        grant select on orders to readers;
        create function total() returns bigint language sql as 'select count(*) from orders';
        create function keep() returns trigger language plpgsql as 'begin return new; end';
        create trigger stamp before insert on orders for each row execute function keep();
        alter database postgres set work_mem = '7MB'; create database "other db";""",
    spoil="delete from orders; drop function total; drop role reports;",
    rotate="alter role app password 'rotated';",
    query=f'PGPASSWORD=$PASSWORD {PSQL} -h $HOST -U app shop -c "select item from orders"',
    extra_query=f'sql() {{ PGPASSWORD="by hand" {PSQL} -h $HOST -U reports "$1" -c "$2"; }}; '
    "sql shop 'select total(), tgname from pg_trigger'; sql postgres 'show work_mem'; "
    "sql 'other db' 'select 2'",
    extra_rows="1|stamp 7MB 2",
)
MARIADB = Engine(
    images.build_mariadb_image,
    "/var/lib/mysql",
    f"MYSQL_ROOT_PASSWORD = {ROOT}; MYSQL_PASSWORD = {APP}",
    'port = 3306\n  health { command = ["healthcheck.sh"]; deadline = "5m" }',
    'dump = "mariadb"',
    admin="MYSQL_PWD=$MYSQL_ROOT_PASSWORD $CLIENT -uroot shop",
    fill="""update orders set item = 'book';
        create role readers; grant select, execute, event, trigger on shop.* to readers;
        create user reports@'%' identified by 'by hand'; grant readers to reports@'%';
        create database `other db`; create table `other db`.t as select 2 as n;
        grant select on `other db`.t to reports@'%';
        create function total() returns int reads sql data return (select count(*) from orders);
        create trigger stamp before insert on orders for each row set new.item = new.item;
        create event tidy on schedule every 1 day starts now() + interval 1 day
          do delete from orders;
        """,
    spoil="delete from orders; drop function total; drop user reports@'%';",
    rotate="alter user app@'%' identified by 'rotated';",
    query='MYSQL_PWD=$PASSWORD $CLIENT -h $HOST -uapp -N shop -e "select item from orders"',
    extra_query="MYSQL_PWD='by hand' $CLIENT -h $HOST -ureports -N -e 'set role readers; "
    "select shop.total(); select event_name from information_schema.events; "
    "select trigger_name from information_schema.triggers; select n from `other db`.t'",
    extra_rows="1 tidy stamp 2",
)
MONGO = "mongo --quiet --host $HOST"
MONGODB = Engine(
    images.build_mongodb_image,
    "/data/db",
    f'MONGO_INITDB_ROOT_USERNAME = "boss"; MONGO_INITDB_ROOT_PASSWORD = {ROOT}; '
    f"APP_PASSWORD = {APP}",
    "port = 27017",
    'dump = "mongodb"',
    admin='mongo --quiet -u boss -p "$MONGO_INITDB_ROOT_PASSWORD" --authenticationDatabase admin '
    'shop --eval "$(cat)"',
    fill="""db.orders.deleteMany({}); db.orders.insertOne({_id: 'book'});
        db.getSiblingDB('other').t.insertOne({_id: 2}); db.createView('recent', 'orders', []);
        db.createRole({role: 'readers', privileges: [], roles: ['read']});
        db.grantRolesToUser('app', [{role: 'read', db: 'other'}]);
        db.createUser({user: 'reports', pwd: 'by hand', roles: ['readers']})""",
    spoil="db.orders.deleteMany({}); db.dropUser('reports')",
    rotate="db.changeUserPassword('app', 'rotated')",
    query=f'{MONGO} -u app -p "$PASSWORD" shop --eval '
    "\"db.orders.find().forEach(row => print(row._id)); db.getSiblingDB('other').t.findOne()._id\"",
    rows="book 2",
    extra_query=f"{MONGO} -u reports -p 'by hand' shop --eval 'db.recent.findOne()._id'",
    extra_rows="book",
)
ENGINES = {
    "postgres-15": POSTGRES,
    "postgres-18": replace(POSTGRES, build_image=partial(images.build_postgres_image, 18)),
    "mariadb": MARIADB,
    "mysql": replace(MARIADB, build_image=images.build_mysql_image, backup='dump = "mysql"'),
    "mongodb": MONGODB,
    "redis": Engine(
        images.build_redis_image,
        "/data",
        f"REDISCLI_AUTH = {APP}",
        "port = 6379",
        'command = ["redis-cli", "--rdb", "-"]',
        admin="redis-cli",
        fill="set item book",
        spoil="del item",
        query="REDISCLI_AUTH=$PASSWORD redis-cli -e -h $HOST get item",
    ),
    "sqlite": Engine(
        images.build_sqlite_image,
        "/data",
        f"UNUSED = {APP}",
        'health { command = ["test", "-s", "/data/shop.db"] }',
        'check = ["sqlite3", "/data/shop.db", "select item from orders"]',
        admin="su db -c 'sqlite3 -bail /data/shop.db'",
        fill="insert into orders values ('book');",
        spoil="delete from orders;",
        query="su db -c \"sqlite3 /data/shop.db 'select item from orders'\"",
        client="db",
    ),
}
ENGINES["redis-appendonly"] = replace(
    ENGINES["redis"], env=f'{ENGINES["redis"].env}; OPTIONS = "--appendonly yes"'
)
MARIADB_LOGIN = r"-uroot -p\"$MYSQL_ROOT_PASSWORD\""
EARLIER_SETTINGS = {
    "postgres-15": 'command = ["pg_dumpall", "-U", "boss"]',
    "postgres-18": 'command = ["sh", "-c", "pg_dumpall -U boss | gzip"]; '
    'restore_command = ["sh", "-c", '
    "\"gunzip | psql -U boss postgres -c 'drop database shop' -f -\"]",
    "mariadb": f'command = ["sh", "-c", "mariadb-dump {MARIADB_LOGIN} -A --flush-privileges"]; '
    f'restore_command = ["sh", "-c", "exec mariadb {MARIADB_LOGIN}"]',
    "mysql": f'command = ["sh", "-c", "exec mysqldump {MARIADB_LOGIN} -A --single-transaction"]; '
    f'restore_command = ["sh", "-c", "exec mysql {MARIADB_LOGIN}"]',
    "mongodb": 'command = ["sh", "-c", "mongodump --archive -u boss -p root-secret"]; '
    'restore_command = ["sh", "-c", "mongorestore --drop --archive -u boss -p root-secret"]',
}
"""`backup` blocks such as users wrote before `dump` existed."""


@dataclass
class Site:
    """A cluster with one database, and the directory of its manifest."""

    cluster: EndToEndCluster
    directory: Path
    engine: Engine

    async def mill(self, *arguments: str, stdin: str = "", succeeds: bool = True) -> str:
        address, token = self.cluster.dev.api_url("node-1"), self.cluster.bootstrap.token
        result = await asyncio.to_thread(
            subprocess.run,
            [Path(sys.executable).with_name("mill"), *arguments],
            cwd=self.directory,
            env=os.environ | {"MILL_ADDRESS": address, "MILL_TOKEN": token},
            input=stdin,
            capture_output=True,
            text=True,
        )
        output = result.stdout + result.stderr
        assert (result.returncode == 0) is succeeds, f"mill {' '.join(arguments)}\n{output}"
        return result.stdout if arguments[0] == "exec" else output

    async def deploy(self, backup: str) -> str:
        values = vars(self.engine) | {"registry": self.cluster.registry, "backup": backup}
        (self.directory / "app.mill").write_text(MANIFEST % values)
        return await self.mill("deploy")

    async def set_up(self, backup: str) -> None:
        """Deploy and fill the database, and back it up."""
        (self.directory.parent / "store").mkdir()
        await self.mill("volume", "store", str(self.directory.parent / "store"))
        for name in ("root", "app"):
            await self.mill("secret", "set", f"{name}.password", stdin=f"{name}-secret")
        await self.deploy(backup)
        async with asyncio.timeout(60):  # as an application does, wait for the real server
            await self.shell(
                "db",
                "until grep -q ': 0*:[0-9A-F]* 0*:0000 0A' /proc/net/tcp* "
                "|| [ -e /data/shop.db ]; do sleep 0.2; done",
            )
        await self.administer(self.engine.fill)
        await self.mill("volume", "backup", "data")

    async def shell(self, service: str, script: str, stdin: str = "", succeeds: bool = True) -> str:
        words = ("exec", "-q", "-i", service, "--", "sh", "-ec", script)
        return " ".join((await self.mill(*words, stdin=stdin, succeeds=succeeds)).split())

    async def administer(self, statements: str) -> None:
        await self.shell("db", self.engine.admin, statements)

    async def rotate_password(self) -> None:
        if self.engine.rotate:
            await self.administer(self.engine.rotate)
        await self.mill("secret", "set", "app.password", stdin="rotated")
        await self.mill("restart", "db", "app")

    async def check_application(self, suffix: str = "", *, is_complete: bool = True) -> None:
        """Check that the application gets its rows, and that other passwords are refused."""
        engine, client = self.engine, self.engine.client + suffix
        assert await self.shell(client, engine.query) == engine.rows
        if engine.extra_query and is_complete:
            assert await self.shell(client, engine.extra_query) == engine.extra_rows
        if engine.client == "app":
            await self.shell(client, f"PASSWORD=app-secret; {engine.query}", succeeds=False)

    async def add_staging(self) -> None:
        for name in ("root", "app"):
            await self.mill("secret", "set", f"{name}.password-staging", stdin=f"{name}-staging")
        identity = ("-c", "user.name=test", "-c", "user.email=test@example.com")
        for words in (("init", "-qb", "main"), ("add", "-A"), (*identity, "commit", "-qm", "shop")):
            await asyncio.to_thread(subprocess.run, ["git", *words], cwd=self.directory, check=True)
        url = f"file://{self.directory}"
        await self.mill("git", "add", "staging", url, "--environment", "staging")
        await self.mill("git", "wait", "staging")


@pytest.mark.parametrize("name", ENGINES)
async def test_backup_brings_the_application_back(tmp_path: Path, name: str) -> None:
    engine, directory = ENGINES[name], tmp_path / "shop"
    directory.mkdir()
    with local_registry(tmp_path / "registry") as url:
        push_image(url, "db", "v1", engine.build_image())
        registry = url.removeprefix("http://")
        async with run_cluster(tmp_path / "first", registry, nodes=1) as cluster:
            site = Site(cluster, directory, engine)
            await site.set_up(engine.backup)
            async with (
                cluster.client() as client,
                asyncio.timeout(AUTOMATIC_VERIFICATION_TIMEOUT_S),
            ):
                while not (volume := await client.volume("data")).tried:
                    assert not volume.verification_failure + volume.verification_not_run
                    await asyncio.sleep(1)
                password = (await client.store_password()).password
            print(f"{name}: automatic verification passed")

            await site.rotate_password()
            assert "verified" in await site.mill("volume", "verify", "data")
            print(f"{name}: verify passed")

            await site.administer(engine.spoil)
            await site.mill("volume", "restore", "data", "--yes")
            await site.check_application()
            print(f"{name}: restore passed")

            await site.add_staging()
            await site.mill("volume", "restore", "data-staging", "--from", "data", "--yes")
            await site.check_application("-staging")
            await site.mill("volume", "backup", "data-staging")
            print(f"{name}: copy into staging passed")

            await _wait_for_cluster_backup(cluster)
        shutil.rmtree(tmp_path / "first", ignore_errors=True)
        async with run_cluster(tmp_path / "second", registry, nodes=1) as cluster:
            site = Site(cluster, directory, engine)
            (tmp_path / "password").write_text(password)
            store = str(tmp_path / "store")
            await site.mill("restore", "--from", store, "--password-file", "../password")
            await site.check_application()
            await site.check_application("-staging")
            print(f"{name}: rebuild passed")


@pytest.mark.parametrize("name", EARLIER_SETTINGS)
async def test_backup_of_a_command_is_restored_also_after_a_switch_to_dump(
    tmp_path: Path, name: str
) -> None:
    engine, directory, backup = ENGINES[name], tmp_path / "shop", EARLIER_SETTINGS[name]
    directory.mkdir()
    with local_registry(tmp_path / "registry") as url:
        push_image(url, "db", "v1", engine.build_image())
        async with run_cluster(tmp_path / "dev", url.removeprefix("http://"), nodes=1) as cluster:
            site = Site(cluster, directory, engine)
            await site.set_up(backup)
            await site.rotate_password()
            for settings in (backup, engine.backup):
                await site.deploy(settings)
                await site.administer(engine.spoil.split(";")[0] + ";")
                await site.mill("volume", "restore", "data", "--yes")
                await site.check_application(is_complete=False)
            print(f"{name}: restore of a command's backup passed")


async def test_automatic_test_yields_to_a_backup_and_its_failure_is_shown(tmp_path: Path) -> None:
    dump = 'command = ["sqlite3", "/data/shop.db", ".dump"]; restore_command = '
    (tmp_path / "shop").mkdir()
    with local_registry(tmp_path / "registry") as url:
        push_image(url, "db", "v1", images.build_sqlite_image())
        async with run_cluster(tmp_path / "dev", url.removeprefix("http://"), nodes=1) as cluster:
            site = Site(cluster, tmp_path / "shop", ENGINES["sqlite"])
            await site.set_up(dump + '["sleep", "7474"]')

            async def until_loading(expected: bool) -> None:
                find = ["pgrep", "-f", "^sleep 7474$"]
                async with asyncio.timeout(AUTOMATIC_VERIFICATION_TIMEOUT_S):
                    while True:
                        result = await asyncio.to_thread(subprocess.run, find, capture_output=True)
                        if bool(result.stdout) is expected:
                            return
                        await asyncio.sleep(0.2)

            await until_loading(True)
            await site.mill("volume", "backup", "data")
            await until_loading(False)
            await until_loading(True)
            await site.deploy(dump + '["sh", "-c", "echo it is broken >&2; exit 3"]')
            await until_loading(False)
            async with asyncio.timeout(AUTOMATIC_VERIFICATION_TIMEOUT_S):
                while "verification failed" not in await site.mill("volume", "list"):
                    await asyncio.sleep(1)
            assert "it is broken" in await site.mill("volume", "show", "data")
            assert "it is broken" in await site.mill("status", "--check", succeeds=False)
            assert not list((cluster.dev.data_dir / "node-1/volumes/.restoring").iterdir())


async def _wait_for_cluster_backup(cluster: EndToEndCluster) -> None:
    """Wait until the store has a backup of the cluster that began after the call."""
    async with cluster.client() as client, asyncio.timeout(180):
        await client.set_secret("last.change", "made")
        changed_at = datetime.now(UTC)
        while datetime.fromisoformat((await client.store()).cluster_backup) <= changed_at:
            await asyncio.sleep(1)
