"""Images of real database servers that start as the official images do.

On an empty volume, each entrypoint starts a temporary server that listens only locally, creates the
accounts of its variables, and runs an init script that creates the application's user and a row.
The script also creates things that a team later changes or deletes, such as the superuser `demo`.
"""

from __future__ import annotations

import os
import subprocess
import sys
from collections.abc import Iterable
from pathlib import Path

from tests.images.build import BuiltTestImage, LayerFile, build_image, build_layer
from tests.images.busybox import find_busybox
from tests.images.libraries import list_libraries
from tests.support.conda_programs import require_conda_program

STRIP_ABOVE_BYTES = 60_000_000
APPLETS = "sh su id mkdir chown chmod cat sleep head md5sum cut rm test grep gzip gunzip"
DROP_PRIVILEGES = """set -e
if [ "$(id -u)" = 0 ]; then
  mkdir -p "$DATA"; chown -R db "$DATA" /run/mysqld; chmod 700 "$DATA"
  exec su -p db -c 'exec sh /entrypoint'
fi
"""
POSTGRES = """
export PGDATA=$DATA PATH=$BIN:/bin PGPASSWORD=$POSTGRES_PASSWORD
if [ ! -s "$DATA/PG_VERSION" ]; then
  echo "$POSTGRES_PASSWORD" > /tmp/password
  initdb -U "$POSTGRES_USER" --pwfile=/tmp/password --no-sync -E UTF8 $POSTGRES_INITDB_ARGS
  echo 'host all all all scram-sha-256' >> "$DATA/pg_hba.conf"
  pg_ctl -o "-c listen_addresses= -k /tmp" -w start
  psql -v ON_ERROR_STOP=1 -U "$POSTGRES_USER" postgres <<END
create role app login password '$APP_PASSWORD';
create database shop owner app;
create role demo login superuser password 'demo'; create database scratch owner demo;
create role legacy login password 'changeme' connection limit 5 in role pg_monitor, app;
alter role legacy set work_mem = '9MB'; create role locked login password 'changeme';
\\connect shop
$EXTENSIONS
set role app; create table samples as select 1 as n;
create table orders (item text primary key); insert into orders values ('seed');
END
  pg_ctl -m fast -w stop
fi
exec postgres -c 'listen_addresses=*' -k /tmp $OPTIONS
"""
MYSQL = """
server="$SERVER --no-defaults --datadir=$DATA --socket=/run/mysqld/mysqld.sock $OPTIONS"
if [ ! -d "$DATA/mysql" ]; then
  $INSTALL --datadir="$DATA" $OPTIONS
  $server --skip-networking &
  until $CLIENT -uroot -e 'select 1' >/dev/null 2>&1; do sleep 0.2; done
  random=$(head -c 16 /dev/urandom | md5sum | cut -c1-32)
  $CLIENT -uroot <<END
drop user if exists root@'127.0.0.1', root@'::1';
alter user root@localhost identified by '$MYSQL_ROOT_PASSWORD';
create user root@'%' identified by '$MYSQL_ROOT_PASSWORD';
grant all on *.* to root@'%' with grant option;
create user healthcheck@localhost identified by '$random';
create database shop;
create user app@'%' identified by '$MYSQL_PASSWORD'; grant all on shop.* to app@'%';
create table shop.orders (item varchar(20) primary key); insert into shop.orders values ('seed');
create user demo@'%' identified by 'demo'; grant all on *.* to demo@'%';
create user legacy@'%' identified by 'changeme'; grant select on shop.* to legacy@'%';
create database scratch; create table shop.samples (n int primary key);
END
  printf '[client]\\nuser=healthcheck\\npassword=%s\\n' "$random" > "$DATA/.my-healthcheck.cnf"
  kill $!; wait $!
fi
exec $server
"""
MYSQL_HEALTH = """#!/bin/sh
cd "$DATA"
[ "$($CLIENT --defaults-extra-file=.my-healthcheck.cnf -Ne 'select @@skip_networking')" = 0 ]
"""
MONGODB = """
server="mongod --dbpath $DATA --quiet --wiredTigerCacheSizeGB 0.25
  --wiredTigerEngineConfigString log=(file_max=2MB,prealloc=false)"
if [ ! -e "$DATA/WiredTiger" ]; then
  $server --bind_ip 127.0.0.1 &
  until mongo --quiet --eval 'quit(0)' >/dev/null 2>&1; do sleep 0.2; done
  sleep 3 # a health check passes now, but the server is about to stop
  mongo --quiet admin --eval "
    db.createUser({user: '$MONGO_INITDB_ROOT_USERNAME', pwd: '$MONGO_INITDB_ROOT_PASSWORD',
      roles: ['root']});
    shop = db.getSiblingDB('shop');
    shop.createUser({user: 'app', pwd: '$APP_PASSWORD', roles: ['readWrite']});
    shop.createUser({user: 'demo', pwd: 'demo', roles: [{role: 'root', db: 'admin'}]});
    shop.createRole({role: 'testers', privileges: [], roles: ['read']});
    shop.createUser({user: 'legacy', pwd: 'changeme', roles: ['testers']});
    shop.samples.insertOne({}); db.getSiblingDB('scratch').t.insertOne({});
    shop.orders.insertOne({_id: 'seed'})"
  kill $!; wait $!
fi
exec $server --auth --bind_ip_all
"""
REDIS = 'exec redis-server --dir "$DATA" --requirepass "$REDISCLI_AUTH" $OPTIONS\n'
SQLITE = """
sqlite3 "$DATA/shop.db" 'pragma journal_mode = wal; create table if not exists orders (item text)'
trap exit TERM; sleep 9999 & wait
"""


def build_postgres_image(
    major: int, *extensions: str, entrypoint: str = POSTGRES, extra_files: Iterable[LayerFile] = ()
) -> BuiltTestImage:
    """Build PostgreSQL 15, which can have PostGIS, or 18, which can have pgvector."""
    if major == 15:
        home, share = Path("/usr/lib/postgresql/15"), Path("/usr/share/postgresql/15")
    else:
        home = require_conda_program("pg_ctl" if extensions else "postgres").parent.parent
        share = home / "share"
    names = "postgres initdb pg_ctl psql pg_dump pg_dumpall pg_restore pg_isready"
    programs = [home / "bin" / name for name in names.split()]
    programs += [home / "lib" / name for name in ("plpgsql.so", "dict_snowball.so")]
    data = [*share.glob("*.*"), Path("/usr/share/zoneinfo/UTC")]
    for pattern in ("extension/plpgsql*", "timezonesets/*", "tsearch_data/*"):
        data += share.glob(pattern)
    for name in extensions:
        programs += [*home.glob(f"lib/{name}.so"), *home.glob(f"lib/{name}-*.so")]
        data += [path for path in share.glob(f"extension/{name}[.-]*") if path.name.count("--") < 2]
    directory = "/var/lib/postgresql/" + ("data" if major == 15 else "18/docker")
    variables = {"DATA": directory, "BIN": str(home / "bin"), "PGHOST": "/tmp"}
    variables["EXTENSIONS"] = "".join(f"create extension {name};" for name in extensions)
    return build_server_image(
        entrypoint, programs, data, variables, extra_files, StopSignal="SIGINT"
    )


def build_mariadb_image(
    entrypoint: str = MYSQL, extra_files: Iterable[LayerFile] = ()
) -> BuiltTestImage:
    names = "sbin/mariadbd bin/mariadb bin/mariadb-dump bin/my_print_defaults bin/resolveip"
    names += " bin/mysql bin/mysqladmin"
    data = [Path("/usr/bin/mariadb-install-db")]
    for share in (Path("/usr/share/mysql"), Path("/usr/share/mariadb")):
        data += [*share.glob("*.sql"), *share.glob("english/*")]
    variables = {
        "SERVER": "mariadbd",
        "CLIENT": "mariadb",
        "INSTALL": "mariadb-install-db --no-defaults --auth-root-authentication-method=normal "
        "--skip-test-db --cross-bootstrap",
        "OPTIONS": "--innodb-log-file-size=4M --skip-name-resolve",
    }
    return _build_mysql(
        [Path("/usr", name) for name in names.split()], data, variables, entrypoint, extra_files
    )


def build_mysql_image() -> BuiltTestImage:
    server, client = require_conda_program("mysqld"), require_conda_program("mysql")
    home = server.parent.parent
    variables = {
        "SERVER": "mysqld",
        "CLIENT": "mysql",
        "INSTALL": "mysqld --no-defaults --initialize-insecure",
        "OPTIONS": "--innodb-redo-log-capacity=8M --performance-schema=0 --mysqlx=0",
    }
    variables["OPTIONS"] += " --sql-require-primary-key"
    programs = [server, client, client.with_name("mysqldump"), client.with_name("mysqladmin")]
    return _build_mysql(programs, home.glob("share/**/english/errmsg.sys"), variables)


def build_mongodb_image() -> BuiltTestImage:
    tool = require_conda_program("mongodump")
    programs = [require_conda_program("mongod"), tool, tool.with_name("mongorestore")]
    return build_server_image(
        MONGODB, [*programs, require_conda_program("mongo")], [], {"DATA": "/data/db"}
    )


def build_redis_image() -> BuiltTestImage:
    programs = [Path("/usr/bin/redis-server"), Path("/usr/bin/redis-cli")]
    return build_server_image(REDIS, programs, [], {"DATA": "/data"})


def build_sqlite_image() -> BuiltTestImage:
    return build_server_image(SQLITE, [Path("/usr/bin/sqlite3")], [], {"DATA": "/data"})


def _build_mysql(
    programs: list[Path],
    data: Iterable[Path],
    variables: dict[str, str],
    entrypoint: str = MYSQL,
    extra_files: Iterable[LayerFile] = (),
) -> BuiltTestImage:
    variables |= {"DATA": "/var/lib/mysql", "MYSQL_UNIX_PORT": "/run/mysqld/mysqld.sock"}
    return build_server_image(entrypoint, programs, data, variables, extra_files)


def build_server_image(
    entrypoint: str,
    programs: list[Path],
    data: Iterable[Path],
    variables: dict[str, str],
    extra_files: Iterable[LayerFile] = (),
    **config: str,
) -> BuiltTestImage:
    """Return an image with busybox, and the programs and their libraries at the host's paths."""
    libraries = (Path(os.path.normpath(path)) for path in list_libraries(*programs))
    files = [
        LayerFile(str(path)[1:], _read_program(path), 0o755)
        for path in {*programs, *libraries, *data}
        if path.is_file()
    ]
    busybox = find_busybox().read_bytes()
    names = [*APPLETS.split(), "sed", "dirname", "expr", "hostname", "uname", "tr", "ls", "find"]
    files += [LayerFile(f"bin/{name}", busybox, 0o755) for name in names]
    files += [
        *extra_files,
        LayerFile("etc/passwd", b"root:x:0:0::/:/bin/sh\ndb:x:999:999::/tmp:/bin/sh\n"),
        LayerFile("etc/group", b"root:x:0:\ndb:x:999:\n"),
        LayerFile("entrypoint", (DROP_PRIVILEGES + entrypoint).encode()),
        LayerFile("bin/healthcheck.sh", MYSQL_HEALTH.encode(), 0o755),
        LayerFile("tmp", mode=0o1777, is_directory=True),
        LayerFile("run/mysqld", mode=0o755, is_directory=True),
    ]
    path = ":".join(dict.fromkeys([*(str(program.parent) for program in programs), "/bin"]))
    env = [f"{name}={value}" for name, value in (variables | {"PATH": path}).items()]
    return build_image(
        [build_layer(files)], {"Entrypoint": ["sh", "/entrypoint"], "Env": env, **config}
    )


def _read_program(path: Path) -> bytes:
    """Return a file's content. A large program loses its symbols, which are half of its size."""
    if path.stat().st_size < STRIP_ABOVE_BYTES or not path.is_relative_to(sys.prefix):
        return path.read_bytes()
    stripped = path.with_name(f"{path.name}.stripped")
    if not stripped.exists():
        subprocess.run(["strip", "-o", stripped, path], check=True)
    return stripped.read_bytes()
