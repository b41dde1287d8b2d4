"""The commands with which mill dumps and loads a database server, for `backup { dump = ... }`.

They run in the service's container, and log in as the administrator that the variables of the
official image define. They need only `sh`, `cat` and the server's own tools, and write no file.
"""

from __future__ import annotations

from typing import Literal, assert_never

from reconciler.language.spec import DumpEngine

DatabaseFamily = Literal["postgres", "mysql", "mongodb"]
"""The engines that share a dump format. MariaDB belongs to `mysql`."""

DUMP_HEADER = "-- mill-dump 1 "
"""The start of mill's SQL dumps, followed by the family. Stored backups contain it."""
OMISSION_PREFIX = "-- leaves out: "
"""The start of each line after the header that names something which the dump lacks."""
MYSQL_GRANT_TABLES = """'global_priv', 'user', 'db', 'tables_priv', 'columns_priv', 'procs_priv',
  'proxies_priv', 'roles_mapping', 'global_grants', 'role_edges', 'default_roles',
  'password_history'"""

_READ_VARIABLE = r"""set -e
variable() {
  for name; do
    eval "value=\${$name:-} file=\${${name}_FILE:-}"
    if [ -n "$value" ]; then printf %s "$value"; return; fi
    if [ -n "$file" ]; then cat "$file"; return; fi
  done
}
port=$1; shift
"""
"""`variable` prints the first of some variables that is set, directly or as NAME_FILE."""

_POSTGRES_LOGIN = r"""
user=$(variable POSTGRES_USER PGUSER); password=$(variable POSTGRES_PASSWORD PGPASSWORD)
export PGUSER="${user:-postgres}" PGPASSWORD="$password"
case ${PGHOST:-} in /*) ;; *) unset PGHOST ;; esac
unset PGHOSTADDR PGSERVICE PGOPTIONS
if [ -n "$port" ] && ! psql -Xw -d template1 -c '' </dev/null >/dev/null 2>&1; then
  export PGPORT="$port"
fi
settings='-csearch_path=pg_catalog -cstatement_timeout=0 -cdefault_transaction_read_only=off'
sql() { PGOPTIONS=$settings psql -XwAtq -v ON_ERROR_STOP=1 "$@"; }
"""
"""A PGHOST that is shared with the application may name another server, so it is ignored."""

# Without --clean, pg_dumpall omits the settings and grants of the database `postgres`. The
# directories of tablespaces do not exist on a new volume.
# pg_dumpall also omits the values of an extension's sequences, such as the ids of PostGIS's
# topologies, unless the extension has registered them.
_POSTGRES_DUMP = rf"""
echo '{DUMP_HEADER}postgres'
sql -d template1 -c "select '{OMISSION_PREFIX}database ' || to_json(datname)
  || ', which allows no connections' from pg_database where not datallowconn
  and datname <> 'template0'"
pg_dumpall -w --clean --if-exists --no-tablespaces
databases=$(sql -d template1 -c "select datname from pg_database where datallowconn
  and datconnlimit <> -2 and current_setting('server_version_num')::int >= 100000")
printf '%s\n' "$databases" | while IFS= read -r name; do
  export PGDATABASE="$name"
  [ -z "$name" ] || sql </dev/null -c "select
    format(E'%sconnect -reuse-previous=on %I\nSET default_transaction_read_only = off;\n', chr(92),
      'dbname=''' || replace(replace(current_database(), chr(92), chr(92) || chr(92)),
      chr(39), chr(92) || chr(39)) || chr(39))
    || string_agg(format('SELECT pg_catalog.setval(pg_catalog.to_regclass(%L), %L);',
      objid::regclass, pg_sequence_last_value(objid)), E'\n')
    from pg_depend join pg_sequence on seqrelid = objid
    where classid = 'pg_class'::regclass and deptype = 'e'"
done
"""  # noqa: S608  # It contains no user input.

# TimescaleDB needs its restoring mode, which any other server accepts as a custom setting.
_POSTGRES_RUN = """
export PGOPTIONS='-ctimescaledb.restoring=on -cclient_min_messages=warning'
exec "$@"
"""

_MYSQL_LOGIN = r"""
password=$(variable MARIADB_ROOT_PASSWORD MYSQL_ROOT_PASSWORD)
client=$(command -v mariadb || echo mysql)
login='-uroot -hlocalhost --protocol=socket --max-allowed-packet=1G --default-character-set=utf8mb4'
sql() { MYSQL_PWD=$password "$client" $login --batch --raw --skip-column-names "$@"; }
version=$(sql -e 'select version()' </dev/null)
"""

# Only the rows of the grant tables are dumped, with column names, so that a newer server keeps its
# own layout of these tables. GRANT statements would fail for tables that were dropped since.
# They come first, because a view cannot be created before the definers of its functions exist.
# --dump-history fails if any table is versioned by transaction.
_MYSQL_DUMP = f"""
tool=$(command -v mariadb-dump || echo mysqldump)
options= history=
case $version in *MariaDB*) ;; *) options=--set-gtid-purged=OFF ;; esac
dump() {{ MYSQL_PWD=$password "$tool" $login $options --single-transaction --hex-blob "$@"; }}
databases=$(sql -e "select schema_name from information_schema.schemata
  where schema_name not in ('mysql', 'sys', 'information_schema', 'performance_schema')
  and schema_name not like '#mysql50#%'")
tables=$(sql -e "select table_name from information_schema.tables
  where table_schema = 'mysql' and table_type = 'BASE TABLE'
  and table_name in ({MYSQL_GRANT_TABLES}, 'servers', 'func', 'plugin', 'component')")
echo '{DUMP_HEADER}mysql'
by_transaction=$(sql -e "select 1 from information_schema.columns where data_type = 'bigint'
  and version() like '%MariaDB%' /*M! and generation_expression = 'ROW START' */")
case $by_transaction:$("$tool" --help) in
  :*--dump-history*) history=--dump-history ;;
  *) sql -e "select concat('{OMISSION_PREFIX}the history of table ',
    json_quote(concat(table_schema, '.', table_name)))
    from information_schema.tables where table_type = 'SYSTEM VERSIONED'" ;;
esac
set -f
IFS='
'; set -- $databases; unset IFS
echo 'USE mysql;'
dump --no-create-info --skip-triggers --skip-add-locks --skip-disable-keys --complete-insert \\
  --replace mysql $tables
echo 'FLUSH PRIVILEGES;'
[ $# = 0 ] || dump $history --routines --events --triggers --databases -- "$@"
"""  # noqa: S608  # It contains no user input.

# Events must not run on half of the data, and tables must be created as they were. The global
# settings end with the temporary instance.
_MYSQL_CLIENT = """
for setting in max_allowed_packet=1073741824 log_bin_trust_function_creators=1 event_scheduler=0 \\
  sql_require_primary_key=0 sql_generate_invisible_primary_key=0 innodb_force_primary_key=0
do sql -e "set global $setting" </dev/null 2>/dev/null || :; done
sql --unbuffered
"""

# Any user of the host can read a program's arguments. Tools before 100.3 have no --config.
_MONGODB_LOGIN = r"""
user=$(variable MONGO_INITDB_ROOT_USERNAME); password=$(variable MONGO_INITDB_ROOT_PASSWORD)
run() {
  set -- "$@" --host=127.0.0.1 "--port=${port:-27017}"
  [ -n "$user" ] || exec "$@"
  set -- "$@" "--username=$user" --authenticationDatabase=admin
  case $password in *[[:cntrl:]]*) exec "$@" "--password=$password" ;; esac
  case $("$1" --help) in *--config=*) ;; *) exec "$@" "--password=$password" ;; esac
  exec 4<&0
  printf 'password: |2-\n  %s\n' "$password" | "$@" --config=/dev/fd/3 3<&0 <&4
}
"""
_MONGORESTORE = "mongorestore --archive --drop --bypassDocumentValidation"

_LOGINS: dict[DatabaseFamily, str] = {
    "postgres": _POSTGRES_LOGIN,
    "mysql": _MYSQL_LOGIN,
    "mongodb": _MONGODB_LOGIN,
}


def describe_command(command: tuple[str, ...]) -> str:
    """Return the name of a command for messages: its program, or the name of its shell script."""
    return command[3] if command[:2] == ("sh", "-c") and len(command) > 3 else command[0]


def build_dump_command(engine: DumpEngine, port: int | None) -> tuple[str, ...]:
    """Return the command that writes a whole server to standard output, or () without an engine.

    `port` is the service's.
    """
    match engine:
        case "":
            return ()
        case "postgres":
            return _build_command("postgres", _POSTGRES_DUMP, "pg_dumpall", port)
        case "mariadb" | "mysql":
            name = "mysqldump" if engine == "mysql" else "mariadb-dump"
            return _build_command("mysql", _MYSQL_DUMP, name, port)
        case "mongodb":
            return _build_command("mongodb", "run mongodump --archive", "mongodump", port)
        case _:
            assert_never(engine)


def build_load_command(family: DatabaseFamily, port: int | None) -> tuple[str, ...]:
    """Return the command that loads the output of `build_dump_command` into a new instance."""
    match family:
        case "postgres":
            psql = ("psql", "-Xwq", "-v", "ON_ERROR_STOP=1", "-d", "postgres")
            return wrap_to_log_in(family, port, psql)
        case "mysql":
            script = "sql --comments --init-command='set sql_log_bin = 0' \"$@\""
            return _build_command(family, script, "mysql", port)
        case "mongodb":
            return _build_command(
                family, f"run {_MONGORESTORE} --stopOnError", "mongorestore", port
            )
        case _:
            assert_never(family)


def build_lenient_mongorestore_command(port: int | None, *, has_login: bool) -> tuple[str, ...]:
    """Return a `restore_command` that continues after a document that fails."""
    login = ' -u "$MONGO_INITDB_ROOT_USERNAME" -p "$MONGO_INITDB_ROOT_PASSWORD"'
    return ("sh", "-c", f"{_MONGORESTORE} --port {port or 27017}{login if has_login else ''}")


def build_client_command(family: DatabaseFamily, port: int | None) -> tuple[str, ...]:
    """Return the administrator's client, which reads SQL and prints rows with tabs.

    MongoDB's takes a script as a further argument instead.
    """
    scripts = {
        "postgres": "export PGCLIENTENCODING=SQL_ASCII; sql -F '\t' -d template1",
        "mysql": _MYSQL_CLIENT,
        "mongodb": 'run "$(command -v mongosh || echo mongo)" --quiet admin --eval "$1" >&2',
    }
    return _build_command(family, scripts[family], f"the {family} client", port)


def wrap_to_log_in(
    family: DatabaseFamily, port: int | None, command: tuple[str, ...]
) -> tuple[str, ...]:
    """Return a command that runs `command` with the administrator's login in its environment."""
    scripts = {
        "postgres": _POSTGRES_RUN,
        "mysql": 'export MYSQL_PWD="$password" MYSQL_HOST=localhost; exec "$@"',
        "mongodb": 'export MONGO_INITDB_ROOT_USERNAME="$user" '
        'MONGO_INITDB_ROOT_PASSWORD="$password"; exec "$@"',
    }
    return (*_build_command(family, scripts[family], describe_command(command), port), *command)


def build_login_test_command(family: DatabaseFamily, port: int | None) -> tuple[str, ...]:
    """Return a command that succeeds if mill can read the server's accounts.

    For PostgreSQL, it prints `trusted` if that needs no password. For MongoDB, it prints the
    administrator's name, a NUL and the users as BSON documents.
    """
    scripts = {
        "postgres": "sql -d template1 -c 'select from pg_authid limit 0' >/dev/null\n"
        "PGPASSWORD=wrong; sql -d template1 -c \"select 'trusted'\" 2>/dev/null || :",
        "mysql": "case $version in *MariaDB*) table=global_priv ;; *) table=user ;; esac\n"
        'sql -e "select 1 from mysql.$table limit 0"',
        "mongodb": "printf '%s\\0' \"$user\"\n"
        "run mongodump --db=admin --collection=system.users --out=-",
    }
    return _build_command(family, scripts[family], f"the login to {family}", port)


def _build_command(
    family: DatabaseFamily, script: str, name: str, port: int | None
) -> tuple[str, ...]:
    return ("sh", "-c", _READ_VARIABLE + _LOGINS[family] + script, name, str(port or ""))
