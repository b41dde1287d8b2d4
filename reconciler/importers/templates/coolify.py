"""Interpret Coolify's extensions to Compose: public URLs, generated values and inline files."""

from __future__ import annotations

import re
from collections.abc import Iterable

from reconciler.importers.manifest_writer import (
    ImportedService,
    ProjectImportContext,
    PublicUrl,
    to_valid_mill_name,
)
from reconciler.importers.yaml_loader import YamlMapping, YamlNode, as_mapping, scalar_text

_RANDOM_VARIABLE_RE = re.compile(
    r"SERVICE_(PASSWORD(?:WITHSYMBOLS)?|(?:REAL)?BASE64|HEX)_(?:(32|64|128)_)?"
)
"""The start of a variable to which Coolify gives a random value, with its kind and length."""
DEFAULT_RANDOM_LENGTH = 32
DEFAULT_USER = "appuser"
"""Replaces the user names that Coolify generates."""

_URL_VARIABLE_RE = re.compile(r"\bSERVICE_(URL|FQDN)_(\w+?)(?:_(\d{1,5}))?\b", re.ASCII)
_TEMPLATE_RE = re.compile(
    r"(?m)^# slogan:|\$\{?SERVICE_(PASSWORD|USER|BASE64)_|- SERVICE_(URL|FQDN)_\w+_\d+\s*$"
)
"""Signs of a Coolify template. In other files, SERVICE_URL_X must not make a service public."""
_PORT_HEADER_RE = re.compile(r"(?m)^# port: *(\d{1,5})\s*$")


def assign_template_variables(
    project: ProjectImportContext, text: str, documents: Iterable[YamlMapping]
) -> dict[str, list[PublicUrl]]:
    """Give values to the URL and user variables of a Coolify template, unless `.env` does, and
    return the public URLs of each service. `documents` are not yet interpolated.
    """
    if not _TEMPLATE_RE.search(text):
        return {}
    for name in re.findall(r"\bSERVICE_USER_\w+", text):
        project.given.setdefault(name, DEFAULT_USER)
    header = _PORT_HEADER_RE.search(text)
    urls: dict[str, list[PublicUrl]] = {}
    hosts: dict[str, str] = {}
    for document in documents:
        for service, node in as_mapping(document.entries.get("services")).entries.items():
            environment = as_mapping(as_mapping(node).entries.get("environment"))
            for key, value in environment.entries.items():
                match = _URL_VARIABLE_RE.fullmatch(key)
                path = scalar_text(value)
                if not match or (path and not path.startswith(("/", "${SERVICE_", "$SERVICE_"))):
                    continue
                label = to_valid_mill_name(project.wishes.prefix + match[2])
                host = hosts.setdefault(match[2], f"{label}.{project.wishes.domain}")
                # The header gives the port of the template's main service, which comes first.
                port = int(match[3] or (header[1] if header and not urls else 0))
                path = path if path.startswith("/") else "/"
                urls.setdefault(service, []).append(PublicUrl(host, path, port))
    for match in _URL_VARIABLE_RE.finditer(text):
        if host := hosts.get(match[2], ""):
            project.given.setdefault(match[0], f"http://{host}" if match[1] == "URL" else host)
    return urls


def describe_random_variable(name: str) -> tuple[int, str] | None:
    """Return how to create the random value that a variable asks for, or None if it asks for none.

    The result is a length for `generate`, or 0 and an instruction if letters and digits do not fit
    the format. Despite its name, Coolify's BASE64 is only letters and digits.
    """
    match = _RANDOM_VARIABLE_RE.match(name)
    if match is None:
        return None
    length = int(match[2] or DEFAULT_RANDOM_LENGTH)
    instruction = {
        "PASSWORDWITHSYMBOLS": f"{length} random characters, including symbols",
        "REALBASE64": f"the output of openssl rand {length} | base64 -w0",
        "HEX": f"the output of openssl rand -hex {length}",
    }.get(match[1], "")
    return 0 if instruction else length, instruction


def convert_public_urls(service: ImportedService) -> dict[tuple[str, str], int]:
    """Return the container port for each URL's host and path, and add a TODO
    for every URL.
    """
    ports: dict[tuple[str, str], int] = {}
    for url in dict.fromkeys(service.public_urls):
        if not service.ports:
            service.block.add_todo(
                "the template published this service, but its port is unknown. Set `port`, and "
                "add:\n"
                f'  route "{url.host}" {{ }}'
            )
        elif url.port and ports.get((url.host, url.path), url.port) != url.port:
            service.block.add_todo(
                f"the template also published port {url.port}. To do the same, add on another "
                "host:\n"
                f'  route "{url.host}" {{ port = {url.port} }}'
            )
        elif (url.host, url.path) not in ports:
            ports[url.host, url.path] = url.port or service.ports[0]
            service.block.add_todo(
                f"{url.host} is a placeholder. Replace it with the service's public host name, "
                "in the route and in every `env`. For HTTPS, add tls = true to the route, and "
                "write https in those URLs."
            )
    return ports


def is_inline_file_mount(mount: YamlNode) -> bool:
    """Return True if a mount has its file's text in `content`, which is not interpolated.

    Empty content does not count: it creates a file for the program to write, and a `file` block is
    read-only.
    """
    entries = as_mapping(mount).entries
    return scalar_text(entries.get("type")) == "bind" and bool(scalar_text(entries.get("content")))
