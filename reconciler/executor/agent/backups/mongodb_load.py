"""Load a MongoDB archive into an instance that its image has initialized."""

from __future__ import annotations

from reconciler.executor.agent.backups.commands import BackupCommandError
from reconciler.executor.agent.backups.database_load import Account, AccountExemption, DatabaseLoad
from reconciler.executor.agent.backups.mongodb_archive import (
    BsonFields,
    MongoArchive,
    read_value,
    split_documents,
    split_fields,
)
from reconciler.language import dump_scripts

_DROP_DATA = """
db.getMongo().getDBNames().forEach(function (name) {
  if (['admin', 'config', 'local'].indexOf(name) < 0) db.getSiblingDB(name).dropDatabase();
});
db.getCollectionNames().forEach(function (name) {
  if (name.indexOf('system.') != 0) db.getCollection(name).drop();
});
"""
# mongorestore replaces the users and the roles only if the archive has any.
_DROP_ACCOUNTS = """
var login = db.runCommand({connectionStatus: 1}).authInfo.authenticatedUsers[0] || {};
db.getCollection('system.users').find().toArray().forEach(function (row) {
  if (row.db != login.db || row.user != login.user) db.getSiblingDB(row.db).dropUser(row.user);
});
db.getCollection('system.roles').find().toArray().forEach(function (row) {
  db.getSiblingDB(row.db).dropRole(row.role);
});
"""


async def load_mongodb_archive(load: DatabaseLoad) -> None:
    """Load the archive. Raises BackupCommandError if a document or an index fails."""
    name, _, documents = (load.login_output or b"").partition(b"\0")
    admin = Account(name, b"admin")
    own = _index_users(split_documents(documents))
    exemptions: dict[Account, AccountExemption] = {}
    own_hashes = saved_hashes = _list_hashes(own)

    async def merge_users(users: list[BsonFields]) -> list[BsonFields]:
        nonlocal saved_hashes
        saved = _index_users(users)
        saved_hashes = _list_hashes(saved)
        exemptions.update(await load.find_exemptions(own_hashes, saved_hashes, admin))
        if admin in own and admin not in saved:
            exemptions.setdefault(admin, AccountExemption.LOGIN)
        for account in exemptions:
            saved.setdefault(account, own[account])[b"credentials"] = own[account][b"credentials"]
        # A changed `userId` would end the session of mongorestore itself.
        for account in own.keys() & saved.keys():
            if b"userId" in own[account] and (account == admin or load.command):
                saved[account][b"userId"] = own[account][b"userId"]
        return list(saved.values())

    archive = MongoArchive(load.dump.read_decompressed())
    await archive.read_prelude()
    if load.is_built_in or archive.has_users:
        await _drop_initial_data(load)
    if load.is_built_in and not archive.has_users:
        await merge_users([])
    port = load.instance.port
    await load.run(
        dump_scripts.build_load_command("mongodb", port),
        archive.read_with_users(merge_users),
        dump_scripts.build_lenient_mongorestore_command(port, has_login=bool(name)),
    )
    await load.report_accounts(own_hashes, saved_hashes, exemptions)


async def _drop_initial_data(load: DatabaseLoad) -> None:
    """Drop what the init scripts created, or warn that it remains: an image may lack a shell."""
    may_log_in_as_any_user = load.command and not load.is_built_in
    keeps_accounts = load.origin.is_other_environment or may_log_in_as_any_user
    client = dump_scripts.build_client_command("mongodb", load.instance.port)
    script = _DROP_DATA if keeps_accounts else _DROP_DATA + _DROP_ACCOUNTS
    try:
        await load.commands.run(load.instance.alloc, (*client, script))
    except BackupCommandError as error:
        load.on_progress(
            "warning: collections and roles that the image creates may remain, although the backup "
            f"lacks them: {error.what}"
        )


def _index_users(users: list[BsonFields]) -> dict[Account, BsonFields]:
    return {Account(read_value(user, b"user"), read_value(user, b"db")): user for user in users}


def _list_hashes(users: dict[Account, BsonFields]) -> dict[Account, bytes]:
    """Return each user's SCRAM credentials in the form of RFC 5803, or b"" if it has none."""
    hashes = dict.fromkeys(users, b"")
    for account, user in users.items():
        methods = split_fields(read_value(user, b"credentials"))
        for method in sorted(methods.keys() & {b"SCRAM-SHA-1", b"SCRAM-SHA-256"}):
            fields = split_fields(read_value(methods, method))
            hashes[account] = b"%s$%d:%s$%s:" % (
                method,
                int.from_bytes(read_value(fields, b"iterationCount"), "little"),
                read_value(fields, b"salt"),
                read_value(fields, b"storedKey"),
            )
    return hashes
