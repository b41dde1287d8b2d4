"""Report the variables that a container needs, but that are missing or empty after an import."""

from __future__ import annotations

import posixpath
import re

from reconciler.importers.compose.container_settings import parse_dotenv
from reconciler.importers.compose.dockerfiles import build_context, find_image_paths
from reconciler.importers.compose.mounts import read_mounts
from reconciler.importers.known_ports import DATASTORE_PORTS
from reconciler.importers.manifest_writer import (
    TODO_PREFIX,
    ImportedService,
    looks_like_secret_variable,
    may_be_secret_variable,
    secret_placeholder,
    to_valid_mill_name,
)
from reconciler.language.known_images import image_base_name

_DOTENV_NAMES = (".env", ".env.local", ".env.production")
_EXAMPLE_NAMES = (".env.example", ".env.sample")


def add_dotenv_todo(service: ImportedService) -> None:
    """Add a TODO if the program could read a `.env` file itself, from a mount or from its image.

    mill does not upload the files that git ignores. Without a `.env`, its example has the names.
    """
    files = service.project.beside
    mounted = [
        posixpath.normpath(mount.source)
        for mount in read_mounts(service)
        if mount.kind == "bind" and mount.source.startswith(".")
    ]
    built = [build_context(service)] if service.get_yaml_node("build") is not None else []
    submitted = {str(block.attributes.get("from")) for block in service.block.blocks}
    used = service.project.interpolated.get(service.block.label, set())
    for directory in dict.fromkeys([*mounted, *built]):
        paths = {
            name: posixpath.normpath(f"{directory}/{name}")
            for name in (*_DOTENV_NAMES, *_EXAMPLE_NAMES)
        }
        for name in _DOTENV_NAMES:
            path = paths[name]
            sources = [name, *_EXAMPLE_NAMES] if name == ".env" else [name]
            text = next(filter(None, (files.read_text(paths[item]) for item in sources)), "")
            missing = [
                key
                for key in parse_dotenv(text)
                if key not in service.env and key not in used and not key.startswith("COMPOSE_")
            ]
            if (
                missing
                and path not in submitted
                and (directory in mounted or find_image_paths(service, path))
            ):
                service.block.add_todo(
                    f"the program could read {path} itself, but files that git ignores are not "
                    f"uploaded. Add the variables that it needs to `env`: {', '.join(missing)}.",
                    cause=f"dotenv {path}",
                )


def unset_variable_comments(services: list[ImportedService]) -> list[str]:
    """Return one TODO that lists the variables that Compose would take from the shell."""
    owners: dict[str, str] = {}
    for service in services:
        for key, value in service.variables.items():
            if value is None and key not in service.env:
                owners.setdefault(key, service.block.label)
    if not owners:
        return []
    lines = [
        f"{TODO_PREFIX}these variables are unset, because Compose took them from the shell. Add "
        f"those that you need to `env`: {', '.join(owners)}."
    ]
    if secrets := [key for key in owners if may_be_secret_variable(key)]:
        lines.append("Write a secret in this form, and set it with `mill secret set`:")
        lines += [
            f'  {key} = "${{secret({owners[key]}.{to_valid_mill_name(key)})}}"' for key in secrets
        ]
    return ["\n".join(lines)]


def optional_secret_comments(services: list[ImportedService]) -> list[str]:
    """Return one TODO that lists the secrets for unset variables, which Compose passed as ""."""
    project = services[0].project
    interpolated = {name for names in project.interpolated.values() for name in names}
    names = [
        secret.name
        for secret in project.secrets.by_name.values()
        if secret.value is None
        and secret.variable in interpolated
        and not any(
            service.known.port in DATASTORE_PORTS
            and secret_placeholder(secret.name) in service.env.values()
            for service in services
        )
    ]
    if not names:
        return []
    return [
        f"{TODO_PREFIX}no file has a value for the secrets {', '.join(names)}. If one was optional "
        'and unset, write "" instead of its reference.'
    ]


_MAX_LISTED_NAMES = 12
_OWN_SECRET_WORDS = frozenset(
    """APP SECRET KEY BASE ENCRYPTION JWT SESSION COOKIE MASTER SIGNING SALT AUTH NEXTAUTH DJANGO
    RAILS ADMIN ROOT DB DATABASE POSTGRES MYSQL PASSWORD PASS TOKEN""".split()  # noqa: SIM905
)
"""A name with any other word, such as SMTP or STRIPE, is for an integration."""


def empty_secret_comments(services: list[ImportedService]) -> list[str]:
    """List the empty passwords and keys, which examples leave to fill in."""
    names = list(
        dict.fromkeys(
            key
            for service in services
            for key, value in service.env.items()
            if value == "" and looks_like_secret_variable(key)
        )
    )
    own_words = _OWN_SECRET_WORDS | {
        word
        for service in services
        for word in re.split(r"\W|_", f"{service.name} {image_base_name(service.base)}".upper())
    }
    required = [key for key in names if set(key.upper().split("_")) <= own_words]
    optional = [key for key in names if key not in required]
    comments = []
    if required:
        comments.append(
            f"{TODO_PREFIX}these passwords and keys are empty: {_list_names(required)}. Write "
            'those that the programs require as "${secret(NAME)}".'
        )
    if optional:
        comments.append(f"Empty, and probably for optional features: {_list_names(optional)}.")
    return comments


def _list_names(names: list[str]) -> str:
    more = f" and {len(names) - _MAX_LISTED_NAMES} more" if len(names) > _MAX_LISTED_NAMES else ""
    return ", ".join(names[:_MAX_LISTED_NAMES]) + more


def add_missing_value_todos(service: ImportedService) -> None:
    """Add TODOs for values that the original files expected the user to fill in."""
    env = service.env
    project = service.project
    password = {"postgres": "POSTGRES_PASSWORD", "mysqld": "MYSQL_ROOT_PASSWORD"}.get(
        service.known.program, ""
    )
    alternatives = (
        "POSTGRES_HOST_AUTH_METHOD",
        "_RANDOM_ROOT_PASSWORD",
        "_EMPTY_PASSWORD",
        "_FILE",
    )
    if (
        password
        and service.ports
        and service.runs_image_server != "no"
        and (password in env or service.get_setting_list("env_file"))
        and not any(value and key.endswith((password, *alternatives)) for key, value in env.items())
    ):
        service.block.add_todo(
            f"{password} has no value, and the image does not create a database without it. Set "
            "it to a secret, here and in the services that connect."
        )
    if templates := [key for key, value in env.items() if re.search(r"\{\{ \w+ \}\}", str(value))]:
        service.block.add_todo(f"fill in the template placeholders in {', '.join(templates)}.")
    if any(posixpath.normpath(path) == ".env" for path in service.get_setting_strings("env_file")):
        missing = [
            f'  {secret.variable} = "${{secret({secret.name})}}"'
            for secret in project.secrets.by_name.values()
            if secret.variable and secret.value is None and secret.variable not in env
        ]
        if missing:
            service.block.add_todo(
                "this service reads .env, which lacks variables that the Compose file uses. Add "
                "those that it needs to `env`:\n" + "\n".join(missing),
                cause="incomplete .env",
            )
