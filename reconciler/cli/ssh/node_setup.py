"""`mill init --ssh` and `mill join --ssh`. Each step does nothing if an earlier run has done it."""

from __future__ import annotations

import asyncio
import contextlib
import getpass
import re
import shlex
import time
from dataclasses import replace
from ipaddress import ip_address, ip_network
from pathlib import Path
from typing import NamedTuple

import click
import msgspec

from reconciler.api.address import API_PORT, parse_host
from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.calls.tokens import CreateToken, RevokeToken
from reconciler.api.client import Client
from reconciler.api.client.connection import UntrustedServerError
from reconciler.api.token_formats import LoginCode
from reconciler.api.types.rows import CertificatesResponse, ClusterStatusResponse
from reconciler.api.types.tokens import CallerTokenResponse, CreateTokenRequest, CreateTokenResponse
from reconciler.cli import contexts
from reconciler.cli.api_requests import send_call
from reconciler.cli.commands.contexts_and_logout import warn_of_overrides
from reconciler.cli.commands.login import choose_context_name
from reconciler.cli.confirmation import can_ask
from reconciler.cli.output import print_error, print_json, print_notice, sanitize_line, warn
from reconciler.cli.settings import CliSettings
from reconciler.cli.ssh import known_nodes
from reconciler.cli.ssh.connection import REPEAT_HINT, parse_destination
from reconciler.cli.ssh.packages import PackageProvider, parse_version
from reconciler.cli.ssh.server import Server, explain_interruption, open_server
from reconciler.errors import Conflict, MillError, Unavailable
from reconciler.version import VERSION

MIN_BUILD_MEMORY_KIB = 1_700_000
"""What the kernel leaves of a server with 2 GB, which builds need if they run commands."""
API_TIMEOUT_S = 10.0
"""A new node takes a few seconds to get a certificate for its public address."""
FIRST_VERSION_WITH_PUBLIC_IP = (0, 23, 0)
TERMS_URL = "https://letsencrypt.org/repository/"
PRIVATE_NETWORKS = ("10.0.0.0/8", "100.64.0.0/10", "172.16.0.0/12", "192.168.0.0/16")
UNFINISHED_INIT_PATH = contexts.MACHINE_DATA_DIR / "unfinished-init"
"""Marks a cluster that a client has created, until that client has saved its login."""
_EXIT_NOT_CONFIRMED = 6


class NodeOptions(NamedTuple):
    """The options that `mill init --ssh` and `mill join --ssh` share."""

    destination: str
    packages: tuple[Path, ...]
    name: str
    advertise: str
    public_ip: str
    yes: bool


class ServerAddresses(NamedTuple):
    """The server's address as this computer knows it, and the same if it is in front of NAT."""

    outside: str
    nat: str


class _StartedNode(msgspec.Struct):
    """The result of `mill init` or `mill join`."""

    cluster: str
    node: str
    address: str

    @property
    def context_option(self) -> str:
        return f"--context={self.cluster}"


def create_cluster(
    settings: CliSettings, options: NodeOptions, prefix: str, clear: bool, email: str, agree: bool
) -> int:
    """Create a cluster on a server, log this computer in, and return the exit code."""
    packages = PackageProvider(settings, options.packages, VERSION, "this client")
    with explain_interruption(settings), open_server(settings, options.destination) as server:
        if not (server.facts.has_unfinished_init or _list_contexts(server.facts.ca)):
            _check_is_no_node(server)
        addresses = _find_addresses(server, options)
        if server.facts.node is None:
            _install(server, packages)
            server.connection.run_checked(
                "begin the setup",
                f"mkdir -p -m 700 {UNFINISHED_INIT_PATH.parent} && touch {UNFINISHED_INIT_PATH}",
            )
        arguments = _format_options(
            name=options.name,
            advertise=options.advertise,
            public_ip=addresses.nat,
            cidr=prefix or ("" if server.facts.node else "auto"),
        )
        arguments += ["--no-encryption"] if clear else []
        node = _start_node(settings, server, options, ["init", *arguments])
        context_name, is_reachable = _log_in(settings, server, node, addresses.nat)
        server.connection.run_checked("finish the setup", f"rm -f {UNFINISHED_INIT_PATH}")
        code = 0
        has_https = False
        try:
            has_https = _turn_https_on(settings, server, node, addresses.outside, email, agree)
        except MillError as error:
            code = print_error(error, settings)
        _run_doctor(settings, server, node)
    api_address = contexts.get_context(context_name).addresses[0]
    if not is_reachable:
        _warn_of_unreachable_api(settings, server.destination, parse_host(api_address))
    warn_of_overrides(settings)
    dns_address = addresses.outside or parse_host(node.address)
    print_notice(
        settings,
        f"  node {node.node} of {node.cluster} is running",
        "  next: create this DNS record, with your domain in place of example.com"
        + (", and the public address if there is one:" if _is_private(dns_address) else ":"),
        f"      *.example.com  A  {dns_address}",
        "  then, in your project's directory: mill new --domain example.com && mill deploy",
    )
    if settings.json:
        result = {"address": api_address, "context": context_name, "reachable": is_reachable}
        print_json({"cluster": node.cluster, "node": node.node, **result, "https": has_https})
    return code


def add_node(settings: CliSettings, options: NodeOptions) -> None:
    """Add a server to the selected cluster, and wait until it is ready."""
    parse_destination(options.destination)
    status = known_nodes.wait_for_status(settings)
    known_nodes.require_admin(settings, "add a node")
    (leader,) = (row for row in status.nodes if row.name == (status.leader or status.node))
    packages = PackageProvider(settings, options.packages, leader.version, "the cluster")
    ca = known_nodes.download_ca(settings)
    with explain_interruption(settings), open_server(settings, options.destination) as server:
        if server.facts.ca != ca:
            _check_is_no_node(server)
        addresses = _find_addresses(server, options)
        advertise = options.advertise
        if server.facts.node is None:
            _install(server, packages)
            advertise = advertise or _find_source_address(server, parse_host(leader.address))
        is_supported = parse_version(leader.version) >= FIRST_VERSION_WITH_PUBLIC_IP
        public_ip = addresses.nat if is_supported else ""
        arguments = _format_options(name=options.name, advertise=advertise, public_ip=public_ip)
        token = send_call(settings, CreateToken(CreateTokenRequest(join=True))).value
        try:
            node = _start_node(
                settings, server, options, ["join", leader.address, *arguments], token.token
            )
        finally:
            with contextlib.suppress(MillError):  # the token also expires by itself
                send_call(settings, RevokeToken(token.id))
        _wait_until_ready(settings, server, node)
        contexts.add_node_address(ca, _format_url(public_ip) if public_ip else node.address)
        _allow_public_ip(settings, server, node, addresses.outside)
        _run_doctor(settings, server, node)
    print_notice(settings, f"  node {node.node} of {node.cluster} is ready")
    if settings.json:
        print_json(node)


def _check_is_no_node(server: Server) -> None:
    if node := server.facts.node:
        raise Conflict(
            f"{server.destination} is already node {node.name} of another cluster, {node.cluster}",
            hint="to log in to that cluster, run this on the server: mill token create --name NAME "
            "--role admin; to reuse the server, run this there: mill leave",
        )


def _list_contexts(ca: str) -> dict[str, contexts.ClusterContext]:
    """Return this computer's logins to the cluster with this CA."""
    saved = contexts.load_contexts().clusters
    return {name: login for name, login in saved.items() if ca and login.ca.strip() == ca}


def _find_addresses(server: Server, options: NodeOptions) -> ServerAddresses:
    own = server.facts.addresses.split()
    known = [options.public_ip] if options.public_ip else server.connection.resolve_addresses()
    outside = min(known, key=lambda address: address not in own, default="")
    return ServerAddresses(outside, "" if outside in own else outside)


def _find_source_address(server: Server, target: str) -> str:
    """Return the address from which the server reaches a node."""
    script = f"ip -4 -o route get {shlex.quote(target)}"
    match = re.search(r" src (\S+)", server.connection.run_checked(f"reach {target}", script))
    return match[1] if match else ""


def _install(server: Server, packages: PackageProvider) -> None:
    if not server.facts.has_installed(packages.version):
        package = packages.provide(server.facts.architecture)
        server.upload(package)
        server.install(package)


def _format_options(**values: str) -> list[str]:
    """Return options in a form in which no value can be read as another option."""
    return [f"--{name.replace('_', '-')}={value}" for name, value in values.items() if value]


def _format_url(host: str) -> str:
    return f"https://{host}:{API_PORT}"


def _is_private(address: str) -> bool:
    return any(ip_address(address) in ip_network(network) for network in PRIVATE_NETWORKS)


def _start_node(
    settings: CliSettings, server: Server, options: NodeOptions, command: list[str], token: str = ""
) -> _StartedNode:
    """Run `mill init` or `mill join`, start the agent, and offer to open its ports."""
    print_notice(settings, f"  running mill {command[0]} on {server.destination}")
    node = server.run_mill(_StartedNode, *command, "--if-needed", "--start", token=token)
    known_nodes.save_destination(node.cluster, node.node, server.destination)
    _open_firewall(settings, server, node, yes=options.yes)
    return node


def _open_firewall(settings: CliSettings, server: Server, node: _StartedNode, *, yes: bool) -> None:
    command = ("doctor", "--fix", node.context_option)
    result = server.try_mill(*command, "--json")
    if result.code == _EXIT_NOT_CONFIRMED:
        changes = [line for line in result.stderr.splitlines() if line.startswith("  ")][:-1]
        if settings.shows_progress or can_ask(settings):
            click.echo("\n".join(map(sanitize_line, changes)))
        if not (yes or (can_ask(settings) and click.confirm("  Apply them?"))):
            hint = "to open them, repeat this command with --yes, or run this on the server"
            warn(f"the firewall closes ports of mill; {hint}: sudo mill doctor --fix", settings)
            return
        result = server.try_mill(*command, "--json", "--yes")
        if not result.code:
            print_notice(settings, "  opened the ports; mill leave closes them again")
    # With a result, the command failed for a rule that denies a port, which `mill doctor` reports.
    if result.code and not result.stdout:
        error = server.convert_error("doctor --fix", result)
        warn(f"{error.what}; {error.hint}", settings)


def _log_in(
    settings: CliSettings, server: Server, node: _StartedNode, nat: str
) -> tuple[str, bool]:
    """Save an admin's context, and return its name and whether this computer reaches the API."""
    ca = server.connection.run_checked(
        "read the cluster's CA", f"cat {contexts.MACHINE_DATA_DIR}/identity/ca.pem"
    )
    logins = _list_contexts(ca.strip())
    name = next((name for name in logins if _is_admin(server, logins[name].token)), "")
    if name:
        login = logins[name]
    else:
        user = getpass.getuser()
        arguments = ("token", "create", f"--name={user}", "--role=admin", node.context_option)
        token = server.run_mill(CreateTokenResponse, *arguments).token
        name = choose_context_name(LoginCode(node.cluster, (), token, user))
        login = contexts.ClusterContext((), token, ca)
    candidates = (_format_url(nat), node.address) if nat else (node.address,)

    def save(address: str) -> None:
        addresses = tuple(dict.fromkeys((address, *login.addresses)))
        contexts.save_and_select_context(name, replace(login, addresses=addresses))

    save(candidates[0])
    print_notice(
        settings, f"  logged in as an admin; context {name} is in {contexts.contexts_file_path()}"
    )
    for address in candidates:
        if asyncio.run(_is_api_reachable(address, login)):
            save(address)
            return name, True
    return name, False


def _is_admin(server: Server, token: str) -> bool:
    result = server.try_mill("whoami", "--json", f"--address=127.0.0.1:{API_PORT}", token=token)
    if result.code:
        return False
    return msgspec.json.decode(result.stdout, type=CallerTokenResponse).role == "admin"


async def _is_api_reachable(address: str, login: contexts.ClusterContext) -> bool:
    deadline = time.monotonic() + API_TIMEOUT_S
    async with Client((address,), login.token, login.ca_pem()) as client:
        while True:
            try:
                await client.call(ShowStatus(), stale=True)
            except MillError as error:
                if not isinstance(error, UntrustedServerError) or time.monotonic() > deadline:
                    return False
            else:
                return True
            await asyncio.sleep(known_nodes.POLL_INTERVAL_S)


def _warn_of_unreachable_api(settings: CliSettings, destination: str, host: str) -> None:
    problem = f"this computer cannot reach the API at {host}:{API_PORT}"
    ports = f"open TCP port {API_PORT} in the firewalls of the server and its provider"
    if not _is_private(host):
        warn(f"{problem}: {ports}, and ports 80 and 443 for visitors", settings)
        return
    warn(f"{problem}, a private address: join its network and {ports}, or use a tunnel:", settings)
    click.echo(
        f"      ssh -fN -L 14400:127.0.0.1:{API_PORT} {shlex.quote(destination)}\n"
        "      export MILL_ADDRESS=127.0.0.1:14400 MILL_TOKEN=$(mill token print)",
        err=True,
    )


def _turn_https_on(
    settings: CliSettings, server: Server, node: _StartedNode, outside: str, email: str, agree: bool
) -> bool:
    """Set Let's Encrypt as the authority, if the user agrees. Return True if HTTPS is on."""
    if _allow_public_ip(settings, server, node, outside):
        print_notice(settings, "  HTTPS is already on; to change it, see: mill certificates")
        return True
    if can_ask(settings):
        email = email or click.prompt(
            "  Email address for HTTPS certificates from Let's Encrypt (empty to skip)",
            default="",
            show_default=False,
        )
        agree = agree or bool(email and click.confirm(f"  Accept its terms, at {TERMS_URL}?"))
    public_ip = "" if outside == parse_host(node.address) else outside
    arguments = _format_options(email=email.strip() or "YOU@EXAMPLE.COM", public_ip=public_ip)
    command = ("certificates", "set", "letsencrypt", *arguments, "--agree-tos")
    if not (email and agree):
        print_notice(
            settings, "  HTTPS is off; to turn it on, run:", f"      mill {shlex.join(command)}"
        )
        return False
    server.run_mill(CertificatesResponse, *command, node.context_option)
    print_notice(settings, "  HTTPS is on: each route's host gets a certificate from Let's Encrypt")
    return True


def _allow_public_ip(
    settings: CliSettings, server: Server, node: _StartedNode, outside: str
) -> bool:
    """Let certificates' hosts resolve to the server. Return False if there is no authority."""
    current = server.run_mill(CertificatesResponse, "certificates", node.context_option)
    allowed = (parse_host(node.address), *current.addresses)
    is_missing = outside and not any(ip_address(outside) in ip_network(entry) for entry in allowed)
    if current.authority and is_missing:
        arguments = [f"--public-ip={entry}" for entry in (*current.addresses, outside)]
        server.run_mill(
            CertificatesResponse, "certificates", "set", *arguments, node.context_option
        )
        print_notice(settings, f"  added {outside} to the public addresses for certificates")
    return bool(current.authority)


def _run_doctor(settings: CliSettings, server: Server, node: _StartedNode) -> None:
    result = server.try_mill("doctor", node.context_option)
    lines = (result.stdout or result.stderr).splitlines()
    if result.code and not settings.shows_progress:
        warn(f"mill doctor found problems: {' '.join(map(str.strip, lines))}", settings)
    print_notice(
        settings, f"  mill doctor on {server.destination}:", *(f"  {line}" for line in lines)
    )
    if int(server.facts.memory_kib) < MIN_BUILD_MEMORY_KIB:
        warn(
            f"{node.node} has {int(server.facts.memory_kib) >> 10} MB of memory, but a build that "
            "runs commands needs a server with 2 GB: enlarge it, or deploy prebuilt images",
            settings,
        )


def _wait_until_ready(settings: CliSettings, server: Server, node: _StartedNode) -> None:
    def is_up(status: ClusterStatusResponse) -> bool:
        return any(row.name == node.node and row.status != "down" for row in status.nodes)

    print_notice(settings, f"  waiting for {node.node}")
    if not is_up(known_nodes.wait_for_status(settings, known_nodes.READY_TIMEOUT_S, is_up)):
        _run_doctor(settings, server, node)
        raise Unavailable(
            f"{node.node} has joined, but the leader cannot reach {parse_host(node.address)}",
            hint=f"let the nodes reach each other on TCP ports 4400 to 4402 and UDP ports 4403 and "
            f"4404, then {REPEAT_HINT}; to undo the join, run this on the server: mill leave",
        )
