"""Interpret Dokploy's `template.toml`, which holds a Compose file's variables, routes and files."""

from __future__ import annotations

import posixpath
import re
import tomllib

from reconciler.importers.manifest_writer import (
    ProjectImportContext,
    PublicUrl,
    to_valid_mill_name,
    variable_placeholder,
)
from reconciler.importers.templates.coolify import DEFAULT_RANDOM_LENGTH, DEFAULT_USER
from reconciler.importers.yaml_loader import ProjectFiles

TEMPLATE_FILE = "template.toml"
_FILES_DIRECTORY = "../files"
"""Where Dokploy writes the template's files, relative to the Compose file."""
_REFERENCE_RE = re.compile(r"\$\{([^{}]+)\}")
_MAX_VALUE_CHARS = 1 << 18
"""Limits a variable's value, which can double with each reference to another."""


def apply_template(project: ProjectImportContext) -> dict[str, list[PublicUrl]]:
    """Add the variables and files of a `template.toml` to the project, and return the public URLs
    of each service. Values in `.env` take precedence.
    """
    text = project.beside.read_text(TEMPLATE_FILE)
    if text is None:
        return {}
    try:
        document = tomllib.loads(text)
    except tomllib.TOMLDecodeError as error:
        project.add_todo(
            f"{TEMPLATE_FILE} was not read, so its variables, routes and files are missing: "
            f"{error}. Correct it and import again."
        )
        return {}
    config = _as_table(document.get("config"))
    resolver = _TemplateResolver(project, _as_table(document.get("variables")))
    urls: dict[str, list[PublicUrl]] = {}
    for domain in map(_as_table, _as_list(config.get("domains"))):
        service = str(domain.get("serviceName", ""))
        host, port, path = (
            resolver.expand(domain.get(key, ""), service) for key in ("host", "port", "path")
        )
        urls.setdefault(service, []).append(
            PublicUrl(
                host or resolver.expand("${domain}", service),
                path or "/",
                int(port) if port.isdecimal() else 0,
            )
        )
    env = {name: resolver.expand(value, name) for name, value in _read_env(config).items()}
    for name, value in env.items():
        project.given.setdefault(name, value)
    files = {
        posixpath.normpath(f"{_FILES_DIRECTORY}/{mount['filePath']}"): resolver.expand(
            mount.get("content", ""), "file"
        )
        for mount in map(_as_table, _as_list(config.get("mounts")))
        if mount.get("filePath")
    }
    if config and not project.beside.has_file(".env"):
        # A name without a value takes its value from the project's variables.
        files[".env"] = "".join(f"{name}\n" for name in env)
    project.beside = _FilesWithTemplate(project.beside, files)
    return urls


def _as_table(value: object) -> dict[str, object]:
    return value if isinstance(value, dict) else {}


def _as_list(value: object) -> list[object]:
    return value if isinstance(value, list) else []


def _read_env(config: dict[str, object]) -> dict[str, object]:
    """Return `config.env`, which is a table, or a list of tables and `NAME=value` strings."""
    env = dict(_as_table(config.get("env")))
    for item in _as_list(config.get("env")):
        if isinstance(item, str) and (pair := re.fullmatch(r"(?s)([\w.-]+)=(.*)", item)):
            env[pair[1]] = pair[2]
        env |= _as_table(item)
    return env


class _TemplateResolver:
    """Expands `${NAME}` to a variable of the template, or to a generated value."""

    def __init__(self, project: ProjectImportContext, variables: dict[str, object]) -> None:
        self.project = project
        self.pending = dict(variables)
        self.values: dict[str, str] = {}
        self.app = to_valid_mill_name(project.wishes.prefix + (project.wishes.project or "app"))

    def expand(self, value: object, name: str) -> str:
        """Return a value with its references expanded. `name` names what is generated for it."""
        text = str(value).lower() if isinstance(value, bool) else str(value)
        return _REFERENCE_RE.sub(lambda match: self._resolve(match, name), text)[:_MAX_VALUE_CHARS]

    def _resolve(self, match: re.Match[str], name: str) -> str:
        reference = match[1]
        if reference in self.pending:
            self.values[reference] = self.expand(self.pending.pop(reference), reference)
        if reference in self.values:
            return self.values[reference]
        return self._generate(reference, name) or self.project.given.get(reference, match[0])

    def _generate(self, reference: str, name: str) -> str:
        helper, _, argument = reference.partition(":")
        length = int(argument) if argument.isdecimal() else DEFAULT_RANDOM_LENGTH
        domain = self.project.wishes.domain
        instruction = {
            "password": "",
            "base64": f"the output of openssl rand {length} | base64 -w0",
            "hash": f"{length} hexadecimal digits",
            "uuid": "the output of uuidgen",
            "jwt": f"the output of openssl rand -hex {length}"
            if argument.isdecimal()
            else f"a JSON Web Token, as described in {TEMPLATE_FILE}",
        }.get(helper)
        if instruction is not None:
            chars = 0 if instruction else min(max(length, 8), 1024)
            return self.project.secrets.placeholder_for_random_variable(
                self.app, name, chars, instruction
            )
        if helper == "domain":
            part = re.sub(r"(?i)^main|_?(domain|host)$", "", name)
            is_main = part in ("", self.project.wishes.project)
            return f"{self.app if is_main else to_valid_mill_name(f'{self.app}-{part}')}.{domain}"
        if helper == "randomPort" or helper.startswith("timestamp"):
            return variable_placeholder(re.sub(r"\W", "_", name))
        return {"username": DEFAULT_USER, "email": f"admin@{domain}"}.get(helper, "")


class _FilesWithTemplate:
    """The project's files, together with those that Dokploy creates from the template."""

    def __init__(self, project_files: ProjectFiles, created: dict[str, str]) -> None:
        self.project_files = project_files
        self.created = created

    def read_text(self, path: str) -> str | None:
        return self.created[path] if path in self.created else self.project_files.read_text(path)

    def explain_unreadable_file(self, path: str) -> str:
        return self.project_files.explain_unreadable_file(path)

    def has_file(self, path: str) -> bool:
        return path in self.created or self.project_files.has_file(path)

    def list_directory(self, path: str) -> tuple[str, ...] | None:
        names = {
            file.removeprefix(f"{path}/").partition("/")[0]
            for file in self.created
            if file.startswith(f"{path}/")
        }
        return tuple(sorted(names)) or self.project_files.list_directory(path)
