"""Find what a Compose stack assumes about Docker without stating it, and say what differs here."""

from __future__ import annotations

import posixpath
import re

from reconciler.importers.compose.mounts import read_mounts
from reconciler.importers.compose.ports import read_mounted_files
from reconciler.importers.manifest_writer import ImportedService, ManifestOutputBlock
from reconciler.language.known_images import image_base_name
from reconciler.net.addresses import NAME_SERVER_ADDRESS

START_DEADLINE = "5m"
_DOCKER_ADDRESS_RE = re.compile(r"(?<![\d.])172\.(1[6-9]|2\d|3[01])\.\d+\.\d+")
_DOCKER_RESOLVER_RE = re.compile(r"(?m)^[^#\n]*(?<![\d.])127\.0\.0\.11(?!\d)")
_INTERACTIVE_IMAGES = frozenset(
    {"alpine", "busybox", "debian", "ubuntu", "fedora", "node", "python", "ruby", "golang", "php"}
)
"""Images whose default command is a shell or an interpreter that waits for input."""
_SSH_PORT = 22
_CLIENT_ADDRESS_USES = {
    25: "SPF checks, block lists and rules for relaying need the sender's address",
    3478: "STUN and TURN need the client's address",
    5060: "SIP needs the client's address",
}
_EDITED_FILE_RE = re.compile(r"(?i).*\.(db|sqlite3?|log|dat)|(acme|data|db|settings|state)\.json")
"""Files that programs usually write to."""


def add_docker_assumption_todos(services: list[ImportedService]) -> None:
    """Add a TODO for each thing that worked only because of how Docker runs containers."""
    for service in services:
        _add_docker_address_todos(service)
        _add_terminal_todo(service)
        _add_client_address_todos(service)
        _add_written_file_todos(service)
        _add_nested_directory_todos(service, services)


def allow_slow_start(service: ImportedService) -> None:
    """Give an application without a health check more time to open its port.

    Compose waits for as long as it takes, and a first start often runs migrations.
    """
    block = service.block
    is_quick = service.known.port and not service.known.memory.endswith("G")
    has_health = any(inner.kind == "health" for inner in block.blocks)
    if "port" in block.attributes and not (is_quick or has_health):
        block.blocks.append(
            ManifestOutputBlock("health", attributes={"tcp": True, "deadline": START_DEADLINE})
        )


def _read_settings(service: ImportedService) -> dict[str, str]:
    """Return a service's variables, command and mounted files, by their names in a TODO."""
    places = {key: f"{key}={value or ''}" for key, value in service.variables.items()}
    places["the command"] = " ".join(
        [*service.get_setting_strings("entrypoint"), *service.get_setting_strings("command")]
    )
    places["a mounted file"] = _join_without_comments(read_mounted_files(service))
    return places


def _join_without_comments(files: list[str]) -> str:
    return re.sub(r"(?m)^\s*(#|;|//).*", "", "\n".join(files))


def _list_listen_blocks(service: ImportedService) -> list[ManifestOutputBlock]:
    return [block for block in service.block.blocks if block.kind == "listen"]


def _add_docker_address_todos(service: ImportedService) -> None:
    places = _read_settings(service)
    # A list of all private ranges also covers the cluster's.
    if names := [
        name
        for name, text in places.items()
        if _DOCKER_ADDRESS_RE.search(text) and "10.0.0.0/8" not in text
    ]:
        service.block.add_todo(
            f"an address of Docker's networks (172.16.0.0/12) is named in {', '.join(names)}. "
            "Here containers and the ingress have other addresses, by default in 10.0.0.0/8. Write "
            "that range, or a service's name."
        )
    if names := [name for name, text in places.items() if _DOCKER_RESOLVER_RE.search(text)]:
        service.block.add_todo(
            f"Docker's DNS server, 127.0.0.11, is named in {', '.join(names)}. Write "
            f"{NAME_SERVER_ADDRESS} instead; the names of services stay the same."
        )


def _add_terminal_todo(service: ImportedService) -> None:
    has_terminal = service.is_setting_enabled("tty") or service.is_setting_enabled("stdin_open")
    argv = [*service.get_setting_strings("entrypoint"), *service.get_setting_strings("command")]
    waits_for_input = (
        bool(re.fullmatch(r"(\S*/)?(ba|a|da|z)?sh", " ".join(argv)))
        if argv
        else image_base_name(service.get_setting_text("image")) in _INTERACTIVE_IMAGES
    )
    if has_terminal and waits_for_input and not service.is_task:
        service.block.add_todo(
            "this kept running only because it had a terminal. Here it would exit; remove it, "
            'or set command = ["sleep", "infinity"] and use `mill exec`.'
        )


def _add_client_address_todos(service: ImportedService) -> None:
    """Say which raw ports need the client's address. A server that publishes nothing else is
    more likely a relay, so it gets only a comment.
    """
    listeners = _list_listen_blocks(service)
    for block in listeners:
        port = block.attributes.get("to") or service.block.attributes.get("port")
        if port == _SSH_PORT and block.label == "tcp":
            block.add_todo(
                "here an SSH server sees the node's address for every client. Since version 9.8, "
                "OpenSSH then refuses all clients after one client's failed logins. Add "
                "`PerSourcePenalties no` to its sshd_config, which also ends that throttling."
            )
        elif isinstance(port, int) and port in _CLIENT_ADDRESS_USES:
            advice = (
                " If the server supports the PROXY protocol, enable it there and set "
                'proxy_protocol = "v1".'
                if block.label == "tcp"
                else ""
            )
            (block.add_todo if len(listeners) > 1 else block.add_comment)(
                f"{_CLIENT_ADDRESS_USES[port]}, but here the service sees the node's.{advice}"
            )


def _add_written_file_todos(service: ImportedService) -> None:
    """Add a TODO for a file that was mounted writable, and is empty or named like program state."""
    files = {block.label: block for block in service.block.blocks if block.kind == "file"}
    for mount in read_mounts(service):
        block = files.get(posixpath.normpath(mount.target))
        if block is None or mount.read_only or mount.kind != "bind" or mount.content:
            continue
        text = service.project.beside.read_text(posixpath.normpath(mount.source))
        is_empty = text is not None and text.strip() in ("", "{}", "[]")
        if is_empty or _EDITED_FILE_RE.fullmatch(posixpath.basename(mount.target)):
            block.add_todo(
                "this file was writable, but a `file` is read-only. If the program writes to it, "
                "keep it in a `volume` instead."
            )


def _add_nested_directory_todos(service: ImportedService, services: list[ImportedService]) -> None:
    """Add a TODO for a host directory that was also visible inside another mounted one."""
    volumes = service.project.volumes
    for mount in read_mounts(service):
        source = posixpath.normpath(mount.source)
        for other in services:
            for outer in read_mounts(other):
                parent = posixpath.normpath(outer.source)
                same_path = posixpath.normpath(f"{outer.target}/{source.removeprefix(parent)}")
                if (
                    source.startswith(f"{parent}/")
                    and {f"bind:{source}", f"bind:{parent}"} <= volumes.keys()
                    and not (other is service and same_path == posixpath.normpath(mount.target))
                ):
                    service.block.add_todo(
                        f"{mount.source} was also visible in {other.block.label}, inside "
                        f"{outer.source}. Here they are separate volumes. If its files are needed "
                        f"there, mount {volumes[f'bind:{source}']} at {same_path} too, with "
                        "shared = true."
                    )
