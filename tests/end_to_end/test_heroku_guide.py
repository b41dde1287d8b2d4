"""A reader moves an app with a worker, a schedule and PostgreSQL from Heroku, by the guide.

A shell function and a second PostgreSQL service stand for Heroku, and Pebble for Let's Encrypt.
"""

from __future__ import annotations

import asyncio
import json
import re
import ssl
from pathlib import Path

import pytest

from examples.demo.images import postgres_image, python_image
from tests.docs.pages import find_inline_code
from tests.docs.sections import read_blocks, read_sections
from tests.end_to_end.conftest import EndToEndCluster, eventually, run_cluster
from tests.end_to_end.guides import follow_guides, run_script
from tests.images.build import push_image
from tests.support.pebble import Pebble

pytestmark = [pytest.mark.containers, pytest.mark.timeout(900), pytest.mark.slow]

GUIDE = "docs/guides/heroku.md"
HOST = "shop.example.org"
KEPT_VARIABLES = {
    "SECRET_KEY": "the old signing key",
    "SERVICE_ACCOUNT": '{"key": "a\\nb", "price": "$5 ${HOME} \'#"}',
    "PRIVATE_KEY": "-----BEGIN KEY-----\nabc\n-----END KEY-----\n",
    "ONE_LINE": "café\n",
    "EMPTY": "",
    "REPORTS_URL": "postgres://reader:a@reports.example.com/reports",
    "REDISCLOUD_URL": "redis://:p@cache.example.com:6379",
    "SIMILAR_HOSTS": "cold-db.example.com,old-db.example.com.au",
}
OLD_ADDRESSES = {
    "DATABASE_URL": "postgres://u:p@old-db.example.com:5432/d",
    "HEROKU_POSTGRESQL_RED_URL": "postgres://u:p@old-db.example.com:5432/d",
    "REDIS_URL": "rediss://:p@old-queue.example.com:6380",
    "BROKER_URL": "rediss://:p@old-queue.example.com:6380/1",
    "DB_HOST": "old-db.example.com",
    "JDBC_DATABASE_URL": "jdbc:postgresql://old-db.example.com:5432/d?user=u",
    "TA_REDIS_URL": "redis://OLD-QUEUE.example.com:6379",
}
PROJECT = {
    "requirements.txt": "flask\npsycopg2\n",
    "Procfile": "web: python3 app.py\nworker: python3 jobs.py\nrelease: python3 schema.py\n"
    "reset_db: python3 reset.py\n",
    "compose.yml": "services: {db: {image: 'postgres:17'}}\n",
    "app.py": """import http.server, os
secret_key = os.environ["SECRET_KEY"]
handler = http.server.SimpleHTTPRequestHandler
http.server.HTTPServer(("", int(os.environ["PORT"])), handler).serve_forever()
""",
    "database.py": """import os, psycopg2
def run(statement):
    with psycopg2.connect(os.environ["DATABASE_URL"]) as connection:
        connection.cursor().execute(statement)
    connection.close()
""",
    "schema.py": """from database import run
run("create table if not exists jobs (user_id int)")
""",
    # As queues do, the worker discards a job whose record is missing.
    "jobs.py": """import time
from database import run
while True:
    run('''with taken as (delete from jobs returning user_id)
           insert into sent select id from users join taken on id = user_id''')
    time.sleep(0.2)
""",
    "report.py": """from database import run
run("insert into reports select id from users where email = 'User7@Example.com'")
""",
    "reset.py": """from database import run
run("delete from users")
""",
}
OLD_DATABASE = """
create schema heroku_ext;
create extension citext schema heroku_ext;
create table users (id int primary key, email heroku_ext.citext unique);
create table jobs (user_id int);
create table sent (user_id int);
create table reports (user_id int);
insert into users select n, 'user' || n || '@example.com' from generate_series(1, 30) n;
insert into jobs select id from users;
create schema _heroku;
create function _heroku.guard() returns event_trigger language plpgsql as $$ begin
  if tg_tag like 'DROP %' then set role rds_superuser; end if;
end $$;
create event trigger extension_before_drop on ddl_command_start execute function _heroku.guard();
"""
OLD_PLATFORM = """
mill volume store "$HOME/backups"
mill deploy old.mill
until mill exec old -- pg_isready -h 127.0.0.1; do sleep 0.2; done
mill exec old -- psql -U postgres -v ON_ERROR_STOP=1 < old.sql
heroku() {
  case $1 in
    config) cat ~/config.json ;;
    ps:scale) test -z "$(mill ps -q shop-worker)" ;;
    pg:backups:download) mill exec old -- pg_dump -U postgres -Fc > "$3" ;;
  esac
}
edit_manifest() {
  sed -i -E -e '/^(service|task) "shop(-worker|-release|-reset-db)?" /a env_file = "app.env"' \\
    -e '/^service "shop-worker" /a replicas = 0 # until the move' \\
    -e "s|postgres:[0-9]+\\"|$1\\"|" app.mill
}
cd shop
"""
CHECKS = """
mill volume backup shop-postgres
query() { mill exec shop-postgres -- psql -U app -Atc "$1"; }
until test "$(query 'select count(*) from jobs')" = 0; do sleep 0.2; done
test "$(query 'select count(*) from sent')" = 30
test "$(query 'select distinct user_id from reports')" = 7
test "$(query 'select count(*) from users')" = 30
query 'create table scratch (); drop table scratch'
mill tasks | grep 'shop-report.*0 3 '
mill exec shop-worker -- python3 -c 'import json, os; print(json.dumps(dict(os.environ)))' > ~/env
"""
RUN_ONE_OFF_COMMAND = """
cd shop
eval "$(grep -o 'mill run shop-reset-db .*' app.mill)"
mill exec shop-postgres -- psql -U app -Atc 'select count(*) from users'
"""


def write_old_app(home: Path, registry: str) -> None:
    dockerfile = f"FROM {registry}/python:3\nWORKDIR /app\nCOPY . .\nEXPOSE 8000\n"
    dockerfile += 'ENTRYPOINT ["python3", "app.py"]\n'  # which ignores its arguments
    files = {f"shop/{name}": text for name, text in PROJECT.items()} | {
        "shop/Dockerfile": dockerfile,
        "backups/.keep": "",
        "config.json": json.dumps(KEPT_VARIABLES | OLD_ADDRESSES),
        "old.sql": OLD_DATABASE,
        "old.mill": f'service "old" {{\n  image = "{registry}/postgres:15"\n  port = 5432\n'
        '  env { POSTGRES_PASSWORD = "old" }\n  disposable_paths = ["/var/lib/postgresql"]\n}\n',
    }
    for name, text in files.items():
        (home / name).parent.mkdir(parents=True, exist_ok=True)
        (home / name).write_text(text)


async def has_trusted_certificate(cluster: EndToEndCluster, pebble: Pebble) -> bool:
    trust = ssl.create_default_context(cadata=await asyncio.to_thread(pebble.issuing_root_pem))
    try:
        _, writer = await asyncio.open_connection(
            "127.0.0.1", cluster.http_port() + 1, ssl=trust, server_hostname=HOST
        )
    except ssl.SSLError:
        return False
    writer.close()
    return True


def read_load_block() -> str:
    """Return the import guide's block for a dump, with the first line that this guide gives."""
    (section,) = read_sections(f"{GUIDE}#move-the-data")
    load = read_blocks("docs/guides/import.md#import-a-postgresql-database", "sh")[0].text
    return find_inline_code(section.prose)[0] + load[load.index("\n") :]


async def move_app(cluster: EndToEndCluster, pebble: Pebble, tmp_path: Path) -> str:
    """Follow the guide, with its manual edits and its change of DNS. Return the output."""
    sections = [section.address for section in read_sections(GUIDE)]
    switch = sections.index(f"{GUIDE}#switch-the-domain")
    (tmp_path / "home/ca.pem").write_text(pebble.root)
    clean_up = read_blocks(f"{GUIDE}#move-the-data", "sh")[0].text
    substitutions = {
        clean_up: f"{read_load_block()}(exit $?)\n{clean_up}",
        "mill certificates set letsencrypt": f"edit_manifest {cluster.registry}/postgres:15\n"
        f"mill certificates set {pebble.directory} --ca-file ~/ca.pem --public-ip any",
    }
    output = await follow_guides(
        cluster, tmp_path, sections[:switch], substitutions, "", beginning=OLD_PLATFORM
    )
    assert not await has_trusted_certificate(cluster, pebble)
    await asyncio.to_thread(pebble.set_a_record, HOST, "127.0.0.1")
    beginning = "cd shop\nsed -i '/# until the move/d' app.mill\n"
    output += await follow_guides(
        cluster, tmp_path, sections[switch:], {}, CHECKS, beginning=beginning
    )
    await eventually(lambda: has_trusted_certificate(cluster, pebble))
    return output


async def test_guide_moves_an_app_with_its_jobs_key_and_variables(
    registry: str, tmp_path: Path
) -> None:
    push_image(f"http://{registry}", "python", "3", python_image())
    push_image(f"http://{registry}", "postgres", "15", postgres_image())
    write_old_app(tmp_path / "home", registry)
    async with run_cluster(tmp_path / "dev", registry, nodes=1) as cluster:
        # Until the switch, the domain points at an address where nothing listens.
        pebble = Pebble(tmp_path, cluster.http_port(), "127.0.0.9")
        try:
            await asyncio.to_thread(pebble.start)
            output = await move_app(cluster, pebble, tmp_path)
        finally:
            pebble.close()
        code, user_count = await run_script(cluster, tmp_path, f"set -e\n{RUN_ONE_OFF_COMMAND}")
    assert (code, user_count.split()[-1]) == (0, "0"), user_count

    manifest = (tmp_path / "home/shop/app.mill").read_text()
    assert 'secret "shop.secret-key"' in manifest
    assert "hides the value" not in output
    env = json.loads((tmp_path / "home/env").read_text())
    assert {name: env.get(name) for name in KEPT_VARIABLES} == KEPT_VARIABLES
    assert "@shop-postgres" in env["DATABASE_URL"]
    assert not [name for name, value in OLD_ADDRESSES.items() if env.get(name) == value]
    assert re.findall(r"(?m)^check (\w+)$", output) == ["REPORTS_URL", "REDISCLOUD_URL"]
    assert KEPT_VARIABLES["SECRET_KEY"] not in (tmp_path / "home/shop/app.env").read_text()
