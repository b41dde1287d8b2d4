"""Stall the disks of the generated databases: `make soak PARTS=slow-databases`.

A preloaded library blocks each fsync while the data directory has a file named `stalled`. That
stands for a large checkpoint or recovery. Clients connect by name, from another container.
"""

from __future__ import annotations

import asyncio
import re
import socket
import subprocess
import time
from collections.abc import Awaitable, Callable
from dataclasses import dataclass, replace
from pathlib import Path

import pytest

from reconciler.api.calls.services import ShowService
from reconciler.api.types.rows import AllocationRow
from tests.end_to_end.conftest import run_cluster
from tests.images.build import LayerFile, push_image
from tests.images.registry import local_registry
from tests.importers.helpers import generate
from tests.proof import database_images, upgraded_apps
from tests.proof.database_engines import ENGINES
from tests.proof.databases import Site
from tests.proof.drivers.servers import wait_until
from tests.support.conda_programs import require_conda_program
from tests.support.ports import free_port

SLOW_STOP_S = 40
"""Four times the default `stop_timeout`."""
SLOW_RECOVERY_S = 360
"""mill restarts a replica 330 s after its first failed probe."""
UNROUTE_S = 40
"""Longer than the three failed probes that make a replica unhealthy."""
POLL_INTERVAL_S = 2
STALL_SOURCE = r"""
#include <stdio.h>
#include <stdlib.h>
#include <string.h>
#include <sys/syscall.h>
#include <unistd.h>
int fsync(int fd) {
  char path[4096], file[4096] = "";
  sprintf(path, "/proc/self/fd/%d", fd);
  readlink(path, file, sizeof file - 1);
  sprintf(path, "%s/stalled", getenv("DATA"));
  /* Lock files are written before the port opens and the recovery starts. */
  while (!strstr(file, ".pid") && !strstr(file, ".lock") && !access(path, F_OK)) usleep(200000);
  return syscall(SYS_fsync, fd);
}
int fdatasync(int fd) { return fsync(fd); }
"""
PRELOAD = "export LD_PRELOAD=/stall.so\n"
CLIENT = """
service "%(kind)s-client" {
  image      = "%(image)s"
  entrypoint = ["sh", "-c", "trap exit TERM; sleep 9999 & wait"]
  env {
    PGPASSWORD    = "${secret(password)}"
    MYSQL_PWD     = "${secret(password)}"
    REDISCLI_AUTH = "${secret(password)}"
  }
}
"""
REDIS = """
delay_us=0
[ ! -e "$DATA/stalled" ] || delay_us=1000
exec redis-server --dir "$DATA" --appendonly yes --requirepass "$REDIS_PASSWORD" --save '' \\
  --key-load-delay $delay_us --enable-debug-command local --crash-log-enabled no
"""
STRICT_LIMITS = "--max-connections=10 --max-connect-errors=3"
"""With name resolution, a server then blocks an address after three empty connections."""
POOL_SIZE = 3


@dataclass(frozen=True)
class Dialect:
    """The commands for one kind of server.

    `volatile_rows` writes rows that survive only a clean stop. `disturbance` starts the longest
    outage that the server survives: MySQL has one process, so it never recovers without a restart.
    """

    driver: str
    client: str
    crash: str
    volatile_rows: str = ""
    disturbance: str = ""
    sleep: str = ""
    new_password: str = ""
    ping: str = "select 'PONG';"


DIALECTS = {
    "postgres": Dialect(
        driver="psycopg",
        client="psql -XAtq -v ON_ERROR_STOP=1 -U app -d app -h",
        volatile_rows="create unlogged table sessions as select 7 as n",
        crash='kill -QUIT $(head -1 "$DATA/postmaster.pid")',
        disturbance="copy (select 1) to program 'kill -9 $PPID'",
        sleep="select pg_sleep",
        new_password="alter role app password 'rotated'",
    ),
    "mysql": Dialect(
        driver="pymysql",
        client="mysql -nN -uapp -Dapp -h",
        volatile_rows="create table sessions (n int); insert into sessions values (7)",
        crash='kill -ABRT $(cat "$DATA"/*.pid)',
        disturbance="update orders set n = n + 10; update orders set n = n - 10",
        sleep="select sleep",
        new_password="alter user root@localhost identified by 'rotated'",
    ),
    "redis": Dialect(
        driver="redis",
        client="redis-cli -h",
        crash="redis-cli -a $REDIS_PASSWORD debug segfault",
        ping="ping",
    ),
}
DIALECTS["mariadb"] = replace(DIALECTS["mysql"], client="mariadb -nN -uapp -Dshop -h")


@pytest.fixture
def stall_library(tmp_path: Path) -> Path:
    library = tmp_path / "stall.so"
    command = ["gcc", "-shared", "-fPIC", "-xc", "-", "-o", str(library)]
    subprocess.run(command, input=STALL_SOURCE, text=True, check=True)
    return library


def push_images(url: str, stall_library: Path) -> None:
    files = [LayerFile("stall.so", stall_library.read_bytes(), 0o755)]
    entrypoint = f"{PRELOAD}POSTGRES_DB=app{upgraded_apps.POSTGRES.rstrip()} -N 10"
    image = database_images.build_postgres_image(15, entrypoint=entrypoint, extra_files=files)
    push_image(url, "postgres", "v1", image)
    server = require_conda_program("mysqld", "8.4")
    account = "MYSQL_USER=app MYSQL_PASSWORD=$MYSQL_ROOT_PASSWORD"
    image = database_images.build_server_image(
        f"{PRELOAD}{account}{upgraded_apps.MYSQL.rstrip()} {STRICT_LIMITS}",
        [server, server.with_name("mysql"), server.with_name("mysqladmin")],
        server.parent.parent.glob("share/**/english/errmsg.sys"),
        {"DATA": "/var/lib/mysql", "MYSQL_UNIX_PORT": "/run/mysqld/mysqld.sock"},
        files,
    )
    push_image(url, "mysql", "v1", image)
    script = database_images.MYSQL.replace("shop.orders", "shop.seeds").rstrip()
    entrypoint = f"{PRELOAD}{account}{script} --skip-name-resolve=0 {STRICT_LIMITS}"
    push_image(url, "mariadb", "v1", database_images.build_mariadb_image(entrypoint, files))
    programs = [Path("/usr/bin/redis-server"), Path("/usr/bin/redis-cli")]
    image = database_images.build_server_image(
        PRELOAD + REDIS, programs, [], {"DATA": "/data"}, files
    )
    push_image(url, "redis", "v1", image)


def generate_service(directory: Path, kind: str, image: str) -> str:
    """Return the database that `mill new` writes, with another image, secret and volume size."""
    code = "import os\nos.environ['DATABASE_URL'], os.environ['REDIS_URL']"
    generate(directory, {"requirements.txt": DIALECTS[kind].driver, "app.py": code}, "--databases")
    name = f"{directory.name}-{kind}"
    manifest = (directory / "app.mill").read_text().replace(f"{directory.name}-mysql", name)
    (text,) = re.findall(rf'(?ms)^service "{name}".*?^}}\n', manifest)
    text = re.sub(r"image += .*", f'image = "{image}"', text)
    return text.replace(f"{name}.password", "password").replace("10Gi", "1Gi")


async def assert_throughout(duration_s: float, check: Callable[[], Awaitable[bool]]) -> None:
    end = time.monotonic() + duration_s
    while time.monotonic() < end:
        assert await check()
        await asyncio.sleep(POLL_INTERVAL_S)


async def wait_for(check: Callable[[], Awaitable[bool]]) -> None:
    end = time.monotonic() + 120
    while not await check():
        assert time.monotonic() < end
        await asyncio.sleep(POLL_INTERVAL_S)


class Database:
    def __init__(self, site: Site, project: str, kind: str) -> None:
        self.site = site
        self.kind = kind
        self.name = f"{project}-{kind}"
        self.dialect = DIALECTS[kind]
        self.client = f"{self.dialect.client} {self.name}"
        volumes = site.cluster.dev.data_dir / "node-1/volumes"
        (directory,) = filter(Path.is_dir, volumes.glob(f"{self.name}.*"))
        self.stall_file = directory / "stalled"

    async def query(self, statements: str) -> str:
        """Return the rows, or the client's error."""
        return await self.site.shell(f"{self.kind}-client", f"{self.client} 2>&1 || :", statements)

    async def responds(self, text: str) -> bool:
        return text in (await self.query("select sum(n) from orders")).lower()

    async def list_allocs(self) -> list[AllocationRow]:
        async with self.site.cluster.client() as client:
            return list((await client.call(ShowService(self.name))).allocations)

    async def has_status(self, *statuses: str, restarts: int = 0) -> bool:
        allocs = await self.list_allocs()
        return any(alloc.status in statuses and alloc.restarts == restarts for alloc in allocs)

    async def fill(self) -> None:
        rows = "create table orders (n int); insert into orders values (1000), (234)"
        assert await self.query(f"{rows}; {self.dialect.volatile_rows}") == ""

    async def has_all_rows(self) -> bool:
        return await self.query("select sum(n) from orders; select n from sessions") == "1234 7"

    async def open_pool(self) -> None:
        """Leave idle sessions open, which a server must not wait for when it stops."""
        session = f'(echo "{self.dialect.ping}"; sleep 9999) | {self.client}'
        script = f"for _ in {'x ' * POOL_SIZE}; do ({session}) >>/tmp/pool 2>&1 & done"
        await self.site.shell(f"{self.kind}-client", f": >/tmp/pool; {script}")

        async def is_open() -> bool:
            output = await self.site.shell(f"{self.kind}-client", "cat /tmp/pool")
            return output.count("PONG") == POOL_SIZE

        await wait_for(is_open)

    async def stop_slowly(self) -> None:
        self.stall_file.touch()
        restart = asyncio.create_task(self.site.mill("restart", self.name))
        await wait_for(lambda: self.has_status("stopping"))
        await assert_throughout(SLOW_STOP_S, lambda: self.has_status("stopping"))
        self.stall_file.unlink()
        assert "killed" not in await restart
        assert await self.has_all_rows()

    async def crash_and_stay_unhealthy(self) -> None:
        self.stall_file.touch()
        crash = f"(sleep 2; {self.dialect.crash}) >/dev/null 2>&1 &"
        await self.site.shell(self.name, crash)
        await wait_for(lambda: self.has_status("starting", "running", restarts=1))
        await assert_throughout(
            SLOW_RECOVERY_S, lambda: self.has_status("starting", "running", restarts=1)
        )
        self.stall_file.unlink()

    async def recover_after_restart(self) -> None:
        assert await self.query("insert into orders values (50000)") == ""
        await self.crash_and_stay_unhealthy()
        await wait_for(lambda: self.has_status("healthy", restarts=1))
        assert await self.responds("51234")

    async def serve_after_many_probes(self) -> None:
        """Stay idle meanwhile, because a login resets its address's count of errors."""
        await assert_throughout(UNROUTE_S, lambda: self.has_status("healthy"))
        assert await self.has_all_rows()

    async def run_out_of_connections(self) -> None:
        session = f"echo '{self.dialect.sleep}({UNROUTE_S + 15})' | {self.client}"
        script = f"for _ in {'x ' * 14}; do {session} & sleep 0.3; done; wait"
        sessions = asyncio.create_task(self.site.shell(f"{self.kind}-client", script))
        await wait_for(lambda: self.responds("too many"))
        await assert_throughout(UNROUTE_S, lambda: self.has_status("healthy"))
        await sessions

    async def recover_while_running(self) -> None:
        self.stall_file.touch()
        disturbance = asyncio.create_task(self.query(self.dialect.disturbance))
        if self.kind == "postgres":
            await wait_for(lambda: self.responds("recovery mode"))
        await assert_throughout(SLOW_RECOVERY_S, lambda: self.has_status("healthy"))
        if self.kind == "postgres":
            assert await self.responds("the database system is")  # so it is still routed
        else:
            assert not disturbance.done()
        self.stall_file.unlink()
        await disturbance
        await wait_for(lambda: self.responds("1234"))
        assert await self.has_status("healthy")

    async def restart_with_new_password(self) -> None:
        admin = "psql -U app" if self.kind == "postgres" else "MYSQL_PWD=$MYSQL_ROOT_PASSWORD mysql"
        await self.site.shell(self.name, admin, self.dialect.new_password)
        await self.site.mill("restart", self.name)
        self.client = f"PGPASSWORD=rotated {self.client}"
        assert await self.responds("1234")


class Redis(Database):
    """Loads a command each millisecond after a start on a stalled disk."""

    async def fill(self) -> None:
        script = "for _ = 1, 600000 do redis.call('incr', 'n') end"
        assert await self.query(f'eval "{script}" 0\n') == ""

    async def has_all_rows(self) -> bool:
        return await self.query("get n\n") == "600000"

    async def recover_after_restart(self) -> None:
        await self.crash_and_stay_unhealthy()
        client = "redis-cli -a $REDIS_PASSWORD"
        assert "LOADING" in await self.site.shell(self.name, f"{client} get n")
        await self.site.shell(self.name, f"{client} config set key-load-delay 0")
        await wait_for(lambda: self.has_status("healthy", restarts=1))
        assert await self.has_all_rows()


STEPS_BY_PROJECT = {
    "restarted": "fill serve_after_many_probes open_pool stop_slowly recover_after_restart",
    "running": "fill run_out_of_connections recover_while_running restart_with_new_password",
}
CASES = (*(("restarted", kind) for kind in DIALECTS), ("running", "postgres"), ("running", "mysql"))


async def test_databases_keep_their_rows_through_slow_stops_and_recoveries(
    tmp_path: Path, stall_library: Path
) -> None:
    async def run_steps(site: Site, project: str, kind: str) -> None:
        database = (Redis if kind == "redis" else Database)(site, project, kind)
        try:
            for step in STEPS_BY_PROJECT[project].split():
                await getattr(database, step)()
                print(f"{database.name}: {step} passed", flush=True)
        except Exception as error:
            print(f"{database.name}: {error!r}, {await database.list_allocs()}", flush=True)
            raise
        finally:
            database.stall_file.unlink(missing_ok=True)

    with local_registry(tmp_path / "registry") as url:
        push_images(url, stall_library)
        registry = url.removeprefix("http://")
        manifest = 'secret "password" { generate = 32 }\n'
        for kind in DIALECTS:
            manifest += CLIENT % {"kind": kind, "image": f"{registry}/{kind}:v1"}
        for project, kind in CASES:
            manifest += generate_service(tmp_path / kind / project, kind, f"{registry}/{kind}:v1")
        (tmp_path / "shop").mkdir()
        (tmp_path / "shop/app.mill").write_text(manifest)
        (tmp_path / "store").mkdir()
        async with run_cluster(tmp_path / "dev", registry, nodes=1) as cluster:
            site = Site(cluster, tmp_path / "shop", next(iter(ENGINES.values())))
            await site.mill("volume", "store", str(tmp_path / "store"))
            print(await site.mill("deploy"), flush=True)
            runs = [run_steps(site, project, kind) for project, kind in CASES]
            results = await asyncio.gather(*runs, return_exceptions=True)
    if errors := [error for error in results if error]:
        raise BaseExceptionGroup("some databases failed", errors)


def test_mongodb_opens_its_port_only_after_its_recovery(
    tmp_path: Path, stall_library: Path
) -> None:
    """Show that a check of the port is a readiness check for MongoDB."""
    port = free_port()
    log = tmp_path / "log"
    options = f"--bind_ip 127.0.0.1 --port {port} --nounixsocket --dbpath {tmp_path}"
    command = [require_conda_program("mongod"), *options.split()]
    env = {"LD_PRELOAD": str(stall_library), "DATA": str(tmp_path)}

    def is_open() -> bool:
        with socket.socket() as connection:
            return connection.connect_ex(("127.0.0.1", port)) == 0

    for has_crashed in (False, True):
        with log.open("w") as output, subprocess.Popen(command, env=env, stdout=output) as server:
            try:
                if has_crashed:
                    wait_until(lambda: "unclean shutdown" in log.read_text(), log.read_text)
                    with pytest.raises(AssertionError):
                        wait_until(is_open, str, timeout_s=10)
                    (tmp_path / "stalled").unlink()
                wait_until(is_open, log.read_text)
                assert "WiredTiger opened" in log.read_text()
                (tmp_path / "stalled").touch()
            finally:
                server.kill()
