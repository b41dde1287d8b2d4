"""Verify, restore, copy into staging and rebuild real databases: `make soak PARTS=databases`.

Before the backup, each database gets a role and routines, and loses things that its init script
created. A restore must return the whole server as it was, and the application must log in from
another container, also with a password that was rotated after the backup.
Each cell of the matrix prints one line when it has passed.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import shutil
import socket
import subprocess
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from datetime import UTC, datetime
from pathlib import Path

import pytest

from reconciler.api.calls.backups import ShowBackupStore, ShowBackupStorePassword
from reconciler.api.calls.secrets import SetSecret
from reconciler.api.calls.volumes import ShowVolume
from reconciler.api.types.rows import SetSecretRequest
from tests.end_to_end.conftest import EndToEndCluster, run_cluster
from tests.images.build import push_image
from tests.images.registry import local_registry
from tests.proof import database_images as images
from tests.proof.database_engines import EARLIER_SETTINGS, ENGINES, Engine
from tests.proof.rescue_warnings import stop_services_and_check_warnings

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
LOGINS = (
    "app:app-secret app:rotated app:app-staging demo:demo legacy:changeme legacy:strong "
    "locked:changeme root:root-secret root:root-rotated"
)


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

    async def administer(self, statements: str) -> str:
        return await self.shell("db", self.engine.admin, statements)

    async def inspect(self) -> list[str]:
        """Return the server's schemas, table checksums, accounts and grants."""
        return (await self.administer(self.engine.inspect)).split()

    async def check_logins(self, expected: str, suffix: str = "") -> None:
        """Check that exactly these of LOGINS work."""
        if self.engine.login:
            script = f"""for login in {LOGINS}; do USER=${{login%:*}} PASSWORD=${{login#*:}}
                if {self.engine.login} >/dev/null 2>&1; then echo $login; fi; done"""
            assert await self.shell("app" + suffix, script) == expected

    async def restore(self, *arguments: str) -> set[str]:
        """Restore a volume, and return the accounts that the output names."""
        return _find_named_accounts(await self.mill("volume", "restore", *arguments, "--yes"))

    async def rotate_password(self) -> None:
        if self.engine.rotate:
            await self.administer(self.engine.rotate)
        await self.mill("secret", "set", "app.password", stdin="rotated")
        await self.mill("secret", "set", "root.password", stdin="root-rotated")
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


def _find_named_accounts(output: str) -> set[str]:
    assert "may remain" not in output
    return set(re.findall(r": account (\w+)", output))


@contextlib.asynccontextmanager
async def run_site(tmp_path: Path, engine: Engine) -> AsyncIterator[Site]:
    (tmp_path / "shop").mkdir()
    with local_registry(tmp_path / "registry") as url:
        push_image(url, "db", "v1", engine.build_image())
        async with run_cluster(tmp_path / "dev", url.removeprefix("http://"), nodes=1) as cluster:
            yield Site(cluster, tmp_path / "shop", engine)


@pytest.mark.parametrize("name", ENGINES)
async def test_database_in_use_causes_no_rescue_warning(tmp_path: Path, name: str) -> None:
    async with run_site(tmp_path, ENGINES[name]) as site:
        await site.set_up(site.engine.backup)
        await site.rotate_password()
        await site.check_application()
        await site.administer(site.engine.spoil)
        await stop_services_and_check_warnings(site.cluster)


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
            before = await site.inspect()
            await site.check_logins("app:app-secret legacy:strong")
            async with (
                cluster.client() as client,
                asyncio.timeout(AUTOMATIC_VERIFICATION_TIMEOUT_S),
            ):
                while not (volume := await client.call(ShowVolume("data"))).tried:
                    assert not volume.verification_failure + volume.verification_not_run
                    await asyncio.sleep(1)
                password = (await client.call(ShowBackupStorePassword())).password
            print(f"{name}: automatic verification passed")

            is_mysql = "MYSQL" in engine.env
            exempt: set[str] = set()
            await site.administer(engine.spoil)
            assert await site.restore("data") == exempt
            assert await site.inspect() == before
            await site.check_logins("app:app-secret legacy:strong")
            print(f"{name}: restore passed")

            if engine.login:
                exempt |= {"app", "root" if is_mysql else "boss"}
            await site.rotate_password()
            assert "verified" in await site.mill("volume", "verify", "data")
            print(f"{name}: verify passed")

            await site.administer(engine.spoil)
            output = await site.mill("volume", "restore", "data", "--yes")
            assert _find_named_accounts(output) == exempt
            assert ("secret app.password was set" in output) is not bool(engine.login)
            assert await site.inspect() == before
            await site.check_logins("app:rotated legacy:strong")
            await site.check_application()
            print(f"{name}: restore after a rotation passed")

            await site.add_staging()
            by_hand = {"reports"} if engine.login else set()
            seed = ("--from", "data", "--allow-unsafe", "data-staging")
            assert await site.restore("data-staging", *seed) >= exempt | by_hand
            locked = " locked:changeme" if "POSTGRES" in engine.env else ""
            await site.check_logins(
                f"app:app-staging demo:demo legacy:changeme{locked}", "-staging"
            )
            await site.check_application("-staging")
            await site.mill("volume", "backup", "data-staging")
            print(f"{name}: copy into staging passed")

            await _wait_for_cluster_backup(cluster)
        shutil.rmtree(tmp_path / "first", ignore_errors=True)
        async with run_cluster(tmp_path / "second", registry, nodes=1) as cluster:
            site = Site(cluster, directory, engine)
            (tmp_path / "password").write_text(password)
            store = str(tmp_path / "store")
            report = await site.mill("restore", "--from", store, "--password-file", "../password")
            assert _find_named_accounts(report) == exempt
            assert await site.inspect() == before
            await site.check_logins("app:rotated legacy:strong")
            await site.check_application()
            await site.check_application("-staging")
            print(f"{name}: rebuild passed")


@pytest.mark.parametrize("name", EARLIER_SETTINGS)
async def test_backup_of_a_command_is_restored_also_after_a_switch_to_dump(
    tmp_path: Path, name: str
) -> None:
    engine, backup = ENGINES[name], EARLIER_SETTINGS[name]
    async with run_site(tmp_path, engine) as site:
        await site.set_up(backup)
        await site.rotate_password()
        for settings in (backup, engine.backup):
            await site.deploy(settings)
            await site.administer(engine.spoil.split(";")[0] + ";")
            await site.restore("data")
            await site.check_application(is_complete=False)
            await site.check_logins("app:rotated legacy:strong")
            assert not re.search("samples|scratch|demo", " ".join(await site.inspect()))
        print(f"{name}: restore of a command's backup passed")


@pytest.mark.parametrize(
    "name", ["postgres-15", "mariadb", "mysql", "mongodb", "redis-appendonly", "sqlite"]
)
async def test_copy_of_files_under_writes_is_of_one_moment(tmp_path: Path, name: str) -> None:
    engine = ENGINES[name]
    async with run_site(tmp_path, engine) as site:
        await site.set_up("verify = false")
        before = await site.inspect()
        script = f"""n=1; until [ -e /tmp/stop ]; do
            echo "{engine.append}" | {{ {engine.admin}; }} >/dev/null
            echo $n >> /tmp/written; n=$((n + 1)); done"""
        writer = asyncio.create_task(site.shell("db", script))
        written = "until [ -s /tmp/written ]; do sleep 0.1; done; grep -c . /tmp/written"
        at_start = int(await site.shell("db", written))
        await site.mill("volume", "backup", "data")
        await site.shell("db", ": > /tmp/stop")
        await writer
        at_end = int(await site.shell("db", written))
        await site.administer(engine.spoil)
        assert await site.restore("data") == set()
        count, last = map(int, (await site.administer(engine.count)).split())
        assert at_start <= count == last < at_end
        assert await site.inspect() == before
        await site.check_logins("app:app-secret legacy:strong")
        print(f"{name}: copy of files under writes passed")


@pytest.mark.parametrize("name", ["postgres-15", "mariadb", "mongodb"])
async def test_failed_load_names_a_restore_command_that_works(tmp_path: Path, name: str) -> None:
    engine = ENGINES[name]
    engine = replace(engine, fill=engine.fill + engine.break_load)
    backup = f"verify = false; {engine.backup}"
    async with run_site(tmp_path, engine) as site:
        await site.set_up(backup if engine.break_load else f'{backup}; restore_command = ["test"]')
        await site.rotate_password()
        await site.administer(engine.spoil)
        error = await site.mill("volume", "restore", "data", "--yes", succeeds=False)
        (command,) = set(re.findall(r"restore_command = \[.*\]", error))

        await site.deploy(f'verify = false; command = ["cat"]; {command}')
        output = await site.mill("volume", "verify", "data", succeeds=not engine.break_load)
        assert "`restore_command` is not used" in output

        await site.deploy(f"{backup}; {command}")
        output = await site.mill("volume", "restore", "data", "--yes")
        assert ("ERROR" in output) is bool(engine.break_load), output
        await site.check_application()
        await site.check_logins("app:rotated legacy:strong")
        assert "add a `check`" in await site.mill("volume", "verify", "data", succeeds=False)
        if engine.break_load:
            assert "verification failed" in await site.mill("volume", "list")
        await site.deploy(f'{backup}; {command}; check = ["test", "1"]')
        assert "verified" in await site.mill("volume", "verify", "data")
        print(f"{name}: restore_command beside dump passed")


async def test_temporary_instance_only_reads_the_files_of_its_folders(tmp_path: Path) -> None:
    """Through the folder with the live server's socket, a load would replace the live data."""
    engine = ENGINES["postgres-15"]
    engine = replace(
        engine,
        env=f'{engine.env}; OPTIONS = "-c hba_file=/conf/hba -k /tmp,/run/mysqld"',
        settings=f"""{engine.settings}
            folder "conf" {{ path = "/conf"; read_only = true }}
            folder "sockets" {{ path = "/run/mysqld" }}""",
    )
    check = "! pg_isready -h /conf && ! mkdir /conf/new"
    for name in ("conf", "sockets"):
        (tmp_path / f"{name}:1,2").mkdir(mode=0o755)
    (tmp_path / "conf:1,2/hba").write_text("local all all trust\n")
    with socket.socket(socket.AF_UNIX) as listener:
        with contextlib.chdir(tmp_path / "conf:1,2"):
            listener.bind(".s.PGSQL.5432")
        listener.listen()
        listener.setblocking(False)
        async with run_site(tmp_path, engine) as site:
            for name in ("conf", "sockets"):
                path = str(tmp_path / f"{name}:1,2")
                await site.mill("folder", "set", name, path, "--nodes", "node-1", "--for", "db")
            await site.set_up(f'{engine.backup}; verify = false; check = ["sh", "-c", "{check}"]')
            await site.administer(engine.spoil)
            live = await site.inspect()
            assert "without folder sockets:" in await site.mill("volume", "verify", "data")
            assert await site.inspect() == live
        with pytest.raises(BlockingIOError):
            listener.accept()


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
        await client.call(SetSecret("last.change", SetSecretRequest("made")))
        changed_at = datetime.now(UTC)
        while (
            datetime.fromisoformat((await client.call(ShowBackupStore())).cluster_backup)
            <= changed_at
        ):
            await asyncio.sleep(1)
