"""Find the passwords that a restored volume holds in an older version than its users have. Pure.

mill cannot see inside the data, so it goes by the names of secrets and variables. Any other secret
that is newer than a backup only causes a warning; see `restore_warnings.py`.
"""

from __future__ import annotations

import re

from reconciler.fsm.apply_volumes import services_using_volumes
from reconciler.fsm.state import State
from reconciler.language.backups import find_dump_engine, list_dump_omissions
from reconciler.language.spec import (
    LiteralTextPart,
    SecretRef,
    ServiceSpec,
    container_secret_names,
    referenced_service_names,
)
from reconciler.plan.backups import find_backup_policy
from reconciler.plan.dump_warnings import restore_keeps_own_passwords

_PASSWORD_RE = re.compile(r"(?i)pass(word|wd|phrase)?(?![a-z])|pwd")
_URL_RE = re.compile(r"(?i)(url|uri|dsn)(?![a-z])")
_DATABASE_RE = re.compile(r"(?i)(?<![a-z])(pg|db(?![a-z]))|postgres|sql|maria|mongo|database")
_DATABASE_SERVER_KEY_RE = re.compile(r"(POSTGRES(QL)?|MYSQL|MARIADB|MONGO(DB)?)_\w*PASSWORD")
_NOT_IN_DATA_RE = re.compile(r"(?i)smtp|mail|redis|valkey")
"""Matches passwords for other systems, and those that are only a setting."""


def find_outdated_passwords(state: State, volume: str, snapshot: str, taken_ms: int) -> list[str]:
    """Return the secrets that were set after a volume's backup, and that its data must match."""
    servers = list(filter(None, map(state.live_spec, services_using_volumes(state, [volume]))))
    newer = {name for name, secret in state.secrets.items() if secret.versions[-1].at_ms > taken_ms}
    own = newer & {name for spec in servers for name in _list_own_passwords(state, spec)}
    outdated = set() if restore_keeps_own_passwords(state, volume, snapshot) else set(own)
    if _holds_database_accounts(state, volume, servers):
        newer -= {name for spec in servers for name in container_secret_names(spec)}
        outdated |= {
            name
            for client in _list_clients(state, {spec.name for spec in servers})
            for name, words in _describe_secrets(client).items()
            if name in newer
            and _DATABASE_RE.search(words)
            # A URL that changed together with the server's own password probably holds that
            # password.
            and (_is_password(words) or (_URL_RE.search(words) and not own))
        }
    return sorted(outdated)


def _is_password(words: str) -> bool:
    return bool(_PASSWORD_RE.search(words)) and not _NOT_IN_DATA_RE.search(words)


def _describe_secrets(spec: ServiceSpec) -> dict[str, str]:
    """Map each secret of a service to its name and those of the variables that hold it."""
    words = {name: name for name in container_secret_names(spec)}
    for variable in spec.env:
        for part in variable.value:
            if isinstance(part, SecretRef):
                words[part.name] += f" {variable.key}"
    return words


def _mentions(spec: ServiceSpec, service: str) -> bool:
    """Return True if a variable has the service as a host."""
    host_re = re.compile(rf"(^|[@/=]){re.escape(service)}(\.mill)?($|[:/ ;])")
    return any(
        host_re.search(part.text)
        for variable in spec.env
        for part in variable.value
        if isinstance(part, LiteralTextPart)
    )


def _list_own_passwords(state: State, spec: ServiceSpec) -> set[str]:
    """Return the passwords that a service checks, without those that it logs in with elsewhere."""
    others = map(state.live_spec, {*spec.depends_on, *referenced_service_names(spec)})
    foreign = {name for other in others if other for name in container_secret_names(other)}
    return {
        name
        for name, words in _describe_secrets(spec).items()
        if _is_password(words)
        and name not in foreign
        and not re.search("redis|valkey", spec.image)
        and not (spec.routes and _DATABASE_RE.search(words))
    }


def _holds_database_accounts(state: State, volume: str, servers: list[ServiceSpec]) -> bool:
    policy = find_backup_policy(state, volume)
    if policy is not None and find_dump_engine(policy.backup.command):
        omissions = list_dump_omissions(policy.backup.command)
        return not any(item.startswith(("roles", "users")) for item in omissions)
    return (policy is not None and bool(policy.backup.dump)) or any(
        _DATABASE_SERVER_KEY_RE.match(variable.key) and not spec.routes
        for spec in servers
        for variable in spec.env
    )


def _list_clients(state: State, servers: set[str]) -> list[ServiceSpec]:
    specs = filter(None, map(state.live_spec, sorted(state.services.keys() - servers)))
    return [
        spec
        for spec in specs
        if servers & {*spec.depends_on, *referenced_service_names(spec)}
        or any(_mentions(spec, server) for server in servers)
    ]
