"""Convert published ports and reverse proxy labels to `port`, `route` and `listen`."""

from __future__ import annotations

import re
from collections.abc import Mapping, Sequence
from typing import NamedTuple

from reconciler.importers.compose.container_settings import parse_dotenv
from reconciler.importers.compose.dockerfiles import read_dockerfile
from reconciler.importers.compose.image_server import (
    find_configured_ports,
    find_server_image,
    find_unreadable_config,
    judge_image_server,
)
from reconciler.importers.compose.mounts import read_mounted_files_by_target
from reconciler.importers.known_ports import DATASTORE_PORTS, DEBUGGER_PORTS, NON_HTTP_PORTS
from reconciler.importers.manifest_writer import (
    PLACEHOLDER_RE,
    TODO_PREFIX,
    ImportedService,
    ManifestOutputBlock,
    replace_placeholders_with_readable_text,
    scalar_entries,
)
from reconciler.importers.private_networks import LOOPBACK, describe_local_address
from reconciler.importers.templates import coolify
from reconciler.importers.yaml_loader import YamlMapping, YamlScalar, as_mapping
from reconciler.language.shared_limits_and_parsers import parse_duration_ms

_TRAEFIK_HOST_RULE_RE = re.compile(r"Host\(([^)]*)\)")
_TRAEFIK_PATH_RULE_RE = re.compile(r"PathPrefix\([`'\"]([^`'\"]+)[`'\"]\)")
_ROUTE_HOST_RE = re.compile(
    r"(\*\.)?[A-Za-z0-9]([A-Za-z0-9-]*[A-Za-z0-9])?(\.[A-Za-z0-9-]*[A-Za-z0-9])*"
)
_METRICS_RE = re.compile(r"(?i)metric|prometheus|management|monitor|stats")
_RESERVED_NODE_PORTS = frozenset({80, 443, 4400, 4401, 4402})
"""Ports that mill itself listens on, on every node."""
_DEFAULT_ADDRESS_OPTION = "com.docker.network.bridge.host_binding_ipv4"
_EXAMPLE_ALLOW_LIST = 'allow = ["203.0.113.7"]'


class PublishedPort(NamedTuple):
    """A port published by Compose. `host_port` is 0 if any port will do."""

    container_port: int
    host_port: int
    protocol: str
    local_address: str
    """The description of its host address if that is loopback or private, and otherwise ""."""
    has_both_protocols: bool = False
    """True if it is published for TCP and UDP, as is usual for protocols other than HTTP."""


def mark_image_servers(services: list[ImportedService]) -> None:
    """Decide for each service whether it runs its image's server.

    One that others connect to is never ruled out, so that it keeps its data.
    """
    for service in services:
        verdict = judge_image_server(service)
        if verdict != "yes" and is_referenced_by_others(service, services):
            verdict = "unknown"
        service.runs_image_server = verdict


def infer_container_ports(service: ImportedService, others: list[ImportedService]) -> None:
    """Infer the ports that an imported service listens on, and set its `port` to the most likely
    one.

    The port receives the service's routes and its default health check, so the evidence is ranked
    by how surely it names the main server:

    1. The port of a public URL or a proxy label, then the first published HTTP port, preferably one
       that is not on a loopback or private address. The stack sends its visitors there.
    2. The port of a known image's server, if the service certainly runs that server or uses no
       other port. It precedes the next group, which may include a port for metrics or management.
    3. Ports that the stack publishes, exposes, connects to or checks.
    4. `PORT`, the Dockerfile's last `EXPOSE`, and the port of the server. A worker shares these
       with the application, so they do not count for a likely worker that no service refers to.
    5. Ports that are published only for UDP.
    """
    published = parse_published_ports(service)
    http_ports = [
        entry.container_port
        for entry in sorted(published, key=lambda port: bool(port.local_address))
        if entry.protocol == "tcp" and _is_http_port(entry)
    ]
    tcp_ports = [entry.container_port for entry in published if entry.protocol == "tcp"]
    candidates = [url.port for url in service.public_urls if url.port]
    candidates += [port for port in _proxy_target_ports(service) if port] + http_ports[:1]
    used_ports = tcp_ports + [
        int(port)
        for entry in service.get_setting_strings("expose")
        if (port := entry.split("/")[0].split("-")[0]).isdecimal() and not entry.endswith("/udp")
    ]
    used_ports += _ports_used_by_clients(service, others)
    used_ports += [
        int(port)
        for port in re.findall(
            r"(?:localhost|127\.0\.0\.1|0\.0\.0\.0):(\d{2,5})\b",
            repr(service.get_yaml_node("healthcheck", "test")),
        )
    ]
    is_used = is_referenced_by_others(service, others)
    stated_ports = {*candidates, *used_ports, *_exposed_ports(service)}
    server_port = _choose_server_port(service, used_ports)
    if service.known.port and (service.runs_image_server == "yes" or not used_ports):
        candidates += server_port
    candidates += used_ports
    if not _may_be_worker(service, others) or is_used:
        # An env file that a backup job shares with the application may have the application's port.
        env_port = "" if service.runs_image_server == "no" else service.variables.get("PORT") or ""
        candidates += [int(env_port)] if env_port.isdecimal() else []
        candidates += _exposed_ports(service) + server_port
    # A service's `port` is probed over TCP, so a UDP port is the last choice.
    udp_only = [
        entry.container_port for entry in published if entry.container_port not in tcp_ports
    ]
    candidates = [port for port in candidates if port not in udp_only] + udp_only
    service.ports = [port for port in dict.fromkeys(candidates) if 0 < port < 65536]
    if service.ports and not service.is_task:
        service.block.attributes["port"] = service.ports[0]
        is_stated = service.ports[0] in stated_ports or service.get_yaml_node("healthcheck")
        if service.ports[:1] == server_port and not is_stated:
            _add_guessed_port_todo(service)


def _may_be_worker(service: ImportedService, others: list[ImportedService]) -> bool:
    """Return True if a service may not listen on its image's port: it has its own command, or it
    publishes nothing and shares its image with another service.
    """

    def image_of(item: ImportedService) -> tuple[str, str]:
        return item.base, read_dockerfile(item)

    return bool(service.get_yaml_node("command")) or (
        not service.get_setting_list("ports")
        and any(
            image_of(other) == image_of(service)
            and (other.get_setting_list("ports") or is_referenced_by_others(other, others))
            for other in others
            if other is not service
        )
    )


def add_udp_health_check(service: ImportedService) -> None:
    """Replace the default TCP probe if the service's `port` is for UDP only."""
    protocols = {
        port.protocol
        for port in parse_published_ports(service)
        if port.container_port in service.ports[:1]
    }
    if protocols == {"udp"} and not any(block.kind == "health" for block in service.block.blocks):
        block = ManifestOutputBlock("health", attributes={"command": ["true"]})
        block.add_todo(
            "the port is for UDP, so the default TCP check would fail. Write a command that the "
            "image has, and that passes while the service works."
        )
        service.block.blocks.append(block)


def _choose_server_port(service: ImportedService, used_ports: list[int]) -> list[int]:
    """Return the port of the image's server as a list, which is empty if it runs none.

    `used_ports` are those that the stack publishes, connects to or checks.
    """
    default = find_server_image(service)[1].port
    if not default or service.runs_image_server == "no":
        return []
    ports = find_configured_ports(service) or [default]
    return [min(ports, key=lambda port: (port != default, port not in used_ports))]


def _add_guessed_port_todo(service: ImportedService) -> None:
    if service.runs_image_server == "unknown":
        doubt = "the command may not start the image's server. If it does not, remove `port`"
    elif not find_configured_ports(service) and (path := find_unreadable_config(service)):
        doubt = f"{path} may set another one. Check that the server listens on it"
    else:
        return
    service.block.add_todo(
        f"this port is a guess, and the deploy fails if nothing is listening: {doubt}.", "port"
    )


def _ports_used_by_clients(service: ImportedService, others: list[ImportedService]) -> list[int]:
    """Return the ports on which other services connect to this one."""
    return [
        port
        for other in others
        if other is not service
        for name, port in find_upstream_services(other)
        if name == service.block.label and port
    ]


def is_referenced_by_others(service: ImportedService, others: list[ImportedService]) -> bool:
    """Return True if another service refers to this one by host name, as in `http://web/`."""
    return any(
        name == service.block.label
        for other in others
        if other is not service
        for name, _ in find_upstream_services(other)
    )


def find_upstream_services(service: ImportedService) -> list[tuple[str, int]]:
    """Return (service, port) for each service that an imported service appears to connect to.

    Host names are searched for in its environment, command and mounted files.
    """
    hosts = service.hostname_map
    references = [
        reference
        for key, value in service.variables.items()
        # A database that shares the application's env file connects to nothing in it.
        if service.known.port not in DATASTORE_PORTS or service.get_yaml_node("environment", key)
        for reference in hosts.find_service_references(value or "", key)
    ]
    contents = [
        *(" ".join(service.get_setting_strings(key)) for key in ("entrypoint", "command")),
        *read_mounted_files(service),
    ]
    return references + [
        reference for text in contents for reference in hosts.find_service_references(text)
    ]


def read_mounted_files(service: ImportedService) -> list[str]:
    """Return the texts of the service's mounted files that can be read."""
    return [text for text in read_mounted_files_by_target(service).values() if text]


def _exposed_ports(service: ImportedService) -> list[int]:
    """Return the port from the last EXPOSE of the service's Dockerfile, as a list."""
    ports = re.findall(r"(?mi)^\s*EXPOSE\s+(\d+)\b(?!/udp)", read_dockerfile(service))
    return [int(port) for port in ports[-1:]]


def parse_published_ports(service: ImportedService) -> list[PublishedPort]:
    """Return a service's published ports, and add a TODO for those that cannot be converted."""
    published: list[PublishedPort] = []
    for node in service.get_setting_list("ports"):
        if isinstance(node, YamlMapping):
            fields = scalar_entries(node)
            container_port = fields.get("target", "")
            host_port = fields.get("published", "")
            protocol = fields.get("protocol", "tcp")
            address = PLACEHOLDER_RE.sub("0", fields.get("host_ip", ""))
        elif isinstance(node, YamlScalar) and node.text:
            mapping, _, protocol = PLACEHOLDER_RE.sub("0", node.text).partition("/")
            address, _, pair = mapping.rpartition("]:") if "]" in mapping else ("", "", mapping)
            *host_parts, container_port = pair.split(":")
            host_port = host_parts.pop() if host_parts else ""
            address = address or ":".join(host_parts)
        else:
            continue
        local_address = describe_local_address(address or _find_default_host_address(service))
        ports = [
            published_port
            for published_port in _expand_port_range(
                host_port, container_port, protocol or "tcp", local_address
            )
            if published_port.container_port
        ]
        if not ports:
            service.block.add_todo(
                "a port was published, but its container port is unknown. Set "
                "`port`, and add a `route` or a `listen` block."
            )
        published += ports
        last = container_port.partition("-")[2]
        if ports and last and ports[-1].container_port < int(last):
            service.block.add_todo(
                f"ports {ports[-1].container_port + 1}-{last} ({ports[-1].protocol}) were also "
                "published. Add a `listen` block for each port that you need."
            )
    udp_ports = {port.container_port for port in published if port.protocol == "udp"} - {80, 443}
    return [
        port._replace(
            has_both_protocols=port.protocol == "tcp" and port.container_port in udp_ports
        )
        for port in published
    ]


def _find_default_host_address(service: ImportedService) -> str:
    """Return the address to which a service's network binds the ports that name none, or ""."""
    declared = service.project.top.get("networks", YamlMapping()).entries
    for name in as_mapping(service.get_yaml_node("networks")).entries or ("default",):
        options = as_mapping(as_mapping(declared.get(name)).entries.get("driver_opts"))
        if address := scalar_entries(options).get(_DEFAULT_ADDRESS_OPTION):
            return PLACEHOLDER_RE.sub("0", address)
    return ""


def _expand_port_range(
    host_port: str, container_port: str, protocol: str, local_address: str
) -> list[PublishedPort]:
    """Expand a port mapping to a list of ports, keeping at most the first 20 of a range."""
    first, _, last = container_port.partition("-")
    first_host_port = host_port.partition("-")[0]
    if not first.isdecimal() or (last and not last.isdecimal()):
        return []
    count = min(int(last or first) - int(first) + 1, 20)
    start = int(first_host_port) if first_host_port.isdecimal() else 0
    return [
        PublishedPort(
            int(first) + step, start + step if start else 0, protocol.lower(), local_address
        )
        for step in range(count)
    ]


def _is_http_port(port: PublishedPort) -> bool:
    return (
        port.container_port not in NON_HTTP_PORTS | DATASTORE_PORTS
        and port.host_port not in NON_HTTP_PORTS
        and not port.has_both_protocols
    )


def _is_web_port(port: int) -> bool:
    """Return True for the port numbers that web applications usually choose."""
    return port in (80, 443) or 8000 <= port < 9000 or (port >= 3000 and port % 1000 < 10)


def read_labels(service: ImportedService) -> dict[str, str]:
    """Return a service's labels by lower-case key, without those of a disabled Traefik."""
    labels: dict[str, str | None] = {}
    for path in service.get_setting_strings("label_file"):
        labels |= parse_dotenv(service.project.beside.read_text(path.removeprefix("./")) or "")
    labels |= service.get_setting_mapping("labels") | service.get_setting_mapping(
        "deploy", "labels"
    )
    is_disabled = (labels.get("traefik.enable") or "").lower() == "false"
    return {
        key.lower(): value or ""
        for key, value in labels.items()
        if not (is_disabled and key.startswith("traefik."))
    }


def _proxy_target_ports(service: ImportedService) -> list[int]:
    """Return the upstream ports configured for Traefik or nginx-proxy."""
    labels = {
        key: value
        for key, value in read_labels(service).items()
        if re.search(r"loadbalancer\.server\.port$|^traefik\.port$", key)
    }
    values = [*labels.values(), service.variables.get("VIRTUAL_PORT") or ""]
    if values[0].isdecimal() and not service.is_task:  # only the first becomes `port`
        service.used_labels.update(key for key, value in labels.items() if value == values[0])
    return [int(value) for value in values if value.isdecimal()]


def convert_ingress(service: ImportedService) -> None:
    """Convert a Compose service's published ports and proxy labels to `route` and `listen` blocks.

    Each HTTP host gets a `route`, and each other public port a `listen` block.
    """
    if service.is_task or service.is_private:
        return
    published = parse_published_ports(service)
    host_paths = _proxy_routes(service) | coolify.convert_public_urls(service)
    http_ports = [
        published_port
        for published_port in published
        if published_port.protocol == "tcp"
        and _is_http_port(published_port)
        and not published_port.local_address
    ]
    _add_https_todo(service, published, http_ports)
    _add_routes(service, http_ports, host_paths)
    for published_port in dict.fromkeys(published):
        public_twin = published_port._replace(local_address="")
        is_also_public = published_port.local_address and public_twin in published
        if published_port not in http_ports and not is_also_public:
            _add_listen_block(service, published_port)
    if service.get_setting_text("network_mode") == "host":
        service.block.add_todo(
            "this service used the host network (network_mode: host). Expose each "
            'public port with `listen "tcp" { port = N }`, and replace localhost with a '
            "service's name wherever its settings and files mean another container."
        )


def _add_listen_block(service: ImportedService, published_port: PublishedPort) -> None:
    """Add a `listen` block for a published port, unless it was not meant to be public."""
    host_port = published_port.host_port or published_port.container_port
    if published_port.protocol not in ("tcp", "udp"):
        service.block.add_todo(
            f"{published_port.protocol} port {published_port.container_port} was published, but "
            "only tcp and udp are supported."
        )
        return
    if published_port.local_address not in ("", LOOPBACK):
        _add_private_address_todo(service, published_port)
        return
    if (
        published_port.container_port in DATASTORE_PORTS | DEBUGGER_PORTS
        or published_port.local_address
        or not published_port.host_port
    ):
        _comment_private_port(service, published_port)
        return
    if host_port in _RESERVED_NODE_PORTS:
        service.block.add_todo(
            f"port {host_port} is reserved by mill on every node. Choose a different "
            f"public port for {published_port.protocol} {published_port.container_port}."
        )
        return
    block = ManifestOutputBlock("listen", published_port.protocol, {"port": host_port})
    if published_port.container_port not in service.ports[:1]:
        block.attributes["to"] = published_port.container_port
    service.block.blocks.append(block)


def _comment_private_port(service: ImportedService, port: PublishedPort) -> None:
    """Explain who reaches a published port that does not become public, and how to open it."""
    block = service.block
    is_main = port.container_port in service.ports[:1]
    published = (
        f"port {port.container_port} was "
        f"published{' on loopback only' if port.local_address else ''}."
    )
    if is_main and port.protocol == "tcp" and _is_http_port(port):
        if any(inner.kind == "route" for inner in block.blocks):
            block.add_comment(f"{published} Here it is reachable through the route.")
        else:
            block.add_todo(
                f"{published} Here only other services can reach it. If a proxy on the host "
                "made it public, add:\n  route "
                f'"{block.label}.{service.project.wishes.domain}" {{ }}'
            )
        return
    to_attribute = "" if is_main else f"; to = {port.container_port}"
    block.add_comment(
        f"{published} Here only other services can reach it. To expose it:\n"
        f'  listen "{port.protocol}" {{ port = '
        f"{port.host_port or port.container_port}{to_attribute} }}"
    )


def _add_private_address_todo(service: ImportedService, port: PublishedPort) -> None:
    """Name the private address of a port, and show how to open the port to some clients."""
    block = service.block
    is_main = port.container_port in service.ports[:1]
    is_web = is_main and port.protocol == "tcp" and _is_http_port(port)
    published = f"port {port.container_port} was published on {port.local_address}."
    if is_web and any(inner.kind == "route" for inner in block.blocks):
        block.add_todo(
            f"{published} Here everyone can reach it through the route. If its host was not "
            "public, add `allow` or `auth` to the route."
        )
        return
    attributes = f"port = {port.host_port or port.container_port}"
    if not is_main:
        attributes += f"; to = {port.container_port}"
    advice = "To open it to some clients, put their addresses into this block:"
    example = f'listen "tcp" {{ {attributes}; {_EXAMPLE_ALLOW_LIST} }}'
    if is_web:
        example = (
            f'route "{block.label}.{service.project.wishes.domain}" {{ {_EXAMPLE_ALLOW_LIST} }}'
        )
    elif port.protocol == "udp":
        advice = "This block opens it to everyone, so first limit the port in a firewall:"
        example = f'listen "udp" {{ {attributes} }}'
    block.add_todo(f"{published} Here only other services can reach it. {advice}\n  {example}")


def _add_routes(
    service: ImportedService, published: list[PublishedPort], host_paths: dict[tuple[str, str], int]
) -> None:
    block = service.block
    main_port = service.ports[0] if service.ports else 0
    others = [
        published_port
        for published_port in dict.fromkeys(published)
        if published_port.container_port not in (main_port, 443, 8443)
    ]
    health_test = " ".join(service.get_setting_strings("healthcheck", "test"))
    is_local = any(
        published_port.local_address and published_port.container_port == main_port
        for published_port in parse_published_ports(service)
    )
    if not host_paths and any(
        published_port.container_port == main_port or not (others or is_local)
        for published_port in published
    ):
        host = f"{block.label}.{service.project.wishes.domain}"
        host_paths = {(host, "/"): main_port}
        service.routed_host_ports = [
            port.host_port
            for port in published
            if main_port and port not in others and port.host_port
        ]
        host_port = next(
            (published_port.host_port for published_port in published if published_port.host_port),
            main_port,
        )
        block.add_todo(
            f"{host} is a placeholder. Replace it with the service's public host name; it "
            f"was published on port {host_port}."
            + (
                ""
                if "http" in health_test
                or main_port == service.known.port
                or _is_web_port(main_port)
                else " If its protocol is not HTTP, replace the route with:\n"
                f'  listen "tcp" {{ port = {host_port} }}'
            )
        )
    if host_paths and not main_port:
        block.add_todo(
            f"{', '.join(dict.fromkeys(host for host, _ in host_paths))} got no route, because the "
            "port is unknown. Set `port`, and add a `route`."
        )
    if host_paths and main_port:
        for (host, path), port in host_paths.items():
            route = ManifestOutputBlock("route", host, {"path": path} if path != "/" else {})
            if port not in (0, main_port):
                route.attributes["port"] = port
            apply_traefik_middlewares(service, route, read_labels(service))
            block.blocks.append(route)
    for published_port in others:
        _add_listen_block(service, published_port)
    for inner in block.blocks:
        if host_paths and inner.kind == "listen" and _is_second_web_port(inner):
            port_text = str(inner.attributes["to"])
            settings = [f"{key}={value}" for key, value in service.variables.items()]
            settings += [*service.get_setting_strings("command"), health_test]
            if any(port_text in text and _METRICS_RE.search(text) for text in settings):
                inner.add_comment("This port for monitoring stays raw, without HTTPS.")
                continue
            inner.add_todo(
                "this port stays raw, without HTTPS. If browsers call it, as with an API or an "
                "admin page, give it a second `route` with "
                f"port = {port_text}, and set both public URLs in `env`."
            )


def _is_second_web_port(listen: ManifestOutputBlock) -> bool:
    port = listen.attributes.get("to")
    return isinstance(port, int) and (_is_web_port(port) or 3000 <= port < 4000)


_MISSING_CERTIFICATES_RE = re.compile(
    rf"{TODO_PREFIX}could not read .*, which was mounted at \S*"
    r"(?:/(?:ssl|tls|certs?|certificates|letsencrypt|certbot)(?:/\S*)?|\.(?:pem|crt|key))\. "
)
"""Matches a TODO that asks for certificate files. It contradicts the TODO about HTTPS, which says
to remove them.
"""


def _add_https_todo(
    service: ImportedService, published: list[PublishedPort], http_ports: list[PublishedPort]
) -> None:
    """Add a TODO if a port's number, a health check or a local URL shows that it serves HTTPS."""
    health_test = " ".join(service.get_setting_strings("healthcheck", "test"))
    values = " ".join(filter(None, service.variables.values()))
    for port in published:
        has_https_url = re.search(rf"https://localhost:{port.host_port}\b", values) or (
            port in http_ports
            and re.search(rf"https://[\w.]+:{port.container_port}\b", health_test)
        )
        is_https_port = port in http_ports and {port.container_port, port.host_port} & {443, 8443}
        if has_https_url or is_https_port:
            public_port = 8443 if port.host_port in (0, 443) else port.host_port
            notes = service.block.notes
            notes[:] = [note for note in notes if not _MISSING_CERTIFICATES_RE.match(note)]
            service.block.add_todo(
                "this service served HTTPS itself. Here the edge proxy terminates TLS and "
                "forwards plain HTTP, so remove the certificates and the HTTPS redirect from "
                "the service's configuration, and make `port` its HTTP port. If it cannot serve "
                "plain HTTP, replace the route with:\n"
                f'  listen "tcp" {{ port = {public_port}; to = {port.container_port} }}'
            )
            return


def _proxy_routes(service: ImportedService) -> dict[tuple[str, str], int]:
    """Return the (host, path) pairs configured for Traefik, nginx-proxy or Caddy, each with its
    container port, or 0 for the service's `port`.
    """
    host_paths: list[tuple[str, str, int]] = []
    for key, rule in read_labels(service).items():
        if re.search(r"routers\.[^.]+\.rule$|^traefik\.frontend\.rule$", key):
            path = _TRAEFIK_PATH_RULE_RE.search(rule)
            hosts = re.findall(
                r"[`'\"]([^`'\"]+)[`'\"]", " ".join(_TRAEFIK_HOST_RULE_RE.findall(rule))
            )
            hosts += re.findall(r"Host:([^;\s]+)", rule)
            port = _traefik_router_port(service, key.removesuffix(".rule")) if hosts else 0
            host_paths += [(host, path[1] if path else "/", port) for host in hosts]
            # Any other matcher, such as a header or a second path, is lost.
            if (
                hosts
                and service.ports
                and not re.search(
                    r"[\w!]\s*\(",
                    _TRAEFIK_PATH_RULE_RE.sub("", _TRAEFIK_HOST_RULE_RE.sub("", rule), count=1),
                )
            ):
                service.used_labels.add(key)
        elif re.fullmatch(r"caddy(_\d+)?", key):
            host_paths += [(host.split("://")[-1], "/", 0) for host in re.split(r"[,\s]+", rule)]
            service.used_labels.update([key] if service.ports else [])
    virtual = service.variables.get("VIRTUAL_HOST") or ""
    host_paths += [(host.strip(), "/", 0) for host in virtual.split(",")]
    ports: dict[tuple[str, str], int] = {}
    for host, prefix, port in host_paths:
        if _ROUTE_HOST_RE.fullmatch(PLACEHOLDER_RE.sub("x", host)):
            ports.setdefault((host if PLACEHOLDER_RE.search(host) else host.lower(), prefix), port)
        elif host and not host.startswith(":"):
            service.block.add_todo(
                f"{replace_placeholders_with_readable_text(host)} got no route, because it is not "
                "a valid host name. Add a `route` with the public host, and set `port`."
            )
    return ports


def _traefik_router_port(service: ImportedService, router: str) -> int:
    """Return the port of the Traefik service that a router's labels name, or 0 if there is none."""
    labels = read_labels(service)
    name = labels.get(f"{router}.service", "").lower().removesuffix("@docker")
    port_label = f"traefik.http.services.{name}.loadbalancer.server.port"
    port = labels.get(port_label, "")
    if not port.isdecimal() or not 0 < int(port) < 65536:
        return 0
    service.used_labels.update((f"{router}.service", port_label))
    return int(port)


# Converting Traefik middleware labels to `route` attributes.


_MIDDLEWARE_LABEL_RE = re.compile(r"traefik\.http\.middlewares\.([^.]+)\.(.+)")
_SECURITY_HEADER_OPTIONS = {
    "framedeny": ("x-frame-options", "DENY"),
    "customframeoptionsvalue": ("x-frame-options", ""),
    "contenttypenosniff": ("x-content-type-options", "nosniff"),
    "referrerpolicy": ("referrer-policy", ""),
    "permissionspolicy": ("permissions-policy", ""),
    "contentsecuritypolicy": ("content-security-policy", ""),
}
"""Maps Traefik's security options to (header, value). An empty value means to use the option's
value.
"""
_IGNORED_MIDDLEWARES = ("retry", "circuitbreaker", "inflightreq", "passtlsclientcert", "grpcweb")
"""Middlewares that need no manifest equivalent and no comment."""
OPEN_MIDDLEWARES = frozenset(
    (
        *_IGNORED_MIDDLEWARES,
        *("addprefix", "buffering", "compress", "contenttype", "errors", "headers", "ratelimit"),
        *("redirectregex", "redirectscheme", "replacepath", "replacepathregex", "stripprefix"),
        "stripprefixregex",
    )
)
"""The middlewares that admit every client. Any other, such as a plugin, may restrict access."""
_ACCESS_OPTION_RE = re.compile(r"ip(allow|white)list\.sourcerange$|basicauth\.users")
"""The options that become `allow` or `auth`."""
_CONVERTED_MIDDLEWARE_OPTIONS = {
    "ratelimit": ("average", "burst", "period"),
    "redirectscheme": ("scheme",),
    "compress": ("",),
}
"""The options that are converted, for middlewares that have more."""


def apply_traefik_middlewares(
    service: ImportedService, route: ManifestOutputBlock, labels: Mapping[str, str]
) -> None:
    """Convert a service's Traefik middleware labels to the attributes of a `route` block.

    The middlewares of all its routers are applied, so that no access restriction is lost.
    Unsupported middlewares get a comment.
    """
    middlewares = _list_middlewares(labels)
    for key in labels:
        if re.search(r"loadbalancer\.sticky(\.cookie)?(=true)?$|\.sticky\.cookie\.name$", key):
            route.attributes["sticky"] = True
            service.used_labels.update([] if key.endswith(".name") else [key])
        elif re.search(r"\.routers\.[^.]+\.middlewares$", key):
            service.used_labels.add(key)
        elif re.fullmatch(r"traefik\.http\.routers\.[^.]+\.tls\.certresolver", key):
            route.attributes["tls"] = True
            service.used_labels.add(key)
    for name in _referenced_middlewares(labels, middlewares):
        if name in middlewares:
            _apply_middleware(service, route, name, middlewares[name])


def _list_middlewares(labels: Mapping[str, str]) -> dict[str, dict[str, str]]:
    middlewares: dict[str, dict[str, str]] = {}
    for key, value in labels.items():
        if match := _MIDDLEWARE_LABEL_RE.fullmatch(key):
            middlewares.setdefault(match[1], {})[match[2]] = value
    return middlewares


def list_lost_middlewares(
    labels: Mapping[str, str], other_labels: Mapping[str, str], defaults: Sequence[str]
) -> list[tuple[str, set[str]]]:
    """Return the middlewares of a service's routers, each with its kinds that were not converted.

    `other_labels` are those of the other services, which may define middlewares too. `defaults`
    are the middlewares of Traefik's entry points. One without a definition has the kind "".
    """
    own = _list_middlewares(labels)
    middlewares = _list_middlewares(other_labels) | own
    converted = _referenced_middlewares(labels, own)
    routers = {**labels, ".routers.all.middlewares": ",".join(defaults)}
    lost = []
    for name in _referenced_middlewares(routers, middlewares):
        options = middlewares.get(name, {"": ""})
        kinds = {key.partition(".")[0] for key in options} - {"chain"}
        if name in own and name in converted:
            kinds -= {key.partition(".")[0] for key in options if _ACCESS_OPTION_RE.match(key)}
        lost.append((name, kinds))
    return lost


def _referenced_middlewares(
    labels: Mapping[str, str], middlewares: Mapping[str, Mapping[str, str]]
) -> list[str]:
    """Return the names of the middlewares that routers use, in order and with chains expanded."""
    pending = [
        item
        for key, value in labels.items()
        if re.search(r"\.routers\.[^.]+\.middlewares$", key)
        for item in _split_commas(value)
    ]
    seen: dict[str, None] = {}
    while pending:
        name = pending.pop(0).lower().removesuffix("@docker")
        if name not in seen:
            seen[name] = None
            pending = [
                *_split_commas(middlewares.get(name, {}).get("chain.middlewares", "")),
                *pending,
            ]
    return list(seen)


def _apply_middleware(
    service: ImportedService, route: ManifestOutputBlock, name: str, options: Mapping[str, str]
) -> None:
    fields: dict[str, dict[str, str]] = {"headers": {}, "request_headers": {}}
    for key, value in options.items():
        kind, _, rest = key.partition(".")
        if kind in ("ipallowlist", "ipwhitelist") and rest == "sourcerange":
            route.attributes["allow"] = tuple(_split_commas(value))
        elif kind == "basicauth" and rest.startswith("users"):
            secret = f"{service.block.label}.users"
            service.project.secrets.declare_secret(
                secret, "allowed users, one USER:PASSWORD per line"
            )
            route.attributes["auth"] = secret
        elif kind == "buffering" and rest == "maxrequestbodybytes" and value.isdecimal():
            route.attributes["max_body"] = int(value)
        elif kind == "ratelimit":
            route.attributes["rate"] = _convert_rate_limit(options)
        elif kind == "stripprefix" and route.attributes.get("path") in _split_commas(value):
            route.attributes["strip_prefix"] = True
        elif kind == "redirectscheme":
            route.attributes["tls"] = True
        elif kind == "compress":
            route.attributes["compress"] = True
        elif kind == "headers":
            if not _convert_header_option(rest, value, fields):
                continue
        elif kind != "chain":
            if kind in OPEN_MIDDLEWARES - {*_IGNORED_MIDDLEWARES, "stripprefix", "buffering"}:
                service.block.add_todo(
                    f"Traefik middleware {name} ({kind}) is not supported. See "
                    "docs/reference/ingress.md for the route options."
                )
            continue
        if kind not in _CONVERTED_MIDDLEWARE_OPTIONS or rest in _CONVERTED_MIDDLEWARE_OPTIONS[kind]:
            service.used_labels.add(f"traefik.http.middlewares.{name}.{key}")
    route.blocks += [
        ManifestOutputBlock(kind, attributes=dict(headers))
        for kind, headers in fields.items()
        if headers
    ]


def _convert_header_option(key: str, value: str, fields: dict[str, dict[str, str]]) -> bool:
    """Convert one option of Traefik's `headers` middleware, and return whether it is known."""
    for kind, prefix in (
        ("headers", "customresponseheaders."),
        ("request_headers", "customrequestheaders."),
    ):
        if key.startswith(prefix):
            fields[kind][key.removeprefix(prefix)] = value
            return True
    if key == "stsseconds" and value != "0":
        fields["headers"]["strict-transport-security"] = f"max-age={value}"
    elif key in _SECURITY_HEADER_OPTIONS and value != "false":
        name, fixed = _SECURITY_HEADER_OPTIONS[key]
        fields["headers"][name] = fixed or value
    return key == "stsseconds" or key in _SECURITY_HEADER_OPTIONS


def _convert_rate_limit(options: Mapping[str, str]) -> str:
    """Convert Traefik's `average`, `period` and `burst` to one rate. A larger burst lengthens the
    period.
    """
    average = options.get("ratelimit.average", "")
    burst = options.get("ratelimit.burst", "")
    period_s = (parse_duration_ms(options.get("ratelimit.period", "1s")) or 1_000) / 1_000
    if not average.isdecimal() or not int(average):
        return average
    requests = max(int(burst) if burst.isdecimal() else 1, int(average))
    return f"{requests}/{max(1, round(requests / int(average) * period_s))}s"


def _split_commas(value: str) -> list[str]:
    return [item.strip() for item in value.split(",") if item.strip()]
