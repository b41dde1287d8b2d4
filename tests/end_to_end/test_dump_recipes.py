"""The manual's blocks load a whole dump beside a busy shop, or leave its data as it was."""

from __future__ import annotations

import re
import shlex
from pathlib import Path

import pytest

from tests.end_to_end.busy_shop import FIRST_ORDER, BusyShop, open_shop, read_steps

pytestmark = [pytest.mark.containers, pytest.mark.timeout(900), pytest.mark.slow]

POSTGRES_RECIPE = "docs/guides/import.md#import-a-postgresql-database"
MYSQL_RECIPE = "docs/reference/databases.md#import-a-mysql-database"
OLD_ORDERS = {f"old-{number}" for number in range(500)}
OLD_SHOP = """
create schema heroku_ext;
create extension citext schema heroku_ext;
create extension pg_stat_statements schema heroku_ext;
create table users (id int primary key, email heroku_ext.citext);
create table orders (name text primary key, user_id int not null references users);
create table jobs (name text references orders, due timestamptz);
insert into users values (1, 'ada@example.com');
insert into orders select 'old-' || n, 1 from generate_series(0, 499) n;
insert into jobs select name, now() from orders
"""
"""Only a superuser may create `pg_stat_statements`. The migration adds the table `reports`."""
MAKE_DUMPS = """
dump() { mill exec db-shop -- pg_dump -U app "$@" old; }
dump -Fc > custom
dump --no-owner --no-acl > plain
dump --no-owner --no-acl --create > with-create
mill exec db-shop -- pg_dumpall -U app > of-all-databases
"""
BAD_POSTGRES_DUMPS = (
    "sed '/^old-250/,$d' plain > dump.sql",
    ": > dump.sql",
    "cp with-create dump.sql",
    "cp of-all-databases dump.sql",
    r"sed 's/^old-250\t1/old-250\t2/' plain > dump.sql",  # violates the foreign key
    "head -c -200 custom > latest.dump",
)
SERVER_CONTENTS = """
select concat(oid, datname, datallowconn) from pg_database
union select concat(oid, rolname, rolsuper) from pg_roles order by 1
"""
MYSQL_TABLES = """
create table users (id int primary key); insert into users values (1);
create table orders (name text, user_id int, foreign key (user_id) references users (id));
"""
QUOTED_DEFINER = "CREATE DEFINER=`legacy`@`%` /*!50013 DEFINER=`legacy`@`%` */"
OLD_MYSQL_OBJECTS = f"""
use old; create table notes (note text); insert into notes values ('a'), ('{QUOTED_DEFINER}');
create user gone@localhost; grant all on old.* to gone@localhost;
create definer = gone@localhost trigger tidy before insert on notes for each row
  set new.note = trim(new.note);
create definer = gone@localhost view all_notes as select note from notes;
create definer = gone@localhost event daily on schedule every 1 day do delete from users;
create role team; create definer = team procedure by_role() select current_user();
set sql_mode = ansi_quotes; create definer = gone@localhost procedure quoted() select current_user()
"""
"""MariaDB dumps each row on a line of its own."""


async def test_guide_imports_databases_and_files_beside_customers(
    registry: str, tmp_path: Path
) -> None:
    async with open_shop(tmp_path, registry, is_project=True) as shop:
        await import_postgres(shop)
        await import_files(shop)


async def test_mysql_recipe_imports_a_dump_and_rotates_its_passwords(
    registry: str, tmp_path: Path
) -> None:
    async with open_shop(tmp_path, registry) as shop:
        await shop.add_mysql()
        await import_mysql(shop)
        await rotate_mysql(shop)


async def import_postgres(shop: BusyShop) -> None:
    load, _ = read_steps(POSTGRES_RECIPE)
    await shop.use_own_account()
    await shop.sql("create database old")
    await shop.sql(OLD_SHOP, database="old")
    await shop.run(MAKE_DUMPS)
    before = await shop.sql(SERVER_CONTENTS)

    for bad_dump in BAD_POSTGRES_DUMPS:
        code, output = await shop.attempt(f"{bad_dump}\n{load}")
        assert code != 0, bad_dump
        assert "The dump was not loaded." in output, bad_dump
        assert await shop.sql(SERVER_CONTENTS) == before, bad_dump

    # The swap itself fails, after the clients were locked out.
    await shop.run("rm latest.dump; cp plain dump.sql")
    _, output = await shop.attempt(load.replace("RENAME TO app;", "RENAME TO old;"))
    assert '"old" already exists' in output
    assert await shop.sql(SERVER_CONTENTS) == before
    await shop.wait_for_progress()

    await shop.follow(POSTGRES_RECIPE, before="rm dump.sql; cp custom latest.dump\n")
    replaced = set(await shop.sql("select name from orders", database="app_replaced"))
    assert FIRST_ORDER in replaced
    shop.excused |= replaced
    shop.confirmed["orders"] |= OLD_ORDERS
    assert await shop.sql("select id from users where email = 'Ada@Example.com'") == ["1"]
    owners = "select distinct tableowner from pg_tables where schemaname = 'public'"
    assert await shop.sql(owners) == ["shop"]

    after = await shop.sql(SERVER_CONTENTS)
    code, output = await shop.attempt(load)
    assert code != 0
    assert '"app_replaced" already exists' in output
    assert await shop.sql(SERVER_CONTENTS) == after
    await shop.check()

    await shop.run("mill exec db-shop -- dropdb -U app app_replaced; rm latest.dump")
    with shop.going_back():
        await shop.run("mill exec db-shop -- pg_dump -U app -O -x app > dump.sql")
        await shop.run(load)
    await shop.check()


async def import_files(shop: BusyShop) -> None:
    address = "docs/guides/import.md#import-files"
    copy, replace = read_steps(address)
    await shop.run("mkdir uploads; printf old-photo > uploads/photo")
    await shop.run(copy.replace("/app/uploads", "/data"))
    shop.confirmed["uploads"].add("old-photo")
    with shop.going_back():
        await shop.run(f"mill cp web-shop:/data data\n{replace}")
    assert "old-photo" in await shop.request("GET", "/uploads")
    await shop.check()


async def query_mysql(shop: BusyShop, statements: str, user: str = "root") -> list[str]:
    """Log in over the network with the secret's current value, and return the rows."""
    password = f"$(mill secret get mysql.{'root' if user == 'root' else 'password'})"
    client = f"mysql -h 127.0.0.1 -u {user} -p{password} --default-character-set=utf8mb4 -N app"
    await shop.run(f"mill exec mysql -- {client} -e {shlex.quote(statements)} > rows")
    return (shop.home / "rows").read_text().splitlines()


async def import_mysql(shop: BusyShop) -> None:
    async def are_clients_stopped() -> bool:
        is_paused = "paused" in await shop.run("mill tasks")
        return is_paused and not {"web", "worker"} & await shop.list_running_services()

    for database, order in (("app", "current"), ("old", "imported")):
        await query_mysql(
            shop,
            f"create or replace database {database}; use {database}; {MYSQL_TABLES} "
            f"insert into orders values ('{order}', 1)",
        )
    await query_mysql(
        shop, f"create table newer (user_id int references users (id)); {OLD_MYSQL_OBJECTS}"
    )
    await shop.run("""
        dump() { mill exec mysql -- mariadb-dump -u root -p$(mill secret get mysql.root) "$@" old; }
        dump --routines --events > plain; dump --databases > with-use
    """)
    await query_mysql(shop, "drop user gone@localhost")
    (load,) = read_steps(MYSQL_RECIPE)

    for bad_dump in ("head -n -5 plain", "true", "cat with-use"):
        assert (await shop.attempt(f"{bad_dump} > dump.sql\n{load}"))[0] != 0, bad_dump
    wrong_account = load.replace("account=app", "account=nobody")
    assert (await shop.attempt(f"cp plain dump.sql\n{wrong_account}"))[0] != 0
    assert await query_mysql(shop, "select name from orders") == ["current"]
    assert not await are_clients_stopped()

    assert (await shop.attempt(f"sed 's/^INSERT/INSRT/' plain > dump.sql\n{load}"))[0] != 0
    assert await are_clients_stopped()

    await shop.run(f"cp plain dump.sql\n{load}")
    use = """select name from orders; show tables like 'newer'; insert into notes values (' b ');
        select note from all_notes; call by_role(); call quoted();
        select definer from information_schema.events where event_schema = 'app'"""
    rows = await query_mysql(shop, use, "app")
    assert rows == ["imported", "a", QUOTED_DEFINER, "b", "app@%", "app@%", "app@%"]
    assert "'current'" in min(shop.home.glob("replaced-*.sql")).read_text()
    await shop.check()


async def rotate_mysql(shop: BusyShop) -> None:
    hashes = "select authentication_string from mysql.user where user in ('root', 'app')"
    await query_mysql(shop, "create user root@'10.9.%' identified by 'of MYSQL_ROOT_HOST'")
    before = set(await query_mysql(shop, hashes))
    shop.manifest = re.sub(r'secret "mysql.*', "", shop.manifest)
    await shop.commit()
    await shop.follow("docs/guides/rotation.md#change-the-passwords-of-mysql-or-mariadb")
    after = set(await query_mysql(shop, hashes))
    assert (len(after), after & before) == (2, set())
    await shop.run("mill volume restore mysql-data --yes")
    assert await query_mysql(shop, "select name from orders", "app") == ["imported"]
