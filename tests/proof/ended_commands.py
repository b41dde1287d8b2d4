"""End commands in every way beside a real PostgreSQL: `make soak PARTS=ended-commands`.

The server is its container's first process, as in the official image. One client stays connected
throughout. It holds a lock, behind which each dump waits until mill ends it.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import signal
import sys
from collections.abc import AsyncIterator
from dataclasses import dataclass, replace
from pathlib import Path

from reconciler.errors import Conflict
from reconciler.util.processes import iter_command_lines
from tests.proof.database_engines import ENGINES
from tests.proof.databases import Site, run_site
from tests.support.wait import wait_until

LOGIN = "export PGPASSWORD=$POSTGRES_PASSWORD PGUSER=boss"
SCRIPT = f"{LOGIN}; pg_dumpall | gzip > /dev/null; echo > /tmp/went-on"
HEALTH = f"""port = 5432
  health {{
    command   = ["sh", "-c", "{LOGIN}; [ ! -e /tmp/hang ] || pg_dump shop | cat; pg_isready"]
    interval  = "1s"
    timeout   = "5s"
    unhealthy = 20
  }}"""
MIGRATION = """
task "migrate" {
  image      = "%s/db:v1"
  run        = "before"
  depends_on = ["db"]
  entrypoint = ["sh", "-c", ":"]
}
"""
GIVE_WAY_TIMEOUT_S = 400


@dataclass
class Witness:
    """Observes the database from its own container."""

    site: Site
    backend: str = ""

    async def hold_lock(self, name: str, database: str, table: str) -> str:
        """Lock a table from the application's container. Return the pid of that session."""
        await self.site.shell(
            "app",
            f"PGAPPNAME={name} PGPASSWORD=root-secret psql -h db -U boss '{database}' "
            f"-c 'begin; lock table {table}; select pg_sleep(9999)' > /dev/null 2>&1 &",
        )
        await wait_until(lambda: self.find_session(name), "the client has its lock")
        return await self.find_session(name)

    async def find_session(self, name: str) -> str:
        return await self.site.administer(
            f"select pid from pg_stat_activity where application_name = '{name}' "
            "and wait_event = 'PgSleep';"
        )

    async def list_dumps(self) -> set[str]:
        script = "grep -lx pg_dump /proc/[0-9]*/comm 2> /dev/null || :"
        return set((await self.site.shell("db", script)).split())

    async def count_waiting_sessions(self) -> int:
        query = "select count(*) from pg_stat_activity where wait_event_type = 'Lock';"
        return int(await self.site.administer(query))

    @contextlib.asynccontextmanager
    async def run_dumping_command(self, *words: str) -> AsyncIterator[asyncio.subprocess.Process]:
        """Start a `mill` command that dumps the database. Yield once the dump waits for a lock."""
        before = await self.count_waiting_sessions()
        address, token = self.site.cluster.dev.api_url("node-1"), self.site.cluster.bootstrap.token
        process = await asyncio.create_subprocess_exec(
            Path(sys.executable).with_name("mill"),
            *words,
            env=os.environ | {"MILL_ADDRESS": address, "MILL_TOKEN": token},
            stdin=asyncio.subprocess.DEVNULL,
        )
        try:
            await self.wait_for_waiting_sessions(before + 1)
            yield process
        finally:
            with contextlib.suppress(ProcessLookupError):
                process.kill()
            await process.wait()

    async def wait_for_waiting_sessions(self, count: int) -> None:
        async def has_enough() -> bool:
            return await self.count_waiting_sessions() >= count

        await wait_until(has_enough, "a dump waits for the lock", 120)

    @contextlib.asynccontextmanager
    async def expect_harmless_end(self, way: str) -> AsyncIterator[None]:
        """Check that the block ends the running dumps, and that the server does not notice."""
        dumps = await self.list_dumps()
        assert dumps

        async def has_ended() -> bool:
            return dumps.isdisjoint(await self.list_dumps())

        yield
        await wait_until(has_ended, f"the dump ends: {way}")
        await self.check(way)

    async def check(self, way: str) -> None:
        assert "terminating any other" not in await self.site.mill("logs", "db"), way
        assert await self.find_session("witness") == self.backend, way
        await self.site.shell("db", "[ ! -e /tmp/went-on ]")
        print(f"{way}: passed")

    async def restart_agent(self, signum: int) -> None:
        cluster = self.site.cluster
        os.kill(cluster.pid("node-1"), signum)

        async def has_started() -> bool:
            with contextlib.suppress(Conflict):
                await cluster.dev.start("node-1")
                return True
            return False

        async def can_run_commands() -> bool:
            with contextlib.suppress(AssertionError):
                return bool(await self.site.administer("select 1;"))
            return False

        await wait_until(has_started, "the agent has exited")
        await wait_until(can_run_commands, "the agent is back", 120)


async def test_ending_a_command_never_restarts_postgres(tmp_path: Path) -> None:
    async with run_site(tmp_path, replace(ENGINES["postgres-15"], settings=HEALTH)) as site:
        await site.set_up('dump = "postgres"; verify = false')
        assert await site.shell("db", "cat /proc/1/comm") == "postgres"
        witness = Witness(site)
        witness.backend = await witness.hold_lock("witness", "shop", "orders")
        await _end_execs_and_probes(witness)
        await _fail_the_store(witness)

        async with witness.run_dumping_command("volume", "backup", "data"):
            for signum in (signal.SIGKILL, signal.SIGTERM):
                async with witness.run_dumping_command("exec", "db", "--", "sh", "-c", SCRIPT):
                    count = await witness.count_waiting_sessions()
                    async with witness.expect_harmless_end(f"agent gets {signum.name}"):
                        await witness.restart_agent(signum)
                await witness.wait_for_waiting_sessions(count + 1)  # the job starts again
            (tmp_path / "other").mkdir()
            async with witness.expect_harmless_end("store changes"):
                await site.mill("volume", "store", str(tmp_path / "other"))
        assert not list((tmp_path / "other").glob("volumes/data/snapshots/*"))
        assert len(list((tmp_path / "store").glob("volumes/data/snapshots/*"))) == 1


async def test_dump_that_gives_way_to_a_migration_never_restarts_postgres(tmp_path: Path) -> None:
    async with run_site(tmp_path, ENGINES["postgres-15"]) as site:
        await site.set_up('dump = "postgres"; verify = false')
        witness = Witness(site)
        witness.backend = await witness.hold_lock("witness", "shop", "orders")
        manifest = site.directory / "app.mill"
        manifest.write_text(manifest.read_text().replace("0 3 1 1 *", "* * * * *"))
        await site.mill("deploy")
        await witness.wait_for_waiting_sessions(1)
        manifest.write_text(manifest.read_text() + MIGRATION % site.cluster.registry)
        async with witness.expect_harmless_end("migration"), asyncio.timeout(GIVE_WAY_TIMEOUT_S):
            await site.mill("deploy")


async def _end_execs_and_probes(witness: Witness) -> None:
    for way, signum in (("client vanishes", signal.SIGKILL), ("Ctrl-C", signal.SIGINT)):
        async with (
            witness.run_dumping_command("exec", "db", "--", "sh", "-c", SCRIPT) as client,
            witness.expect_harmless_end(way),
        ):
            client.send_signal(signum)
    count = await witness.count_waiting_sessions()
    await witness.site.shell("db", "echo > /tmp/hang")
    await witness.wait_for_waiting_sessions(count + 2)
    await witness.site.shell("db", "rm /tmp/hang")

    async def has_no_dump() -> bool:
        return not await witness.list_dumps()

    await wait_until(has_no_dump, "the last probe times out")
    await witness.check("probe times out")


async def _fail_the_store(witness: Witness) -> None:
    """Kill restic during a dump. mill notices when the dump next writes, so a second lock in an
    earlier database holds that output back.
    """
    await witness.site.administer('\\connect "other db"\ncreate table gate (n int);')
    gate = await witness.hold_lock("gate", "other db", "gate")
    async with (
        witness.run_dumping_command("volume", "backup", "data") as backup,
        witness.expect_harmless_end("store fails"),
    ):
        agent = witness.site.cluster.pid("node-1")
        for pid, argv in iter_command_lines():
            if "--stdin" in argv and _read_parent(pid) == agent:
                os.kill(pid, signal.SIGKILL)
        await witness.site.administer(f"select pg_terminate_backend({gate});")
        assert await backup.wait() != 0


def _read_parent(pid: int) -> int:
    return int(Path(f"/proc/{pid}/stat").read_text().rpartition(")")[2].split()[1])
