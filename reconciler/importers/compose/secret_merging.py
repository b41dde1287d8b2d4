"""Merge the imported secrets that must stay equal, such as a database's password and its clients'.

An equal value is not enough: examples use `changeme` for unrelated passwords.
"""

from __future__ import annotations

import re
from itertools import combinations
from typing import NamedTuple

from reconciler.importers.compose.jobs import declared_dependencies
from reconciler.importers.compose.ports import find_upstream_services, read_mounted_files
from reconciler.importers.known_ports import DATASTORE_PORTS
from reconciler.importers.manifest_writer import (
    SECRET_PLACEHOLDER_RE,
    TODO_PREFIX,
    ImportedSecret,
    ImportedService,
    secret_placeholder,
)
from reconciler.language.known_images import image_base_name

_SQL_WORDS = "db database sql datasource jdbc"
_WORDS_BY_PORT = {
    5432: f"{_SQL_WORDS} postgres pg",
    3306: f"{_SQL_WORDS} mysql maria",
    1433: f"{_SQL_WORDS} mssql sa",
    27017: "db database mongo",
    6379: "redis valkey cache",
    5672: "rabbit amqp broker mq",
    9200: "elastic es opensearch search",
    9000: "minio s3 aws storage",
    7700: "meili search",
}
"""The beginnings of the words by which a variable's name refers to a kind of server."""
_CLIENT_TOOL_VARIABLES = ("PGPASSWORD", "MYSQL_PWD", "REDISCLI_AUTH")
_SECRET_SUFFIX_RE = re.compile(r"(?i)[_.]*(pass\w*|pwd?|(secret|access|api|key|token|auth|_)+)$")


class _SecretUse(NamedTuple):
    """A place where a service uses a secret.

    `variable` is "" for a command or a file. `text` is the whole value that contains the secret.
    """

    secret: ImportedSecret
    service: ImportedService
    variable: str
    text: str

    @property
    def is_whole_value(self) -> bool:
        return bool(self.variable) and self.text == secret_placeholder(self.secret.name)


def merge_secrets(services: list[ImportedService]) -> list[str]:
    """Replace each client's copy of a secret with the server's, and return TODO comments on equal
    values that stay separate.
    """
    by_value: dict[str, list[_SecretUse]] = {}
    for service in services:
        for use in _find_uses(service):
            if use.secret.value:
                by_value.setdefault(use.secret.value, []).append(use)
    kept: dict[str, str] = {}
    comments = []
    for uses in by_value.values():
        groups = _SecretGroups(uses)
        if len(groups.kept) > 1:
            comments += groups.merge()
            kept |= groups.kept
    for service in services:
        _add_mounted_password_todos(service, by_value, kept)
        service.block.rewrite_strings(
            lambda text: SECRET_PLACEHOLDER_RE.sub(
                lambda match: secret_placeholder(kept.get(match[1], match[1])), text
            )
        )
    return comments


def _add_mounted_password_todos(
    service: ImportedService, by_value: dict[str, list[_SecretUse]], kept: dict[str, str]
) -> None:
    """Add a TODO if a mounted file has a secret's value, which must then change together."""
    if not any("from" in block.attributes for block in service.block.blocks):
        return
    text = "\n".join(read_mounted_files(service))
    for value, uses in by_value.items():
        quoted = re.escape(value)
        pattern = (
            rf"(?i:pass\w*|secret\w*|key|token|identified by)[\s'\"=:>]+{quoted}(?!\w)|:{quoted}@"
        )
        if value in text and re.search(pattern, text):
            name = kept.get(uses[0].secret.name, uses[0].secret.name)
            service.block.add_todo(
                f"a mounted file contains the value of the secret {name}. Replace it there with "
                f"${{secret({name})}}, and set template = true in its `file` block."
            )


def _find_uses(service: ImportedService) -> list[_SecretUse]:
    command = " ".join(
        [*service.get_setting_strings("entrypoint"), *service.get_setting_strings("command")]
    )
    # A variable that the Compose file did not have carries a secret of a command.
    places = [
        (key, str(value)) if key in service.variables else ("", f"{value} {command}")
        for key, value in service.env.items()
    ]
    places += [
        ("", str(block.attributes.get("content", "")))
        for block in service.block.blocks
        if block.kind == "file"
    ]
    secrets = service.project.secrets.by_name
    return [
        _SecretUse(secrets[name], service, variable, text)
        for variable, text in places
        for name in SECRET_PLACEHOLDER_RE.findall(text)
        if name in secrets
    ]


class _SecretGroups:
    """Groups the secrets of one value. `kept` maps each name to the name that replaces it."""

    def __init__(self, uses: list[_SecretUse]) -> None:
        self.uses = uses
        self.kept = {use.secret.name: use.secret.name for use in uses}

    def merge(self) -> list[str]:
        """Merge the secrets that belong together, and return TODO comments on the others."""
        comments = []
        for name in self.kept:
            ranked = [
                (rank, server.secret.name)
                for client in self.uses
                if client.secret.name == name
                for server in self.uses
                if (rank := _rank_connection(client, server))
            ]
            server_name = max(ranked, key=lambda pair: pair[0])[1] if ranked else name
            if not self._join(server_name, name):
                comments.append(
                    f"{TODO_PREFIX}give {name} the same value as {server_name}, which it logs in "
                    "with. They are separate because they were two variables in .env."
                )
        for first, second in combinations(self.uses, 2):
            if _is_same_setting(first, second):
                self._join(first.secret.name, second.secret.name)
        users = {
            name: {use.service.name for use in self.uses if self.kept[use.secret.name] == name}
            for name in self.kept.values()
        }
        if not comments and any(
            users[first] != users[second]
            and not (self._dotenv_variables(first) and self._dotenv_variables(second))
            for first, second in combinations(users, 2)
        ):
            comments.append(
                f"{TODO_PREFIX}the secrets {', '.join(users)} had the same value. If the services "
                "need them to match, use one of them in each place."
            )
        return comments

    def _dotenv_variables(self, name: str) -> set[str]:
        return {
            use.secret.variable
            for use in self.uses
            if use.secret.variable and self.kept[use.secret.name] == name
        }

    def _join(self, first: str, second: str) -> bool:
        """Replace `second` with `first`. Return False if they are different variables of `.env`."""
        first = self.kept[first]
        second = self.kept[second]
        if len(self._dotenv_variables(first) | self._dotenv_variables(second)) > 1:
            return False
        self.kept.update({name: first for name, kept in self.kept.items() if kept == second})
        return True


def _rank_connection(client: _SecretUse, server: _SecretUse) -> tuple[bool, ...] | None:
    """Return how well `server` fits as the credential that `client` logs in with, or None."""
    if client is server or not _is_credential(server):
        return None
    label = server.service.block.label
    hosts = _find_hosts(client)
    if client.service is server.service:
        is_own_command = not client.variable and hosts <= {label}
        if not is_own_command and client.variable not in _CLIENT_TOOL_VARIABLES:
            return None
    elif _is_datastore(client.service) and _is_credential(client) and label not in hosts:
        return None
    elif hosts:
        if label not in hosts:
            return None
    elif "://" in client.text or not (
        _refers_to(client.variable, server.service)
        or (client.variable == server.variable and _connects(client.service, server.service))
    ):
        return None
    client_user = _find_user(client)
    server_user = _find_user(server)
    return (
        label in hosts or _connects(client.service, server.service),
        bool(client_user) and client_user == server_user,
        (client_user == "root") == (server_user == "root"),
        client.variable == server.variable,
        bool(server.variable),
    )


def _is_datastore(service: ImportedService) -> bool:
    return service.known.port in DATASTORE_PORTS and not service.is_task and bool(service.ports)


def _is_credential(use: _SecretUse) -> bool:
    """Return True if a use may set a password that its service accepts from clients."""
    if use.service.is_task or (use.variable and not use.is_whole_value):
        return False
    if _is_datastore(use.service):
        return use.variable not in _CLIENT_TOOL_VARIABLES and (
            not use.variable or "_" not in use.variable or _refers_to(use.variable, use.service)
        )
    return _find_hosts(use) <= {use.service.block.label}


def _refers_to(variable: str, server: ImportedService) -> bool:
    """Return True if a variable's name mentions a server's name or kind."""
    names = [
        *_WORDS_BY_PORT.get(server.known.port, "").split(),
        re.sub(r"[^a-z0-9]", "", server.name.lower()),
        image_base_name(server.base).partition("-")[0] if server.known.port else "",
    ]
    words = re.findall(r"[a-z0-9]+", variable.lower())
    return any(
        word == name or (word.startswith(name) and (len(name) > 3 or word[len(name) :][:2] == "pa"))
        for name in filter(None, names)
        for word in words
    )


def _connects(client: ImportedService, server: ImportedService) -> bool:
    return server.name in declared_dependencies(client) or any(
        label == server.block.label for label, _ in find_upstream_services(client)
    )


def _related_variables(use: _SecretUse) -> dict[str, str]:
    """Return the variables with the same prefix, such as DB_HOST and DB_USER for DB_PASSWORD."""
    prefix = _SECRET_SUFFIX_RE.sub("", use.variable)
    return {
        key.removeprefix(prefix).strip("_.").upper(): value or ""
        for key, value in use.service.variables.items()
        if prefix and key.startswith(prefix)
    }


def _find_hosts(use: _SecretUse) -> set[str]:
    """Return the mill names of the services that a secret is sent to, as far as settings say."""
    hosts = use.service.hostname_map
    if use.is_whole_value:
        settings = {
            key: value
            for key, value in _related_variables(use).items()
            if re.fullmatch(r"HOST(NAME)?|SERVER|ADDR(ESS)?|ENDPOINT(_URL)?|UR[LI]", key)
        }
    else:
        settings = {use.variable: use.service.variables.get(use.variable) or use.text}
    return {
        label
        for key, value in settings.items()
        for label, _ in hosts.find_service_references(value, key)
    }


def _find_user(use: _SecretUse) -> str:
    """Return the user that a password belongs to, or "" if it is unknown."""
    placeholder = re.escape(secret_placeholder(use.secret.name))
    if url := re.search(rf"://([^\s:/@]*):{placeholder}@", use.text):
        return url[1]
    related = _related_variables(use)
    is_root = re.search(r"(?i)(?<!non)(^|_)root_", use.variable.replace("NON_", "NON"))
    return related.get("USER") or related.get("USERNAME") or ("root" if is_root else "")


def _is_same_setting(first: _SecretUse, second: _SecretUse) -> bool:
    """Return True for one setting that is repeated for two processes of an application, or for two
    clients of one external server.
    """
    if not first.variable or first.variable != second.variable:
        return False
    services = first.service, second.service
    if any(_is_datastore(service) for service in services):
        return False
    origins = [
        (service.get_setting_text("image"), service.get_setting_text("build", "context"))
        for service in services
    ]
    values = [service.variables.get(first.variable) for service in services]
    hosts = [_related_variables(use).get("HOST") for use in (first, second)]
    return (
        origins[0] == origins[1]
        or (not first.is_whole_value and values[0] == values[1])
        or (bool(hosts[0]) and hosts[0] == hosts[1])
    )
