"""Load a PostgreSQL dump into an instance that its image has initialized.

The output of pg_dumpall starts with a preamble that creates the roles. It is rewritten for the
roles that exist, because psql logs in again for each database. The rest passes unchanged.
"""

from __future__ import annotations

import re
from collections.abc import AsyncIterator, Iterator, Mapping

from reconciler.errors import Unprocessable
from reconciler.executor.agent.backups.database_load import (
    Account,
    AccountExemption,
    DatabaseLoad,
    SqlSession,
)
from reconciler.executor.agent.backups.dump_formats import build_default_load_command

MAX_PREAMBLE_BYTES = 64 << 20
"""Enough for 100,000 roles."""
_LENIENT_COMMAND = ("psql", "-X", "-d", "postgres")
_STATEMENT_RE = re.compile(rb"""\s+|[-\\].*\n|(?![-\\])[^'";]*(?:(?:'[^']*'|"[^"]*")[^'";]*)*;""")
_PREAMBLE_ENDS = (b"\\connect ", b"-- PostgreSQL database cluster dump complete")
_ROLE_RE = re.compile(
    rb"""(?P<verb>CREATE|ALTER) ROLE (?P<name>(?:"[^"]*")+|\w+)"""
    rb"""(?:;| WITH(?P<options>[^']*?)(?:PASSWORD '(?P<hash>[^']*)'|VALID|;))"""
)
_GRANTED_BY_RE = re.compile(rb'(GRANT (?:[^"]|"[^"]*")*) GRANTED BY .*', re.DOTALL)
_DROP_TEMPLATE_RE = re.compile(rb'DROP DATABASE (IF EXISTS )?"?template1"?;')
_LIST_ROLES = b"""
select encode(namesend(rolname), 'hex'), encode(textsend(rolpassword), 'hex') from pg_authid
where rolname !~ '^pg_' order by rolname <> session_user;"""
_LIST_DATABASES = b"select encode(namesend(datname), 'hex') from pg_database where %s;"
_DROP_DATABASE = rb"""
select format('alter database %%I is_template false', datname), format('drop database %%I', datname)
  || case when current_setting('server_version_num')::int >= 130000 then ' (force)' else '' end
from pg_database where datname = %s \gexec
"""
_REVOKE_GLOBAL_GRANTS = rb"""
select format('revoke %s from %s %s cascade', roleid::regrole, member::regrole,
  case when current_setting('server_version_num')::int >= 160000
  then 'granted by ' || grantor::regrole end)
from pg_auth_members where member::regrole::text !~ '^pg_' \gexec
do $$declare name text; grantee text; begin
  if to_regclass('pg_parameter_acl') is null then return; end if;
  for name, grantee in select parname, acl.grantee::regrole
    from pg_parameter_acl, aclexplode(paracl) acl where acl.grantee <> acl.grantor
  loop execute format('revoke all on parameter %I from %s cascade', name,
    coalesce(nullif(grantee, '-'), 'public')); end loop;
end$$;"""
# The dump drops this database without FORCE, and a worker such as pg_cron's would reconnect.
_CLOSE_POSTGRES_DATABASE = b"""
UPDATE pg_catalog.pg_database SET datallowconn = false WHERE datname = 'postgres';
SELECT pg_catalog.pg_terminate_backend(pid) FROM pg_catalog.pg_stat_activity
WHERE datname = 'postgres' AND pid <> pg_catalog.pg_backend_pid();
"""


async def load_postgres_dump(load: DatabaseLoad) -> None:
    """Load the dump. Raises BackupCommandError if a statement fails."""
    async with load.open_sql_session() as query:
        own = {Account(name): stored for name, stored in await query(_LIST_ROLES)}
    command = build_default_load_command(load.dump_format, load.dump.head, load.instance.port)
    chunks = load.dump.read_decompressed()
    if load.dump_format in ("pg_dump", "pg_archive"):  # they have no roles
        await load.run(command, chunks, _LENIENT_COMMAND)
        async with load.open_sql_session() as query:
            await query(b"".join(_set_password(*item) for item in own.items() if item[1]))
        await load.report_accounts(own, own, {})
        return

    preamble, rest = await _read_preamble(chunks)
    roles = {_get_account(match): match for match in map(_ROLE_RE.match, preamble) if match}
    saved = {account: match["hash"] or b"" for account, match in roles.items()}
    if not load.is_built_in and not any(saved.values()):  # --no-role-passwords
        saved = {account: own.get(account, b"") for account in saved}
    admin = next(iter(own))
    is_trusted = load.login_output == b"trusted\n"
    exemptions = await load.find_exemptions(own, saved, None if is_trusted else admin)
    if roles and not (admin in roles and _can_administer(roles[admin])):
        exemptions.setdefault(admin, AccountExemption.LOGIN)
    passwords = {key: own[key] if key in exemptions else saved.get(key, b"") for key in own}
    is_clean = any(map(_DROP_TEMPLATE_RE.match, preamble))

    async def rewrite_dump() -> AsyncIterator[bytes]:
        yield b"".join(_rewrite_preamble(preamble, passwords, exemptions, admin))
        yield _CLOSE_POSTGRES_DATABASE + rest if is_clean else rest
        async for chunk in chunks:
            yield chunk

    async with load.open_sql_session() as query:
        if roles and rest.startswith(b"\\connect"):
            await _drop_databases(load, query, is_clean=is_clean)
        if roles and not load.origin.is_other_environment:
            await query(_REVOKE_GLOBAL_GRANTS)
    await load.run(command, rewrite_dump(), _LENIENT_COMMAND)
    async with load.open_sql_session() as query:
        # It is still closed if the dump did not have it.
        if await query(_LIST_DATABASES % b"datname = 'postgres' and not datallowconn"):
            await query(b"drop database postgres;")
            if load.command or not load.is_built_in:
                await query(b"create database postgres template template0;")
        for account in own.keys() - saved.keys() - exemptions.keys() if roles else ():
            await _drop_role(query, account.user)
    await load.report_accounts(own, saved if roles else own, exemptions)


async def _read_preamble(chunks: AsyncIterator[bytes]) -> tuple[list[bytes], bytes]:
    """Return the statements and comments before the first database, and the data read beyond."""
    statements: list[bytes] = []
    data = b""
    start = 0
    async for chunk in chunks:
        data += chunk
        while match := _STATEMENT_RE.match(data, start):
            if match[0].startswith(_PREAMBLE_ENDS):
                return statements, data[start:]
            statements.append(match[0])
            start = match.end()
        if len(data) > MAX_PREAMBLE_BYTES:
            raise Unprocessable(
                "cannot load the backup: its list of roles does not end",
                hint="choose an earlier backup with --at",
            )
    return statements, data[start:]


def _rewrite_preamble(
    preamble: list[bytes],
    passwords: Mapping[Account, bytes],
    exemptions: Mapping[Account, AccountExemption],
    admin: Account,
) -> Iterator[bytes]:
    """Yield the statements for an instance with the roles of `passwords`, which get those."""
    for statement in preamble:
        role = _ROLE_RE.match(statement)
        if role and (account := _get_account(role)) in passwords:
            if role["verb"] == b"ALTER":
                if account != admin or _can_administer(role):
                    yield statement
                yield _set_password(account, passwords[account], renew=account in exemptions)
            elif exemptions.get(account) != AccountExemption.ENVIRONMENT:
                yield (
                    b"ALTER ROLE %s RESET ALL; COMMENT ON ROLE %s IS NULL; "
                    b"UPDATE pg_catalog.pg_authid SET rolconnlimit = -1, rolvaliduntil = NULL "
                    b"WHERE rolname = %s;" % (role["name"], role["name"], _quote(account.user))
                )
        elif grant := _GRANTED_BY_RE.fullmatch(statement):
            # Only the bootstrap superuser may be a grantor without being a member, and it may have
            # another name here.
            block = b"BEGIN %s EXCEPTION WHEN insufficient_privilege THEN %s; END"
            yield b"DO %s;" % _quote(block % (statement, grant[1]))
        elif not statement.startswith(b"DROP ROLE "):
            yield re.sub(rb"^DROP DATABASE (?!IF )", b"DROP DATABASE IF EXISTS ", statement)


async def _drop_databases(load: DatabaseLoad, query: SqlSession, *, is_clean: bool) -> None:
    """Drop the image's databases, or empty them if the load needs them.

    A dump with --clean empties `postgres` and `template1` itself.
    """
    names = await query(_LIST_DATABASES % b"datname not in ('template0', 'template1', 'postgres')")
    for (name,) in names if is_clean else [*names, [b"postgres"]]:
        await query(_DROP_DATABASE % _quote(name))
        if name == b"postgres" or load.is_named_by_command(name):
            await query(b"create database %s template template0;" % _quote_name(name))
    if not is_clean:
        await query(
            b"\\connect postgres"
            + _DROP_DATABASE % b"'template1'"
            + b"create database template1 template template0 is_template true;"
            + b"revoke temporary on database template1 from public;"
        )


async def _drop_role(query: SqlSession, user: bytes) -> None:
    """Drop a role. The administrator gets anything of it that the dump did not replace."""
    role = _quote_name(user)
    in_use = b"datname = 'template1' or oid in (select dbid from pg_shdepend where refobjid = %s)"
    for (name,) in await query(_LIST_DATABASES % in_use % (_quote(role) + b"::regrole")):
        target = _quote_name(b"dbname='%s'" % re.sub(rb"[\\']", rb"\\\g<0>", name))
        await query(
            b"\\connect -reuse-previous=on %s\n" % target
            + b"reassign owned by %s to session_user; drop owned by %s;" % (role, role)
        )
    await query(b"drop role %s;" % role)


def _set_password(account: Account, stored: bytes, *, renew: bool = False) -> bytes:
    """Return a statement that sets a password hash. With `renew`, it is valid even if expired."""
    validity = b", rolvaliduntil = CASE WHEN rolvaliduntil > now() THEN rolvaliduntil END"
    return b"\nUPDATE pg_catalog.pg_authid SET rolpassword = %s%s WHERE rolname = %s;" % (
        _quote(stored) if stored else b"NULL",
        validity if renew else b"",
        _quote(account.user),
    )


def _can_administer(role: re.Match[bytes]) -> bool:
    return {b"SUPERUSER", b"LOGIN"} <= set((role["options"] or b"").split())


def _get_account(role: re.Match[bytes]) -> Account:
    return Account(role["name"].removeprefix(b'"').removesuffix(b'"').replace(b'""', b'"'))


def _quote(text: bytes) -> bytes:
    return b"E'%s'" % text.replace(b"\\", b"\\\\").replace(b"'", b"''")


def _quote_name(name: bytes) -> bytes:
    return b'"%s"' % name.replace(b'"', b'""')
