"""Find the secrets that a restored volume may hold in an older version than its users have. Pure.

mill cannot see inside the data. A restore therefore names every secret that may be in it. Only a
drill, which must fail or pass, goes by the names of secrets and variables.
"""

from __future__ import annotations

import re

from reconciler.fsm.apply_volumes import services_using_volumes
from reconciler.fsm.state import State
from reconciler.fsm.state_records import PinnedSecretVersion, VolumeBackups
from reconciler.language.backups import find_dump_engine, list_dump_omissions
from reconciler.language.spec import (
    LiteralTextPart,
    SecretRef,
    ServiceSpec,
    TaskSpec,
    Workload,
    container_secret_names,
    list_needed_services,
)
from reconciler.plan.backups.policies import find_backup_policy

_PASSWORD_RE = re.compile(r"(?i)pass(word|wd|phrase)?(?![a-z])|pwd")
_URL_RE = re.compile(r"(?i)(url|uri|dsn)(?![a-z])")
_DATABASE_RE = re.compile(r"(?i)(?<![a-z])(pg|db(?![a-z]))|postgres|sql|maria|mongo|database")
_DATABASE_SERVER_KEY_RE = re.compile(r"(POSTGRES(QL)?|MYSQL|MARIADB|MONGO(DB)?)_\w*PASSWORD")
_NOT_IN_DATA_RE = re.compile(r"(?i)smtp|mail|redis|valkey")
"""Matches passwords for other systems, and those that are only a setting."""


def list_kept_secrets(state: State, volume: str) -> set[str]:
    """Return the secrets whose current value a volume's last restore left as a password."""
    nonces = state.backups.get(volume, VolumeBackups()).kept_secrets
    return {name for name, secret in state.secrets.items() if secret.versions[-1].nonce in nonces}


def list_secrets_of_data(state: State, volume: str) -> set[str]:
    """Return the secrets of a volume's services, and of the services and tasks that may use them.

    A client may have the address in a secret. So all workloads of the same project and environment
    count, if they have the same source or the volume holds a database's accounts.
    """
    servers = _list_servers(state, volume)
    names = {spec.name for spec in servers}
    namespaces = {spec.dns_namespace for spec in servers}
    owners = {state.services[name].owner for name in names}
    is_database = _holds_database_accounts(state, volume, servers)
    workloads: list[tuple[str, ServiceSpec | TaskSpec | None]] = [
        *((service.owner, state.live_spec(name)) for name, service in state.services.items()),
        *((task.owner, state.task_specs.get(task.spec_hash)) for task in state.tasks.values()),
    ]
    secrets = {pin.name for pin in _list_pins(state, volume)}
    for owner, spec in workloads:
        if spec is None:
            continue
        is_neighbour = spec.dns_namespace in namespaces and (is_database or owner in owners)
        if is_neighbour or _is_client(spec, names):
            secrets.update(container_secret_names(spec))
    return secrets & state.secrets.keys()


def list_unapplied_secrets(state: State, volume: str) -> set[str]:
    """Return the secrets that a volume's services run with in an earlier version, if its dumps have
    no accounts. A restore creates the accounts from that version.
    """
    if not _has_dumps_without_accounts(state, volume):
        return set()
    return {
        pin.name
        for pin in _list_pins(state, volume)
        if pin.name in state.secrets and state.secrets[pin.name].versions[-1].version != pin.version
    }


def find_outdated_passwords(state: State, volume: str, taken_ms: int) -> list[str]:
    """Return the secrets that were set after a restored volume's backup, and that its data must
    match but does not.
    """
    servers = _list_servers(state, volume)
    newer = {name for name, secret in state.secrets.items() if secret.versions[-1].at_ms > taken_ms}
    own = newer & {name for spec in servers for name in _list_own_passwords(state, spec)}
    outdated = own - list_kept_secrets(state, volume)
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


def _list_servers(state: State, volume: str) -> list[ServiceSpec]:
    return list(filter(None, map(state.live_spec, services_using_volumes(state, [volume]))))


def _list_pins(state: State, volume: str) -> list[PinnedSecretVersion]:
    revisions = filter(None, map(state.live_revision, services_using_volumes(state, [volume])))
    return [pin for revision in revisions for pin in revision.secrets]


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


def _mentions(spec: Workload, service: str) -> bool:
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
    others = map(state.live_spec, list_needed_services(spec))
    foreign = {name for other in others if other for name in container_secret_names(other)}
    return {
        name
        for name, words in _describe_secrets(spec).items()
        if _is_password(words)
        and name not in foreign
        and not re.search("redis|valkey", spec.image)
        and not (spec.routes and _DATABASE_RE.search(words))
    }


def _has_dumps_without_accounts(state: State, volume: str) -> bool:
    policy = find_backup_policy(state, volume)
    omissions = list_dump_omissions(policy.backup.command) if policy else ()
    return any(item.startswith(("roles", "users")) for item in omissions)


def _holds_database_accounts(state: State, volume: str, servers: list[ServiceSpec]) -> bool:
    policy = find_backup_policy(state, volume)
    if policy is not None and find_dump_engine(policy.backup.command):
        return not _has_dumps_without_accounts(state, volume)
    return (policy is not None and bool(policy.backup.dump)) or any(
        _DATABASE_SERVER_KEY_RE.match(variable.key) and not spec.routes
        for spec in servers
        for variable in spec.env
    )


def _list_clients(state: State, servers: set[str]) -> list[ServiceSpec]:
    specs = filter(None, map(state.live_spec, sorted(state.services.keys() - servers)))
    return [spec for spec in specs if _is_client(spec, servers)]


def _is_client(spec: ServiceSpec | TaskSpec, servers: set[str]) -> bool:
    named = list_needed_services(spec)
    return any(server in named or _mentions(spec, server) for server in servers)
