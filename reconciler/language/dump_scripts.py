"""The commands with which mill dumps and loads a database server, for `backup { dump = ... }`.

They run in the service's container, and log in as the administrator that the variables of the
official image define. They need only `sh`, `cat` and the server's own tools, and write no file.

A dump is loaded into a new instance. Each account that exists there before the load came from the
manifest or the image, and keeps its password.
"""

from __future__ import annotations

from typing import Literal, assert_never

from reconciler.language.spec import DumpEngine

DatabaseFamily = Literal["postgres", "mysql", "mongodb"]
"""The engines that share a dump format. MariaDB belongs to `mysql`."""

DUMP_HEADER = "-- mill-dump 1 "
"""The start of mill's SQL dumps, followed by the family. Stored backups contain it."""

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
sql() { psql -XwAtq -v ON_ERROR_STOP=1 "$@"; }
"""
"""A PGHOST that is shared with the application may name another server, so it is ignored."""

# Without --clean, pg_dumpall omits the settings and grants of the database `postgres`. The
# directories of tablespaces do not exist on a new volume.
_POSTGRES_DUMP = f"""
echo '{DUMP_HEADER}postgres'
exec pg_dumpall -w --clean --if-exists --no-tablespaces
"""

_POSTGRES_READ_PASSWORDS = r"""
passwords=$(sql -d template1 -c "
  select format('ALTER ROLE %I PASSWORD %L VALID UNTIL %L;', rolname, rolpassword,
    coalesce(rolvaliduntil, 'infinity'))
  from pg_authid where rolpassword is not null" </dev/null)
"""

# The roles come before the first \connect, which must already find the instance's own password.
# Errors are handled in SQL, because psql accepts no \set inside a dump's \restrict. Only the
# bootstrap superuser may be a grantor without being a member, and it may have another name here.
_POSTGRES_LOAD = r"""
printf '%s\n' "select format('alter database %I is_template false', datname),
  format('drop database %I', datname)
    || case when current_setting('server_version_num')::int >= 130000 then ' (force)' else '' end
from pg_database where datname not in ('template0', 'template1', 'postgres') \gexec" |
  sql -d template1
try() { printf 'DO $mill$BEGIN %s EXCEPTION WHEN %s THEN %s; END$mill$;\n' "$@"; }
{
  while IFS= read -r line; do
    case $line in
      'DROP ROLE '*) ;;
      'CREATE ROLE '*';') try "$line" duplicate_object NULL ;;
      'GRANT '*' GRANTED BY '*';') try "$line" insufficient_privilege "${line% GRANTED BY *}" ;;
      '\connect '*) printf '%s\n' "$passwords" "$line"; break ;;
      *) printf '%s\n' "$line" ;;
    esac
  done
  cat
} | sql -d postgres
"""

# The subshell leaves the environment of the user's command unchanged.
_POSTGRES_LOAD_WITH = f"""
passwords=$({_POSTGRES_LOGIN}{_POSTGRES_READ_PASSWORDS}printf %s "$passwords")
"$@"
{_POSTGRES_LOGIN}
printf '%s\\n' "$passwords" | sql -d template1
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
_MYSQL_DUMP = f"""
tool=$(command -v mariadb-dump || echo mysqldump)
case $version in *MariaDB*) ;; *) options=--set-gtid-purged=OFF ;; esac
dump() {{ MYSQL_PWD=$password "$tool" $login ${{options:-}} --single-transaction --hex-blob "$@"; }}
databases=$(sql -e "select schema_name from information_schema.schemata
  where schema_name not in ('mysql', 'sys', 'information_schema', 'performance_schema')
  and schema_name not like '#mysql50#%'")
tables=$(sql -e "select table_name from information_schema.tables
  where table_schema = 'mysql' and table_type = 'BASE TABLE' and table_name in ('global_priv',
  'user', 'db', 'tables_priv', 'columns_priv', 'procs_priv', 'proxies_priv', 'roles_mapping',
  'global_grants', 'role_edges', 'default_roles', 'servers', 'func', 'plugin', 'component')")
set -f
IFS='
'; set -- $databases; unset IFS
echo '{DUMP_HEADER}mysql'
[ $# = 0 ] || dump --routines --events --triggers --databases -- "$@"
echo 'USE mysql;'
dump --no-create-info --skip-triggers --skip-add-locks --skip-disable-keys --complete-insert \\
  --replace mysql $tables
"""  # noqa: S608  # It contains no user input.

# The session that puts the passwords back is opened before the load, which may change root's.
# Events must not run on half of the data. The global settings end with the temporary instance.
_MYSQL_LOAD_WITH = r"""
case $version in
  *MariaDB*)
    table=global_priv
    own="u.Priv = json_merge_patch(u.Priv, json_object(
      'plugin', json_extract(o.Priv, '\$.plugin'),
      'authentication_string', json_extract(o.Priv, '\$.authentication_string'),
      'auth_or', json_extract(o.Priv, '\$.auth_or'),
      'password_last_changed', json_extract(o.Priv, '\$.password_last_changed')))" ;;
  *)
    table=user
    own="u.plugin = o.plugin, u.authentication_string = o.authentication_string,
      u.password_expired = o.password_expired, u.password_last_changed = o.password_last_changed
      /*!80014 , u.User_attributes = json_remove(u.User_attributes, '\$.additional_password') */" ;;
esac
for setting in max_allowed_packet=1073741824 log_bin_trust_function_creators=1 event_scheduler=0
do sql -e "set global $setting" </dev/null 2>/dev/null || :; done
sql -e "create database mill_own_accounts; use mill_own_accounts;
  create table accounts as select * from mysql.$table;
  create table grants as select * from mysql.db" </dev/null
keep="use mill_own_accounts;
  insert ignore into mysql.db select * from grants
    where (Host, User) not in (select Host, User from mysql.$table);
  insert ignore into mysql.$table select * from accounts;
  update mysql.$table u join accounts o on u.Host = o.Host and u.User = o.User set $own;
  drop database mill_own_accounts;"
exec 3<&0
failed=$({
  { "$@" <&3 >/dev/null && printf '%s\n' "$keep" || echo load >&4; } | sql || echo accounts >&4
} 4>&1 >/dev/null)
[ -z "$failed" ]
"""

_MYSQL_LOAD = r"""
drop=$(sql </dev/null -e "
  select concat('drop database \`', replace(schema_name, '\`', '\`\`'), '\`;')
  from information_schema.schemata where schema_name not like '#mysql50#%'
  and schema_name not in ('mysql', 'sys', 'information_schema', 'performance_schema')")
printf '%s\n' 'set foreign_key_checks = 0;' "$drop" | sql
"""
_MYSQL_USE_CLIENT = "set -- sql --comments --init-command='set sql_log_bin = 0' \"$@\"\n"

_MONGODB_LOGIN = r"""
user=$(variable MONGO_INITDB_ROOT_USERNAME); password=$(variable MONGO_INITDB_ROOT_PASSWORD)
set -- --host=127.0.0.1 "--port=${port:-27017}"
[ -z "$user" ] || set -- "$@" "--username=$user" "--password=$password" \
  --authenticationDatabase=admin
"""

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
            return _build_command("mongodb", 'exec mongodump "$@" --archive', "mongodump", port)
        case _:
            assert_never(engine)


def build_load_command(family: DatabaseFamily, port: int | None) -> tuple[str, ...]:
    """Return the command that loads the output of `build_dump_command` into a new instance."""
    match family:
        case "postgres":
            return _build_command(family, _POSTGRES_READ_PASSWORDS + _POSTGRES_LOAD, "psql", port)
        case "mysql":
            script = _MYSQL_LOAD + _MYSQL_USE_CLIENT + _MYSQL_LOAD_WITH
            return _build_command(family, script, "mysql", port)
        case "mongodb":
            script = (
                'exec mongorestore "$@" --archive --drop --stopOnError --bypassDocumentValidation'
            )
            return _build_command(family, script, "mongorestore", port)
        case _:
            assert_never(family)


def build_mysqldump_load_command(database: str) -> tuple[str, ...]:
    """Return the command that loads the output of a user's mysqldump. `database` receives the
    tables if the dump selects none.
    """
    command = _build_command("mysql", _MYSQL_USE_CLIENT + _MYSQL_LOAD_WITH, "mysql", None)
    return (*command, f"--database={database}") if database else command


def wrap_to_keep_passwords(
    family: Literal["postgres", "mysql"], port: int | None, command: tuple[str, ...]
) -> tuple[str, ...]:
    """Return a command that runs a restore command, and then puts the instance's passwords back."""
    script = _MYSQL_LOGIN + _MYSQL_LOAD_WITH if family == "mysql" else _POSTGRES_LOAD_WITH
    name = describe_command(command)
    return ("sh", "-c", _READ_VARIABLE + script, name, str(port or ""), *command)


def wrap_to_log_in_to_postgres(port: int | None, command: tuple[str, ...]) -> tuple[str, ...]:
    """Return a command that runs a PostgreSQL client as the administrator."""
    return (*_build_command("postgres", 'exec "$@"', describe_command(command), port), *command)


def build_login_test_command(family: DatabaseFamily, port: int | None) -> tuple[str, ...]:
    """Return a command that succeeds if mill can read the server's accounts. For MongoDB, it prints
    them as BSON documents.
    """
    scripts = {
        "postgres": _POSTGRES_READ_PASSWORDS,
        "mysql": "case $version in *MariaDB*) sql -e 'select 1 from mysql.global_priv' ;; esac",
        "mongodb": 'exec mongodump "$@" --db=admin --collection=system.users --out=-',
    }
    return _build_command(family, scripts[family], f"the login to {family}", port)


def _build_command(
    family: DatabaseFamily, script: str, name: str, port: int | None
) -> tuple[str, ...]:
    return ("sh", "-c", _READ_VARIABLE + _LOGINS[family] + script, name, str(port or ""))
