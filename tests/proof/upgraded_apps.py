"""The apps of `app_upgrades.py`: their images, their Compose files, and access to their data.

The programs are real, and the entrypoints imitate those of the official images. conda-forge has
only two versions of Gitea, with the same schema. So the newer image migrates the schema by itself,
in such a way that the older Gitea refuses it.
"""

from __future__ import annotations

from collections.abc import Callable
from dataclasses import dataclass
from pathlib import Path

from tests.images.build import BuiltTestImage, LayerFile
from tests.images.busybox import find_busybox
from tests.proof import database_images
from tests.support.conda_programs import require_conda_program

SLOW_START_S = 75
"""Longer than the 60 s that an imported health check allows an ordinary start."""
SLOW_START = """
if [ -n "$SLOW" ] && [ ! -e "$DATA/slow" ]; then sleep "$SLOW"; : > "$DATA/slow"; fi
"""
REDIS = """
cd "$DATA"
exec redis-server --save '60 1' --protected-mode no
"""
MYSQL = """
server="mysqld --no-defaults --datadir=$DATA --socket=$MYSQL_UNIX_PORT --mysqlx=0 --skip-log-bin
  --innodb-redo-log-capacity=8M --innodb-buffer-pool-size=32M --performance-schema=0"
if [ ! -d "$DATA/mysql" ]; then
  $server --initialize-insecure
  $server --skip-networking &
  until mysql -uroot -e 'select 1' >/dev/null 2>&1; do sleep 0.5; done
  mysql -uroot <<END
alter user root@localhost identified by '$MYSQL_ROOT_PASSWORD';
create database $MYSQL_DATABASE;
create user $MYSQL_USER@'%' identified by '$MYSQL_PASSWORD';
grant all on $MYSQL_DATABASE.* to $MYSQL_USER@'%';
END
  kill $!; wait $!
fi
exec $server
"""
POSTGRES = """
export PGDATA=$DATA PGPASSWORD=$POSTGRES_PASSWORD
if [ ! -s "$DATA/PG_VERSION" ]; then
  echo "$POSTGRES_PASSWORD" > /tmp/password
  initdb -U "$POSTGRES_USER" --pwfile=/tmp/password --no-sync -E UTF8
  echo 'host all all all scram-sha-256' >> "$DATA/pg_hba.conf"
  pg_ctl -o "-c listen_addresses= -k /tmp" -w start
  psql -U "$POSTGRES_USER" postgres -c "create database $POSTGRES_DB"
  pg_ctl -m fast -w stop
fi
exec postgres -c 'listen_addresses=*' -k /tmp
"""
GITEA_SQL = """#!/bin/sh
PGPASSWORD=$GITEA__database__PASSWD exec psql -XAtq -h "${GITEA__database__HOST%:*}" \\
  -U "$GITEA__database__USER" "$GITEA__database__NAME" -c "$1"
"""
GITEA = """
export HOME=$DATA/git USER=db
mkdir -p "$HOME" "$GITEA_CUSTOM/conf"
[ -e "$GITEA_CUSTOM/conf/app.ini" ] || cat > "$GITEA_CUSTOM/conf/app.ini" <<END
RUN_USER = db
[repository]
ROOT = $DATA/git/repositories
[server]
APP_DATA_PATH = $DATA/gitea
DISABLE_SSH = true
OFFLINE_MODE = true
[database]
DB_TYPE = postgres
HOST = $GITEA__database__HOST
NAME = $GITEA__database__NAME
USER = $GITEA__database__USER
PASSWD = $GITEA__database__PASSWD
[security]
INSTALL_LOCK = true
PASSWORD_HASH_ALGO = pbkdf2_v1
[oauth2]
ENABLED = false
[indexer]
ISSUE_INDEXER_TYPE = db
[cron.update_checker]
ENABLED = false
END
if [ -n "$IS_NEW" ]; then
  # This Gitea must not see the higher number either, so that is set once it has started.
  sql 'alter table version add column if not exists own bigint;
    update version set own = coalesce(own, version), version = coalesce(own, version)'
  ( until wget -qO /dev/null http://127.0.0.1:3000/api/healthz; do sleep 0.1; done
    sql 'update version set version = own + 1' ) 2>/dev/null &
fi
exec gitea web
"""
GITEA_API = "http://team:correct-horse@127.0.0.1:3000/api/v1"
GITEA_READ = f"""
wget -qO- {GITEA_API}/user/repos | grep -o 'full_name":"team/[a-z]*' | cut -d/ -f2 | sort > /tmp/db
ls /data/git/repositories/team | sed 's/.git$//' | diff /tmp/db - >&2
[ "$(sql "select count(*) from information_schema.columns where column_name = 'own'")" \\
  = "${{IS_NEW:-0}}" ]
cat /tmp/db
"""
"""Lists the repositories, and fails unless the volume and the schema match the database's rows."""
MYSQL_CLIENT = 'MYSQL_PWD=$MYSQL_PASSWORD mysql -u"$MYSQL_USER" -N shop -e'
WEB = """
  web:
    image: REGISTRY/team/web:1
    ports: ["8080:80"]
    depends_on: [%s]
"""


@dataclass(frozen=True)
class App:
    """An app, which is the service `app` of its Compose file.

    `write` adds the item `$ITEM`, `read` lists all items, and `version` prints the server's
    version. These scripts run in the app's container. `set_up` is a `mill` command.
    """

    image: str
    old: str
    new: str
    build_image: Callable[[str], BuiltTestImage]
    compose: str
    write: str
    read: str
    version: str
    set_up: tuple[str, ...] = ()
    rollback_options: tuple[str, ...] = ()


def _build(
    entrypoint: str, programs: list[Path], data: list[Path], variables: dict[str, str]
) -> BuiltTestImage:
    names = ["busybox", "wget", "sort", "diff"]
    files = [LayerFile(f"bin/{name}", find_busybox().read_bytes(), 0o755) for name in names]
    files.append(LayerFile("bin/sql", GITEA_SQL.encode(), 0o755))
    return database_images.build_server_image(
        SLOW_START + entrypoint, programs, data, variables, files
    )


def build_redis_image(version: str) -> BuiltTestImage:
    server = require_conda_program("redis-server", version)
    return _build(REDIS, [server, server.with_name("redis-cli")], [], {"DATA": "/data"})


def build_mysql_image(version: str) -> BuiltTestImage:
    server = require_conda_program("mysqld", version)
    programs = [server, *map(server.with_name, ("mysql", "mysqldump", "mysqladmin"))]
    messages = list(server.parent.parent.glob("share/**/english/errmsg.sys"))
    variables = {"DATA": "/var/lib/mysql", "MYSQL_UNIX_PORT": "/run/mysqld/mysqld.sock"}
    return _build(MYSQL, programs, messages, variables)


def build_gitea_image(version: str) -> BuiltTestImage:
    programs = [require_conda_program("gitea", version), Path("/usr/bin/git")]
    programs.append(Path("/usr/lib/postgresql/15/bin/psql"))
    variables = {"DATA": "/data", "GITEA_CUSTOM": "/data/gitea", "GITEA_WORK_DIR": "/data/gitea"}
    variables["IS_NEW"] = "1" if version == APPS["gitea"].new else ""
    return _build(GITEA, programs, [], variables)


def build_postgres_image() -> BuiltTestImage:
    return database_images.build_postgres_image(15, entrypoint=POSTGRES)


APPS = {
    "redis": App(
        image="redis",
        old="7.2",
        new="7.4",
        build_image=build_redis_image,
        compose="""services:
  app:
    image: REGISTRY/redis:7.2
    volumes: ["data:/data"]
    healthcheck: {test: [CMD, redis-cli, ping], interval: 10s}"""
        + WEB % "app"
        + "volumes: {data: {}}\n",
        # Only the last snapshot is in a copy of the files, as under Docker.
        write='redis-cli rpush items "$ITEM"; redis-cli save',
        read="redis-cli lrange items 0 -1",
        version="redis-cli info server | grep redis_version",
    ),
    "mysql": App(
        image="mysql",
        old="8.0",
        new="8.4",
        build_image=build_mysql_image,
        compose="""services:
  app:
    image: REGISTRY/mysql:8.0
    environment:
      MYSQL_ROOT_PASSWORD: root-horse
      MYSQL_DATABASE: shop
      MYSQL_USER: shop
      MYSQL_PASSWORD: correct-horse
    volumes: ["data:/var/lib/mysql"]
    healthcheck: {test: [CMD, mysqladmin, ping, -h, 127.0.0.1], interval: 10s}"""
        + WEB % "app"
        + "volumes: {data: {}}\n",
        write=f'{MYSQL_CLIENT} "create table if not exists items (item varchar(20) primary key); '
        "insert into items values ('$ITEM')\"",
        read=f"{MYSQL_CLIENT} 'select item from items'",
        version=f"{MYSQL_CLIENT} 'select version()'",
    ),
    "gitea": App(
        image="gitea/gitea",
        old="1.25.4",
        new="1.25.5",
        build_image=build_gitea_image,
        compose="""services:
  app:
    image: REGISTRY/gitea/gitea:1.25.4
    environment:
      GITEA__database__DB_TYPE: postgres
      GITEA__database__HOST: db:5432
      GITEA__database__NAME: gitea
      GITEA__database__USER: gitea
      GITEA__database__PASSWD: correct-horse
    ports: ["3000:3000"]
    volumes: ["data:/data"]
    depends_on: [db]
    healthcheck:
      test: [CMD, wget, -qO-, "http://127.0.0.1:3000/api/healthz"]
      interval: 10s
  db:
    image: REGISTRY/postgres:15
    environment: {POSTGRES_USER: gitea, POSTGRES_PASSWORD: correct-horse, POSTGRES_DB: gitea}
    volumes: ["rows:/var/lib/postgresql/data"]"""
        + WEB % "app"
        + "volumes: {data: {}, rows: {}}\n",
        write=f"wget -qO /dev/null --post-data name=$ITEM {GITEA_API}/user/repos",
        read=GITEA_READ,
        version=f"wget -qO- {GITEA_API}/version",
        set_up=(
            *("run", "--user", "db", "--volumes", "--entrypoint", "", "--env", "USER=db"),
            *("app-shop", "--", "gitea", "admin", "user", "create", "--username", "team"),
            *("--password", "correct-horse", "--email", "team@example.com"),
            "--must-change-password=false",
        ),
        rollback_options=("--volume", "db-rows-shop"),
    ),
}
