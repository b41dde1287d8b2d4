"""`mill upgrade`: take every node to this client's version, over SSH and one node at a time."""

from __future__ import annotations

import contextlib
import time
from collections.abc import Iterable, Mapping
from pathlib import Path

import click

from reconciler.api.address import parse_host
from reconciler.api.types.rows import ClusterStatusResponse, NodeRow
from reconciler.cli.commands.backup import save_backup_with_key_file
from reconciler.cli.confirmation import can_ask, confirm_plan, confirmation_options
from reconciler.cli.contexts import contexts_file_path
from reconciler.cli.options import MillCommand, package_option, pass_settings
from reconciler.cli.output import print_notice, print_success, sanitize_line, warn
from reconciler.cli.settings import CliSettings
from reconciler.cli.ssh import known_nodes
from reconciler.cli.ssh.connection import REPEAT_HINT, parse_destination
from reconciler.cli.ssh.packages import Package, PackageProvider, parse_version
from reconciler.cli.ssh.server import Server, ServerFacts, explain_interruption, open_server
from reconciler.errors import Conflict, MillError, NotFound, Unavailable
from reconciler.version import VERSION

_BY_HAND_HINT = "mill docs reference/machines.md#upgrade-mill"


@click.command("upgrade", cls=MillCommand)
@click.option(
    "--ssh",
    "pairs",
    multiple=True,
    metavar="NODE=DESTINATION",
    help="SSH destination of a node, which this computer then remembers (repeatable)",
)
@package_option
@confirmation_options
@pass_settings
def upgrade_cluster(
    settings: CliSettings,
    pairs: tuple[str, ...],
    packages: tuple[Path, ...],
    dry_run: bool,
    yes: bool,
) -> None:
    """Upgrade all nodes to this client's version.

    Checks the nodes, shows the plan, and saves a cluster backup on this computer. Then installs the
    package over SSH on one node at a time, the leader last. Containers keep running.

    Stops at the first failure, and continues when repeated. Never downgrades a node.

    Examples:
      mill upgrade
      mill upgrade --ssh node-2=root@203.0.113.6 --yes

    See also:
      docs/reference/ssh.md#upgrade-the-cluster
    """
    given = _parse_destinations(pairs)
    provider = PackageProvider(settings, packages, VERSION, "this client")
    status = known_nodes.wait_for_status(settings)
    known_nodes.require_admin(settings, "upgrade the cluster")
    result: dict[str, object] = {"version": VERSION, "nodes": [], "backup": None}
    with explain_interruption(settings), contextlib.ExitStack() as connections:
        servers = _connect_to_nodes(settings, connections, status, given)
        if not dry_run:
            for name in given:
                known_nodes.save_destination(status.cluster, name, given[name])
        status = known_nodes.wait_for_status(settings)  # an interrupted step may have ended since
        facts = {name: server.facts for name, server in servers.items()}
        nodes = plan_upgrade(status.nodes, facts)
        architectures = {
            facts[node.name].architecture
            for node in nodes
            if not facts[node.name].has_installed(VERSION)
        }
        for architecture in architectures:
            provider.check_can_provide(architecture)
        result["nodes"] = [node.name for node in nodes]
        if nodes:
            _confirm_upgrade(
                settings, _format_plan(status, nodes, servers), is_needed=not (yes or dry_run)
            )
        if nodes and not dry_run:
            built = {name: provider.provide(name) for name in architectures}
            result["backup"] = str(_back_up(settings, status))
            _upgrade_nodes(settings, status, servers, built)
    outcome = "nothing was changed" if nodes and dry_run else f"all nodes run mill {VERSION}"
    print_success(settings, result, lambda: [f"  {outcome}"])


def plan_upgrade(nodes: Iterable[NodeRow], facts: Mapping[str, ServerFacts]) -> list[NodeRow]:
    """Return the nodes that have yet to be upgraded, in order. Raises Conflict if one is not ready.

    A node that has the new package is half upgraded until it is ready. It may be down, and comes
    first, because the others can restart only while it runs.
    """
    pending = [node for node in nodes if not _is_upgraded(node)]
    half = {name for name in facts if facts[name].has_unpacked(VERSION)}
    for node in pending:
        if node.status == "draining":
            raise Conflict(
                f"cannot upgrade the cluster: node {node.name} is draining",
                hint=f"run: mill undrain {node.name}; or, to remove it: mill remove {node.name}",
            )
        if node.status != "ready" and node.name not in half:
            raise Conflict(
                f"cannot upgrade the cluster: node {node.name} is {node.status}",
                hint=f"find the reason with: mill doctor; if it is lost: mill remove {node.name}",
            )
        if node.name not in facts:
            raise Conflict(f"node {node.name} has changed during the upgrade", hint=REPEAT_HINT)
    return sorted(pending, key=lambda node: (node.name not in half, node.leader, node.name))


def check_server(node: NodeRow, ca: str, destination: str, facts: ServerFacts) -> None:
    """Raise Conflict unless the server is this node, and its package decides which mill it runs."""
    config = facts.node
    # A copy of a node's disk has its name and its CA, but not its address.
    has_address = parse_host(node.address) in facts.addresses.split()
    if not (config and config.name == node.name and facts.ca == ca and has_address):
        actual = f"node {config.name} of {config.cluster}" if config else "no node"
        raise Conflict(
            f"{destination} is not node {node.name} at {node.address}: it is {actual}, at "
            + ", ".join(facts.addresses.split()[:3]),
            hint=f"name the right server with --ssh {node.name}=DESTINATION",
        )
    is_outside_unit = node.status != "down" and facts.agent_state == "inactive"
    if not (facts.package_version and facts.runs_package) or (
        is_outside_unit and not facts.has_unpacked(VERSION)
    ):
        raise Conflict(
            f"cannot upgrade node {node.name}: its agent does not run from mill's package and unit",
            hint=f"upgrade that node by hand, then repeat this command; see: {_BY_HAND_HINT}",
        )
    _check_is_no_downgrade(node.name, facts.package_version)


def _check_is_no_downgrade(name: str, version: str) -> None:
    if parse_version(version) > parse_version(VERSION):
        raise Conflict(
            f"node {name} has mill {version}, which is newer than this client's {VERSION}",
            hint="upgrade this client; to downgrade the cluster, see: "
            "mill docs reference/machines.md#go-back-to-the-previous-version",
        )


def _is_upgraded(node: NodeRow) -> bool:
    return node.version == VERSION and node.status == "ready"


def _parse_destinations(pairs: Iterable[str]) -> dict[str, str]:
    destinations = {}
    for pair in pairs:
        name, has_value, destination = pair.partition("=")
        if not has_value:
            raise click.UsageError("--ssh takes NODE=DESTINATION, such as node-2=root@203.0.113.6")
        destinations[name] = parse_destination(destination)
    return destinations


def _connect_to_nodes(
    settings: CliSettings,
    connections: contextlib.ExitStack,
    status: ClusterStatusResponse,
    given: Mapping[str, str],
) -> dict[str, Server]:
    """Connect to the nodes that need the upgrade or have a new destination, and check each."""
    nodes = {node.name: node for node in status.nodes}
    if unknown := sorted(given.keys() - nodes.keys()):
        raise NotFound(f"node {unknown[0]} not found", hint=f"the nodes are: {', '.join(nodes)}")
    for node in status.nodes:
        _check_is_no_downgrade(node.name, node.version)
        if node.status != "ready":
            warn(f"node {node.name} is {node.status}", settings)
    needed = {node.name for node in status.nodes if node.name in given or not _is_upgraded(node)}
    destinations = {**known_nodes.load_destinations(status.cluster), **given}
    if missing := sorted(needed - destinations.keys()):
        raise NotFound(
            f"this computer knows no SSH destination for {', '.join(missing)}",
            hint="add: " + " ".join(f"--ssh {name}=USER@HOST" for name in missing),
        )
    ca = known_nodes.download_ca(settings)
    servers = {}
    for name in sorted(needed):
        servers[name] = connections.enter_context(open_server(settings, destinations[name]))
        check_server(nodes[name], ca, destinations[name], servers[name].facts)
    return servers


def _format_plan(
    status: ClusterStatusResponse, nodes: list[NodeRow], servers: Mapping[str, Server]
) -> list[str]:
    return [
        f"  upgrade {status.cluster} to mill {VERSION}, one node at a time:",
        *(
            f"    {node.name} at {servers[node.name].destination}: {node.version}, {node.status}"
            + (", leader" if node.leader else "")
            + ("; has the package" if servers[node.name].facts.has_installed(VERSION) else "")
            for node in nodes
        ),
        "  first read the upgrade notes: mill docs reference/upgrading.md",
    ]


def _confirm_upgrade(settings: CliSettings, plan: list[str], *, is_needed: bool) -> None:
    if is_needed and can_ask(settings):
        confirm_plan(map(sanitize_line, plan), "Upgrade now?")
        return
    print_notice(settings, *plan)
    if is_needed:
        raise Conflict(
            "the upgrade was not confirmed: nothing was changed", hint="to go ahead, add --yes"
        )


def _back_up(settings: CliSettings, status: ClusterStatusResponse) -> Path:
    now = time.strftime("%Y%m%dT%H%M%SZ", time.gmtime())
    path = contexts_file_path().with_name(f"{status.cluster}-{now}.backup")
    save_backup_with_key_file(settings, path)
    print_notice(settings, f"  saved a cluster backup in {path}")
    return path


def _upgrade_nodes(
    settings: CliSettings,
    status: ClusterStatusResponse,
    servers: Mapping[str, Server],
    packages: Mapping[str, Package],
) -> None:
    """Upgrade the nodes. Each step is planned again, because the leader or a node may have gone."""
    remaining = dict(servers)

    def plan() -> list[NodeRow]:
        nonlocal status
        status = known_nodes.wait_for_status(settings)
        return plan_upgrade(status.nodes, {name: remaining[name].facts for name in remaining})

    try:
        while nodes := plan():
            name = nodes[0].name
            server = remaining[name]
            if not server.facts.has_installed(VERSION):
                package = packages[server.facts.architecture]
                server.upload(package)
                if [node.name for node in plan()[:1]] != [name]:
                    continue  # an upload may take minutes
                server.install(package)  # which restarts the agent, if it runs
                server.connection.run_checked("start the agent", "systemctl start mill")
            elif not _wait_until_upgraded(settings, name, known_nodes.LEADER_TIMEOUT_S):
                print_notice(settings, f"  restarting the agent of {name}")
                server.connection.run_checked("restart the agent", "systemctl restart mill")
            if not _wait_until_upgraded(settings, name, known_nodes.READY_TIMEOUT_S):
                raise Unavailable(
                    f"node {name} has the package, but does not become ready with mill {VERSION}",
                    hint=f"read its log there with: journalctl -u mill; then {REPEAT_HINT}",
                )
            print_notice(settings, f"  {name} is ready with mill {VERSION}")
            del remaining[name]
    except MillError:
        with contextlib.suppress(MillError):
            status = known_nodes.wait_for_status(settings, 0)
        versions = (f"{node.name} is {node.status} with {node.version}" for node in status.nodes)
        warn(f"the upgrade has stopped: {', '.join(versions)}", settings)
        raise


def _wait_until_upgraded(settings: CliSettings, name: str, timeout_s: float) -> bool:
    def is_done(status: ClusterStatusResponse) -> bool:
        return any(node.name == name and _is_upgraded(node) for node in status.nodes)

    return is_done(known_nodes.wait_for_status(settings, timeout_s, is_done))
