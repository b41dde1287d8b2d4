"""Generated and imported databases get the time to stop, and are healthy only once ready."""

from __future__ import annotations

import re
import shutil
import subprocess
import textwrap
from pathlib import Path

import pytest

from reconciler.importers.manifest_writer import render_manifest
from reconciler.importers.project.databases import DATABASE_SERVERS, describe_service
from reconciler.language.read import read_manifest
from reconciler.language.spec import ServiceSpec
from tests.docs.database_recipes import read_recipe
from tests.docs.pages import PAGES, read_page
from tests.importers.helpers import import_service, run_import, stack
from tests.proof.drivers.servers import wait_until
from tests.support.ports import free_port

SERVERS = {server.short_name: server for server in DATABASE_SERVERS}


def read_service(text: str) -> ServiceSpec:
    return read_manifest({"app.mill": text.encode()}).require_valid().services[0]


def generate_service(name: str) -> ServiceSpec:
    blocks, _ = describe_service(SERVERS[name], "db")
    return read_service(render_manifest(blocks, []))


def passes_check(spec: ServiceSpec, programs: Path, **env: str) -> bool:
    env["PATH"] = f"{programs}:/usr/bin:/bin"
    return subprocess.call(spec.health.startup, env=env) == 0


@pytest.mark.parametrize("name", SERVERS)
def test_generated_database_has_time_to_stop_and_to_recover(name: str) -> None:
    spec = generate_service(name)
    assert (spec.stop_timeout_ms, spec.health.deadline_ms) == (300_000, 3_600_000)
    assert (spec.shm_bytes == 1 << 30) is (name == "postgres")


@pytest.mark.parametrize(
    ("name", "client"),
    [("postgres", "pg_isready"), ("mysql", "mysqladmin"), ("redis", "redis-cli")],
)
def test_check_needs_readiness_once_and_then_only_the_port(
    tmp_path: Path, name: str, client: str
) -> None:
    (tmp_path / client).write_text("#!/bin/sh\nexit $CODE\n")
    (tmp_path / client).chmod(0o755)
    spec = generate_service(name)
    assert [passes_check(spec, tmp_path, CODE=code) for code in "10"] == [False, True]
    assert (spec.health.kind, spec.health.timeout_ms) == ("tcp", 300_000)


@pytest.mark.slow
@pytest.mark.skipif(not shutil.which("redis-server"), reason="redis-server is not installed")
def test_real_redis_is_not_ready_while_it_loads(tmp_path: Path) -> None:
    port = free_port()
    client = tmp_path / "redis-cli"
    client.write_text(f'#!/bin/sh\nexec {shutil.which("redis-cli")} -p {port} "$@"\n')
    client.chmod(0o755)
    (tmp_path / "appendonly.aof").write_bytes(b"*2\r\n$4\r\nincr\r\n$1\r\nn\r\n" * 200_000)
    options = f"--bind 127.0.0.1 --port {port} --appendonly yes --key-load-delay 200"

    def send(*words: str) -> str:
        argv = [client, "-a", "x", *words]
        return subprocess.run(argv, capture_output=True, text=True, check=False).stdout

    command = ["redis-server", *options.split(), "--requirepass", "x"]
    with subprocess.Popen(command, cwd=tmp_path) as server:
        try:
            spec = generate_service("redis")
            wait_until(lambda: "LOADING" in send("get", "n"), str, 30)
            assert not passes_check(spec, tmp_path, REDIS_PASSWORD="x")
            send("config", "set", "key-load-delay", "0")
            wait_until(lambda: passes_check(spec, tmp_path, REDIS_PASSWORD="x"), str, 60)
            assert send("get", "n") == "200000\n"
        finally:
            server.kill()


def test_complete_database_recipes_of_the_manual_have_the_generated_settings() -> None:
    fields = (
        "memory_bytes",
        "memory_max_bytes",
        "shm_bytes",
        "stop_timeout_ms",
        "command",
        "health",
    )
    count = 0
    for page in PAGES:
        if page.parent.name not in ("start", "guides") and page.name != "databases.md":
            continue
        for block in re.finditer(r'(?ms)^( *)service "[^\n]*\{$.*?^\1\}', page.read_text()):
            image = re.search(rf'image *= "(?:.*/)?({"|".join(SERVERS)}):', block[0])
            if not image or re.search("#.*other settings", block[0]):  # an excerpt
                continue
            count += 1
            spec = read_service(textwrap.dedent(block[0]))
            generated = generate_service(image[1])
            for field in fields:
                assert getattr(spec, field) == getattr(generated, field), (page.name, field)
    assert count >= 5


def test_manual_gives_postgres_the_names_of_its_recipe() -> None:
    assert read_recipe() in read_page("docs/guides/databases-and-backups.md")
    for page in PAGES:
        if page.parent.name in ("guides", "reference") and not page.name.startswith("upgrading"):
            text = page.read_text()
            assert not re.findall(r'-U"?,? "?postgres|postgres://postgres', text), page.name
            volumes = re.findall(r'volume "(.*)" \{\s+path = "/var/lib/postgresql', text)
            assert {*volumes} <= {"db-data", "db-data-18", "db-copy"}, page.name


def test_generated_redis_refuses_writes_before_its_container_is_full() -> None:
    spec = generate_service("redis")
    (megabytes,) = re.findall(r"--maxmemory (\d+)mb", spec.command[-1])
    assert 0.55 < (int(megabytes) << 20) / spec.memory_max_bytes < 0.65
    assert "policy" not in spec.command[-1]


@pytest.mark.parametrize(
    ("settings", "timeout_s"),
    [
        ("image: postgres:17", 300),
        ("image: mariadb:11, volumes: ['./rows:/var/lib/mysql']", 300),
        ("image: mongo:8", 300),
        ("image: redis:8", 300),
        ("image: qdrant/qdrant", 300),
        ("image: postgres:17, stop_grace_period: 20s", 20),
        ("image: postgres:17, stop_grace_period: 0s", 0.001),
        ("image: redis:8, tmpfs: [/data]", 10),
        ("image: memcached", 10),
        ("image: gitea/gitea", 10),
    ],
)
def test_imported_database_gets_time_to_stop_unless_the_file_states_one(
    settings: str, timeout_s: float
) -> None:
    assert import_service(stack(f"db: {{{settings}}}"), "db").stop_timeout_ms == 1000 * timeout_s


@pytest.mark.parametrize(
    ("settings", "may_wait"),
    [
        ("image: postgres:17", False),
        ("image: bitnami/postgresql", False),
        ("image: redis, command: sh -c 'cd /data; redis-server'", True),
        ("image: redis, command: sh -c 'cd /data; exec redis-server'", False),
    ],
)
def test_import_names_a_database_that_may_ignore_its_signal(settings: str, may_wait: bool) -> None:
    assert ("Each stop may take" in run_import(stack(f"db: {{{settings}}}")).text) is may_wait


@pytest.mark.parametrize(
    ("settings", "signal", "timeout_s"),
    [
        ("image: postgres:17", "SIGINT", 300),
        ("image: bitnami/postgresql", "SIGINT", 300),
        ("image: bitnami/postgresql, stop_grace_period: 1m", "SIGINT", 60),
        ("image: postgres:17, stop_signal: SIGTERM", "SIGTERM", 300),
        ("image: postgres:17, command: sh -c 'cd /; exec postgres'", "SIGINT", 300),
        ("image: postgres:17, command: sh -c 'cd /; postgres'", "SIGINT", 10),
        ("image: postgres:17, entrypoint: [bash], command: [-c, 'cd; postgres']", "SIGINT", 10),
        ("image: postgres:17, command: pg_receivewal", "", 10),
        ("image: redis, command: sh -c 'cd /data; redis-server'", "", 300),
        ("image: nginx, stop_signal: 3", "SIGQUIT", 10),
        ("image: nginx, stop_signal: SIGNONE", "", 10),
    ],
)
def test_import_keeps_a_stop_signal_and_gives_postgres_one(
    settings: str, signal: str, timeout_s: int
) -> None:
    spec = import_service(stack(f"db: {{{settings}}}"), "db")
    assert (spec.stop_signal, spec.stop_timeout_ms) == (signal, 1000 * timeout_s)
