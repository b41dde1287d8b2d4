"""Close the imported routes whose reverse proxy protected them in a way that was not converted."""

from __future__ import annotations

import re
from collections.abc import Iterable, Iterator, Mapping, Sequence

from reconciler.importers.compose.ports import (
    OPEN_MIDDLEWARES,
    list_lost_middlewares,
    parse_published_ports,
    read_labels,
)
from reconciler.importers.manifest_writer import ImportedService, ManifestOutputBlock
from reconciler.importers.private_networks import describe_local_address
from reconciler.importers.yaml_loader import YamlMapping, as_mapping
from reconciler.language.known_images import image_base_name

NOBODY = ("0.0.0.0/32",)
"""An `allow` list with an address that no client can have."""

_HOST_SETTING_BY_PROXY = {"traefik": "traefik.", "caddy": "caddy", "nginx-proxy": "VIRTUAL_HOST"}
"""The start of the labels or variables from which each proxy takes its hosts."""
_DASHBOARD_PORT = 8080
_ENTRY_POINT_RE = re.compile(r"(?i)entrypoints\.[\w-]+\.address=(\S*):\d")
_DEFAULT_MIDDLEWARES_RE = re.compile(r"(?i)entrypoints[._][\w-]+[._]http[._]middlewares=(\S+)")
_ACCESS_LABEL_RE = re.compile(
    r"traefik\.frontend\.(auth|whitelist)|traefik\.http\.routers\.[^.]+\.tls\.options$"
    r"|caddy.*[._](basic_?auth|forward_auth|authorize|client_auth|(remote|client)_ip|import)(\b|_)"
)
"""Labels that restrict access, or that name settings elsewhere which may do so."""
_ACCESS_MATCHER_RE = re.compile(r"\b(ClientIP|Headers?(Regexp)?)\(|\b(remote|client)_ip\b")


def close_unprotected_routes(services: list[ImportedService], definitions: YamlMapping) -> None:
    """Close the routes of each service that has lost a protection of its proxy.

    `definitions` are all services of the file, because the import skips most proxies.
    """
    for service in services:
        if not any(block.kind == "route" for block in service.block.blocks):
            continue
        others = [
            ImportedService(name, as_mapping(node), service.project, ManifestOutputBlock("service"))
            for name, node in definitions.entries.items()
        ]
        settings = [*read_labels(service), *service.variables]
        kinds = [
            kind
            for kind, start in _HOST_SETTING_BY_PROXY.items()
            if any(setting.startswith(start) for setting in settings)
        ]
        proxies = [
            other
            for other in others
            for image in [image_base_name(other.get_setting_text("image")) or other.name]
            if any(kind in image for kind in kinds)
        ]
        labels = {key: value for other in others for key, value in read_labels(other).items()}
        causes = [
            *(describe_private_proxy(_list_local_addresses(proxy)) for proxy in proxies),
            *_describe_lost_middlewares(service, labels, proxies),
            *_describe_lost_settings(service, proxies),
        ]
        close_routes(service.block, causes)


def close_routes(block: ManifestOutputBlock, causes: Iterable[str]) -> None:
    """Give a service's routes an `allow` that admits nobody, unless all `causes` are empty."""
    if not (text := "; ".join(dict.fromkeys(filter(None, causes)))):
        return
    for route in (inner for inner in block.blocks if inner.kind == "route"):
        earlier = route.attributes.get("allow")
        action = "remove `allow`, or list your clients in it"
        if isinstance(earlier, tuple):
            action = f"put these networks back into `allow`: {', '.join(earlier)}"
        route.attributes["allow"] = NOBODY
        route.add_todo(
            f"this route admits nobody, because {text}. If it needs a login, add `auth` or "
            f"`forward_auth`. Then {action}.",
            "allow",
        )


def describe_private_proxy(descriptions: Iterable[str]) -> str:
    """Return the cause for `close_routes` from the results of `describe_local_address`, or ""."""
    addresses = " and ".join(dict.fromkeys(filter(None, descriptions)))
    return f"the proxy was bound to {addresses}" if addresses else ""


def _describe_lost_middlewares(
    service: ImportedService, all_labels: Mapping[str, str], proxies: Sequence[ImportedService]
) -> Iterator[str]:
    defaults = [
        names
        for proxy in proxies
        for names in _DEFAULT_MIDDLEWARES_RE.findall(" ".join(_list_settings(proxy)))
    ]
    for name, kinds in list_lost_middlewares(read_labels(service), all_labels, defaults):
        if "" in kinds:
            yield f"the definition of Traefik middleware {name} was not found"
        elif restricting := ", ".join(sorted(kinds - OPEN_MIDDLEWARES)):
            yield f"Traefik middleware {name} ({restricting}) was not converted"


def _describe_lost_settings(
    service: ImportedService, proxies: Sequence[ImportedService]
) -> Iterator[str]:
    for key, value in read_labels(service).items():
        is_of_proxy = key.startswith(("traefik.", "caddy"))
        if _ACCESS_LABEL_RE.match(key) or (is_of_proxy and _ACCESS_MATCHER_RE.search(value)):
            yield f"the label {key} was not converted"
    if "VIRTUAL_HOST" not in service.variables:
        return
    if service.variables.get("NETWORK_ACCESS") == "internal":
        yield "NETWORK_ACCESS was not converted"
    if any("htpasswd" in repr(proxy.get_yaml_node("volumes")) for proxy in proxies):
        yield "the proxy had password files"


def _list_settings(proxy: ImportedService) -> list[str]:
    variables = proxy.get_setting_mapping("environment")
    return [*proxy.get_setting_strings("command"), *(f"{k}={v}" for k, v in variables.items())]


def _list_local_addresses(proxy: ImportedService) -> list[str]:
    ports = parse_published_ports(proxy)
    public = {port.container_port for port in ports if not port.local_address}
    # A public proxy often keeps its dashboard private.
    harmless = {*public, _DASHBOARD_PORT} if public else set()
    entry_points = _ENTRY_POINT_RE.findall(" ".join(proxy.get_setting_strings("command")))
    return [
        *(port.local_address for port in ports if port.container_port not in harmless),
        *map(describe_local_address, entry_points),
    ]
