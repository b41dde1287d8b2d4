"""Find the addresses that an import invalidates: renamed services, and `localhost` in URLs."""

from __future__ import annotations

import re

from reconciler.importers.compose.dockerfiles import dockerfile_base_images
from reconciler.importers.compose.external_networks import list_external_networks
from reconciler.importers.compose.jobs import declared_dependencies
from reconciler.importers.compose.ports import find_upstream_services, read_mounted_files
from reconciler.importers.known_ports import DATASTORE_PORTS
from reconciler.importers.manifest_writer import (
    TODO_PREFIX,
    ImportedService,
    ManifestOutputBlock,
    variable_placeholder,
)
from reconciler.importers.yaml_loader import as_mapping

_LOCAL_URL_RE = re.compile(
    r"(?P<scheme>\b(?:http|ws)s?://|^|(?<=[,\s]))(?:localhost|127\.0\.0\.1)"
    r"(?::(?P<port>\d{1,5}))?(?![\w.:-])"
)
_LOCAL_HOST_RE = re.compile(
    r"(?<!@)\blocalhost\b|@localhost[:/]|://\S*@localhost\b|://127\.0\.0\.1\b"
    r"|\bhost\.docker\.internal\b"
)
"""A mail address or a node's name, such as `rabbit@localhost`, is not an address to connect to."""
_PROXY_RE = re.compile(r"(?i)nginx|openresty|httpd|apache|caddy|envoy|proxy|gateway|front|\bui\b")
_SCHEME_VARIABLES = {"http://": "public_scheme", "ws://": "websocket_scheme"}
_SAMPLE_HOST_RE = re.compile(
    r"(?i)\bexample\.(com|org|net)\b|\.(local|test|example|tld)\b|\b(your|my)[\w.-]*(domain|host)"
    r"|placeholder|change.?me|://0\.0\.0\.0\b"
)
_PUBLIC_HOST_VARIABLE_RE = re.compile(
    r"(?i)(?!.*(mail|smtp|ldap)).*(url|domain|host|origin)(name|s)?$"
)
_INTERNAL_VARIABLE_RE = re.compile(r"(?i)internal|health|listen|bind|no_proxy|^ASPNETCORE_URLS$")
"""Variables whose address is used inside the container, and so stays local."""
_OWN_URL_VARIABLE_RE = re.compile(r"(?i)([a-z]+_+)?(base|root|site|app|public|external)_?ur[il]")
_ADD_PORT_VARIABLE_RE = re.compile(r"(?i)(^|_)(add|append|include|use|with|show)_?port(_|$)")
_PUBLIC_PORT_VARIABLE_RE = re.compile(r"(?i)(public|external|site|url|proxy)_*(https?_)?port$")
_HOST_AND_PORT_RE = re.compile(r"(?:^|https?://|wss?://)(?P<host>[\w.-]+):(?P<port>\d+)(?![\w@])")


def add_renamed_host_todos(services: list[ImportedService]) -> None:
    """Add a TODO if a service lost a host name and no setting of its clients could be rewritten.

    Unless it became an alias, the name is then likely to be a default in the client's image.
    """
    upstreams = {
        service.name: {label for label, _ in find_upstream_services(service)}
        for service in services
    }
    for server in services:
        label = server.block.label
        others = [service for service in services if service is not server]
        clients = [other for other in others if server.name in declared_dependencies(other)]
        if server.is_task:
            continue
        names = _lost_hostnames(server)
        for client in clients:
            links = [
                alias
                for alias, target in client.links.items()
                if target == label != alias and not server.project.is_alias(alias)
            ]
            is_own_worker = not server.ports and client.base == server.base
            if (names or links) and label not in upstreams[client.name] and not is_own_worker:
                client.block.add_todo(
                    f"{' or '.join([*names, *links])} is now {label}, but no setting here names "
                    f"that host. If the image defaults to the old name, set its host to {label}."
                )
        is_reached = clients or any(label in upstreams[other.name] for other in others)
        is_public = any(block.kind == "route" for block in server.block.blocks)
        # An alias exists only because something uses it, maybe without `depends_on`.
        lost = [
            name
            for name in names
            if not _is_mentioned(name, others)
            and (name != server.name or (server.ports and not is_reached and not is_public))
        ]
        if lost and others:
            server.block.add_todo(
                f"{' or '.join(lost)} is now {label}, but no other service's settings name that "
                f"host. If an image defaults to the old name, set its host to {label}."
            )


def add_certificate_todos(service: ImportedService) -> None:
    """Add a TODO for each renamed host that a service connects to with HTTPS."""
    urls = re.findall(r"https://\S+", " ".join(filter(None, service.variables.values())))
    for old, new in service.hostname_map.find_renamed_hosts(" ".join(urls)):
        service.block.add_todo(f"the TLS certificate of {old} must also be valid for {new}.")


def _is_mentioned(host: str, services: list[ImportedService]) -> bool:
    pattern = re.compile(rf"(?<![\w.-]){re.escape(host)}(?![\w.-])")
    return any(
        pattern.search(value or "")
        and any(service.hostname_map.find_service_references(value or "", key))
        for service in services
        for key, value in service.variables.items()
    )


def _lost_hostnames(service: ImportedService) -> list[str]:
    aliases = [
        alias
        for network in as_mapping(service.get_yaml_node("networks")).entries
        for alias in service.get_setting_strings("networks", network, "aliases")
    ]
    return [
        name
        for name in dict.fromkeys([service.name, *aliases])
        if name.lower() != service.block.label and not service.project.is_alias(name)
    ]


def add_skipped_dependency_todos(services: list[ImportedService]) -> None:
    """Add a TODO to each service that requires one that was not imported."""
    imported = {service.name for service in services}
    for service in services:
        for name in declared_dependencies(service):
            is_optional = service.get_setting_text("depends_on", name, "required") == "false"
            if name not in imported and not is_optional:
                service.block.add_todo(
                    f"this depended on {name}, which was not imported. Check that it works without."
                )


def add_start_order_todos(
    services: list[ImportedService], dependencies: dict[str, set[str]]
) -> None:
    """Add a TODO if a private service waits for a public one only because it names its host.

    The public image may be a proxy with the private name built in, and then neither would start.
    """
    public = [
        service for service in services if any(b.kind == "route" for b in service.block.blocks)
    ]
    for service in services:
        label = service.block.label
        for server in public:
            if (
                server.block.label in dependencies[label]
                and server.name not in declared_dependencies(service)
                and server.base != service.base
                and _may_be_proxy(server, services)
                and not service.is_task
                and not any(service is other for other in public)
            ):
                service.block.add_todo(
                    f"in Compose this did not wait for {server.block.label}. If that service must "
                    f"resolve {label} to start, as nginx does, reverse this `depends_on`."
                )


def _may_be_proxy(server: ImportedService, services: list[ImportedService]) -> bool:
    """Return True if a service is named like a proxy, or nothing shows that it is none."""
    bases = dockerfile_base_images(server)
    upstreams = {label for label, _ in find_upstream_services(server)}
    uses_datastore = any(
        other.known.port in DATASTORE_PORTS
        and (other.block.label in upstreams or other.name in declared_dependencies(server))
        for other in services
    )
    is_application = bases or server.known.port or uses_datastore
    return not is_application or bool(
        _PROXY_RE.search(" ".join((server.name, server.base, *bases)))
    )


def convert_local_urls(services: list[ImportedService]) -> None:
    """Replace `localhost` and a published port with the host of the route that took its place.

    The route and the URLs share a variable. Any other value that names the local host gets a TODO.
    """
    routed = {port: service for service in services for port in service.routed_host_ports}
    all_samples = dict.fromkeys(key for service in services for key in _find_sample_hosts(service))
    for service in services:
        build_args = [
            inner
            for block in service.block.blocks
            for inner in block.blocks
            if inner.kind == "args"
        ]
        for block in [*(item for item in service.block.blocks if item.kind == "env"), *build_args]:
            _convert_block_urls(block, routed)
        samples = _find_sample_hosts(service)
        if samples and routed:
            service.block.add_todo(
                f"a sample host is named in {', '.join(all_samples)}. If it is the public address, "
                "write the route's host, without a port, and https once the route has tls = true.",
                cause="sample host",
            )
        empty = [
            key
            for key, value in service.variables.items()
            if value == "" and key.upper().endswith("_URL") and _PUBLIC_HOST_VARIABLE_RE.match(key)
        ]
        if empty and service.routed_host_ports:
            service.block.add_todo(
                f"these URLs are empty: {', '.join(empty)}. Set those that the program requires, "
                "such as its public address."
            )
        public = [
            key
            for key, value in service.variables.items()
            if _OWN_URL_VARIABLE_RE.fullmatch(key)
            and key not in samples
            and re.match(r"https?://[\w-]+\.[\w.-]*[a-z]", value or "")
        ]
        if public and service.routed_host_ports:
            service.block.add_todo(
                f"{', '.join(public)} names a public host. Give the route that host. If a proxy "
                "sent some of its paths to other services, give each a route with that `path`."
            )
        _add_local_address_todos(service, set(routed))
        if keys := [key for key in service.env if _names_public_port(service, key, routed)]:
            service.block.add_todo(
                f"{', '.join(keys)} may put a port into public URLs, but a route is served on "
                "ports 80 and 443. Change the value so that these URLs have no other port."
            )


def _find_sample_hosts(service: ImportedService) -> list[str]:
    return [
        key
        for key, value in service.variables.items()
        if _PUBLIC_HOST_VARIABLE_RE.match(key)
        and _SAMPLE_HOST_RE.search(value or "")
        and not _INTERNAL_VARIABLE_RE.search(key)
    ]


def _names_public_port(
    service: ImportedService, key: str, routed: dict[int, ImportedService]
) -> bool:
    """Return True if a variable seems to give browsers a port that a route has replaced."""
    value = str(service.env[key])
    stale = {str(port) for port in routed} - {"80", "443"}
    if not routed or _INTERNAL_VARIABLE_RE.search(key):
        return False
    if _ADD_PORT_VARIABLE_RE.search(key):
        return value.lower() in ("true", "yes", "on", "1")
    if key.lower().endswith("port"):
        inner = {str(port) for server in routed.values() for port in server.ports} - {"80", "443"}
        if _PUBLIC_PORT_VARIABLE_RE.search(key):
            return value in stale | inner
        return bool(service.routed_host_ports) and value in stale - inner
    labels = {"localhost", "127.0.0.1", *service.hostname_map.by_name.values()}
    return bool(_PUBLIC_HOST_VARIABLE_RE.match(key)) and any(
        match["port"] in stale and match["host"] not in labels
        for match in _HOST_AND_PORT_RE.finditer(value)
    )


def _add_local_address_todos(service: ImportedService, routed_ports: set[int]) -> None:
    """Add TODOs for the local addresses outside of variables, which are not safe to rewrite."""
    for place, texts in (
        ("the command", service.get_setting_strings("command")),
        ("a mounted file", read_mounted_files(service)),
    ):
        ports = {
            int(match["port"])
            for text in texts
            for match in _LOCAL_URL_RE.finditer(text)
            if match["port"] and match["scheme"]
        }
        if stale := sorted(ports & routed_ports):
            service.block.add_todo(
                f"{place} has URLs with localhost and port {', '.join(map(str, stale))}. If "
                "browsers use them, write the route's host."
            )
    for route in service.block.blocks:
        if route.kind == "route" and route.label.rpartition(".")[2] == "localhost":
            route.add_todo(f"{route.label} works only on one machine. Write the public host name.")


def _convert_block_urls(block: ManifestOutputBlock, routed: dict[int, ImportedService]) -> None:
    def replace_host(match: re.Match[str]) -> str:
        default_port = {"http://": 80, "ws://": 80, "https://": 443}.get(match["scheme"], 0)
        server = routed.get(int(match["port"] or default_port))
        if server is None:
            return match[0]
        host = _share_route_host(server)
        return _share_scheme(server, match["scheme"]) + host

    remaining = []
    for key, value in block.attributes.items():
        if not isinstance(value, str):
            continue
        if not _INTERNAL_VARIABLE_RE.search(key):
            block.attributes[key] = converted = _LOCAL_URL_RE.sub(replace_host, value)
            remaining += [key] if _LOCAL_HOST_RE.search(converted) else []
        elif ".localhost" in value:  # a name for browsers, never an internal address
            remaining.append(key)
    if remaining:
        block.add_todo(
            f"localhost or the Docker host is named in {', '.join(remaining)}. Write the public "
            "host if browsers use the value, or a service's name if it means another container."
        )


def _share_route_host(service: ImportedService) -> str:
    """Move the host of a service's route to a variable, and return the variable's placeholder."""
    name = f"{service.block.label.replace('-', '_')}_host"
    route = next(block for block in service.block.blocks if block.kind == "route")
    service.project.host_variables.setdefault(name, route.label)
    route.label = variable_placeholder(name)
    service.block.notes = [
        note.replace("Replace it with", f"Set the variable {name} to")
        if " is a placeholder." in note
        else note
        for note in service.block.notes
    ]
    return route.label


def _share_scheme(service: ImportedService, scheme: str) -> str:
    """Move a plain scheme to a variable, which the TODO of the route's host then explains.

    It cannot be https at once, because a new cluster has no certificates.
    """
    name = _SCHEME_VARIABLES.get(scheme)
    if name is None:
        return scheme
    plain = service.project.host_variables.setdefault(name, scheme.removesuffix("://"))
    advice = f' For HTTPS, add tls = true to the route, and set {name} to "{plain}s".'
    service.block.notes = [
        re.sub(r"(published on port \d+\.)", rf"\1{advice}", note)
        if " is a placeholder." in note and advice not in note
        else note
        for note in service.block.notes
    ]
    return f"{variable_placeholder(name)}://"


def missing_route_comments(services: list[ImportedService]) -> list[str]:
    """Return a comment if nothing in the stack can be reached from outside the cluster.

    That was so in Compose too, unless a proxy on an external network called a service. Only then
    is it a TODO.
    """
    blocks = [service.block for service in services if not service.is_task]
    if not blocks or any(service.is_private for service in services):
        return []
    if any(
        any(inner.kind in ("route", "listen") for inner in block.blocks)
        or any('route "' in note for note in block.notes)
        for block in blocks
    ):
        return []
    may_have_proxy = any(
        list_external_networks(service) and service.known.port not in DATASTORE_PORTS
        for service in services
    )
    return [
        f"{TODO_PREFIX * may_have_proxy}no service has a route, so none can be reached from "
        "outside the cluster. To publish one, set its `port` and add:\n"
        f'  route "app.{services[0].project.wishes.domain}" {{ }}'
    ]
