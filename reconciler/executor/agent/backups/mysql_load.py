"""Load a MySQL or MariaDB dump into an instance that its image has initialized.

Accounts are rows of the grant tables. One session copies the instance's rows before the load, which
may change root's password, and afterwards puts back those of the exempt accounts.
"""

from __future__ import annotations

import os
import re

from reconciler.errors import Unprocessable
from reconciler.executor.agent.backups.commands import BackupCommandError
from reconciler.executor.agent.backups.database_load import (
    Account,
    AccountExemption,
    DatabaseLoad,
    SqlSession,
)
from reconciler.executor.agent.backups.dump_formats import build_default_load_command
from reconciler.language.dump_scripts import MYSQL_GRANT_TABLES, build_login_test_command
from reconciler.language.host_paths import is_within_directory

_HEALTH_CHECK_USERS = (b"healthcheck", b"healthchecker")
"""Those of the images of MariaDB and of Oracle, whose passwords are in a file."""
_IS_SYSTEM_USER = b"%s in ('mysql.sys', 'mysql.session', 'mysql.infoschema', 'mariadb.sys')"
"""These accounts belong to the server's version, and cannot log in."""
_ALL_DATABASES_RE = re.compile(rb"\n-- Host: .* Database: \n")
_SESSION_SETTINGS = b"""use mysql;
set sql_log_bin = 0, autocommit = 1, foreign_key_checks = 0, wait_timeout = 2000000;
"""
_LIST_DATABASES = b"""select hex(schema_name) from information_schema.schemata
where schema_name not in ('mysql', 'sys', 'information_schema', 'performance_schema')
and schema_name not like '#mysql50#%';"""
_LIST_GRANT_TABLES = b"""select hex(table_name) from information_schema.tables
where table_schema = 'mysql' and table_type = 'BASE TABLE' and table_name in (%s);"""
_PASSWORD_HASHES = {
    b"global_priv": b"json_value(Priv, '$.authentication_string')",
    b"user": b"authentication_string",
}
_PASSWORD_ASSIGNMENTS = {
    b"global_priv": b"""u.Priv = json_merge_patch(u.Priv, json_object(
      'plugin', json_extract(o.Priv, '$.plugin'),
      'authentication_string', json_extract(o.Priv, '$.authentication_string'),
      'auth_or', json_extract(o.Priv, '$.auth_or'),
      'password_last_changed', json_extract(o.Priv, '$.password_last_changed')))""",
    b"user": b"""u.plugin = o.plugin, u.authentication_string = o.authentication_string,
      u.password_expired = o.password_expired, u.password_last_changed = o.password_last_changed
      /*!80014 , u.User_attributes = json_remove(u.User_attributes, '$.additional_password') */""",
}


async def load_mysql_dump(load: DatabaseLoad) -> None:
    """Load the dump. Raises BackupCommandError if a statement fails."""
    head = load.dump.head
    port = load.instance.port
    is_whole = load.is_built_in or bool(_ALL_DATABASES_RE.search(head))
    async with load.open_sql_session() as query:
        await _require_log_in_volume(load, query)
        rows = await query(_SESSION_SETTINGS + _LIST_GRANT_TABLES % MYSQL_GRANT_TABLES.encode())
        grants = _GrantTables(query, [name for (name,) in rows])
        ((login,),) = await query(b"select hex(current_user());")
        admin = Account(*login.rsplit(b"@", 1))
        own = await grants.list_accounts()
        await grants.copy()
        if is_whole:
            await _drop_databases(load, query)
            # Otherwise, the definer of each routine would be granted rights on it.
            await query(b"set global automatic_sp_privileges = 0;")
        if load.is_built_in:  # other dumps drop these tables themselves
            await grants.clear(admin)

        client = "mariadb" if grants.accounts_table == b"global_priv" else "mysql"
        await load.run(
            build_default_load_command(load.dump_format, head, port),
            load.dump.read_decompressed(),
            (client, "-uroot", "--force", "--comments", "--max-allowed-packet=1G"),
        )

        saved = await grants.list_accounts()
        if saved == own and not is_whole:
            await load.report_accounts(own, saved, {})
            return
        exemptions = await load.find_exemptions(own, saved, None) | {
            account: AccountExemption.HEALTH_CHECK
            for account in own
            if account.user in _HEALTH_CHECK_USERS and own[account] != saved.get(account)
        }
        for account, exemption in exemptions.items():
            await grants.put_back(account, exemption)
        await query(b"flush privileges;")
        try:
            await load.commands.run(load.instance.alloc, build_login_test_command("mysql", port))
        except BackupCommandError:
            exemptions[admin] = AccountExemption.LOGIN
            await grants.put_back(admin, AccountExemption.LOGIN)
    await load.report_accounts(own, saved, exemptions)


class _GrantTables:
    """The grant tables of an instance, and a session's temporary copies of them."""

    def __init__(self, query: SqlSession, tables: list[bytes]) -> None:
        self._query = query
        self._tables = tables
        self.accounts_table = b"global_priv" if b"global_priv" in tables else b"user"

    async def list_accounts(self) -> dict[Account, bytes]:
        rows = await self._query(
            b"select hex(User), hex(Host), ifnull(hex(%s), '') from %s where not (%s);"
            % (
                _PASSWORD_HASHES[self.accounts_table],
                self.accounts_table,
                _IS_SYSTEM_USER % b"User",
            )
        )
        return {Account(user, host): stored for user, host, stored in rows}

    async def copy(self) -> None:
        for table in self._tables:
            await self._query(b"create temporary table own_%s select * from %s;" % (table, table))

    async def clear(self, admin: Account) -> None:
        """Delete the accounts. They stay in effect until the load flushes the privileges."""
        for table in self._tables:
            spared = _IS_SYSTEM_USER % (b"TO_USER" if table == b"role_edges" else b"User")
            if table in (b"user", b"global_grants"):
                # MySQL checks these during the load, and a newer version needs new privileges.
                spared += b" or " + _match_account(table, admin)
            await self._query(b"delete from %s where not (%s);" % (table, spared))

    async def put_back(self, account: Account, exemption: AccountExemption) -> None:
        """Give an account its password, and its grants unless only the password changed."""
        verb = b"replace" if exemption == AccountExemption.LOGIN else b"insert ignore"
        for table in () if exemption == AccountExemption.CHANGED_PASSWORD else self._tables:
            await self._query(
                b"%s into %s select * from own_%s where %s;"
                % (verb, table, table, _match_account(table, account))
            )
        table = self.accounts_table
        await self._query(
            b"update %s u join own_%s o using (User, Host) set %s where %s;"
            % (table, table, _PASSWORD_ASSIGNMENTS[table], _match_account(table, account))
        )


def _match_account(table: bytes, account: Account) -> bytes:
    prefix = "TO_" if table == b"role_edges" else ""
    user = account.user.hex().upper()
    host = account.scope.hex().upper()
    return f"(hex({prefix}User), hex({prefix}Host)) = ('{user}', '{host}')".encode()


async def _drop_databases(load: DatabaseLoad, query: SqlSession) -> None:
    """Drop the image's databases, or empty them if the load needs them."""
    for (name,) in await query(_LIST_DATABASES):
        quoted = b"`%s`" % name.replace(b"`", b"``")
        await query(b"drop database %s;" % quoted)
        if load.is_named_by_command(name):
            await query(b"create database %s;" % quoted)


async def _require_log_in_volume(load: DatabaseLoad, query: SqlSession) -> None:
    """Raise if the redo log is in another volume.

    The test start would create a new log, but the service would apply its old one to the new data.
    """
    (paths,) = await query(b"select hex(@@datadir), ifnull(hex(@@innodb_log_group_home_dir), '');")
    directory = os.path.normpath(os.fsdecode(os.path.join(*paths)))  # noqa: ASYNC240
    mounts = [item for item in load.instance.mounts if is_within_directory(directory, item.path)]
    mount = max(mounts, key=lambda item: len(item.path), default=None)
    if mount and not mount.folder:
        raise Unprocessable(
            f"cannot restore the dump: {load.instance.service} keeps its redo log in volume "
            f"{mount.name}, which this restore does not replace",
            hint="deploy the service with all its data in one new volume, and restore that with "
            "--from",
        )
