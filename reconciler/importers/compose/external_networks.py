"""Find the hosts that a Compose stack reached in other stacks, through an external network."""

from __future__ import annotations

import re

from reconciler.importers.compose.ports import read_mounted_files
from reconciler.importers.manifest_writer import ImportedService
from reconciler.importers.yaml_loader import YamlMapping, as_mapping, scalar_text

_CONTAINER_NAME_RE = re.compile(r"(?!localhost$)[a-z][a-z0-9_-]+")
"""A name with a dot is probably public."""
_UPSTREAM_GROUP_RE = re.compile(r"\bupstream\s+([\w-]+)")


def list_external_networks(service: ImportedService) -> list[str]:
    """Return the networks of a service that the Compose file does not create."""
    declared = service.project.top.get("networks", YamlMapping()).entries
    return [
        name
        for name in as_mapping(service.get_yaml_node("networks")).entries or ("default",)
        if (external := as_mapping(declared.get(name)).entries.get("external")) is not None
        and scalar_text(external).lower() != "false"
    ]


def add_external_host_todos(services: list[ImportedService]) -> None:
    """Add a TODO for the hosts that a service calls, but that only another stack defines."""
    for service in services:
        links = [link.rpartition(":")[2] for link in service.get_setting_strings("external_links")]
        networks = list_external_networks(service)
        if hosts := dict.fromkeys([*links, *(_find_undefined_hosts(service) if networks else ())]):
            origin = f"the external network {', '.join(networks)}" if networks else "external_links"
            service.block.add_todo(
                f"this file does not define {', '.join(hosts)}, which Docker found through "
                f"{origin}. Add such a service here, or write an address that the cluster can "
                "reach. A project reaches no service of another project."
            )


def _find_undefined_hosts(service: ImportedService) -> list[str]:
    files = [re.sub(r"(?m)^\s*(#|;|//).*", "", text) for text in read_mounted_files(service)]
    commands = [" ".join(service.get_setting_strings(key)) for key in ("entrypoint", "command")]
    mentions = [(value or "", key) for key, value in service.variables.items()]
    # In other text, only a URL is evidence of a host.
    mentions += [(url, "") for text in (*commands, *files) for url in re.findall(r"\w://\S+", text)]
    defined = {
        *(name for text in files for name in _UPSTREAM_GROUP_RE.findall(text)),
        *(re.split("[:=]", entry)[0] for entry in service.get_setting_strings("extra_hosts")),
        *as_mapping(service.get_yaml_node("extra_hosts")).entries,
    }
    return [
        host
        for text, variable in mentions
        for host in service.hostname_map.find_unknown_hosts(text, variable)
        if _CONTAINER_NAME_RE.fullmatch(host) and host not in defined
    ]
