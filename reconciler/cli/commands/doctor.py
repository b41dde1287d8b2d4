"""`mill doctor`: diagnose this machine and the cluster."""

from __future__ import annotations

import asyncio
import os
import socket
from pathlib import Path
from typing import TYPE_CHECKING, NamedTuple

import click

from reconciler.api.calls.alarms import ListAlarms
from reconciler.api.calls.images import ListImages
from reconciler.api.calls.nodes import ListNodes
from reconciler.cli import contexts
from reconciler.cli.api_requests import send_call
from reconciler.cli.commands.firewall import fix_firewall
from reconciler.cli.contexts import MACHINE_DATA_DIR
from reconciler.cli.local_agent import explain_last_agent_failure
from reconciler.cli.options import MillCommand, pass_settings, warn_of_unused_options
from reconciler.cli.output import print_result, sanitize_line, warn
from reconciler.cli.platform_check import can_run_node, require_linux
from reconciler.cli.settings import CliSettings
from reconciler.errors import Conflict, MillError, Unavailable
from reconciler.language.alarm_kinds import get_alarm_traits

if TYPE_CHECKING:
    from reconciler.executor.rpc.messages import MachineFault
    from reconciler.machine.installation import NodeInstallation


class DiagnosedNodeProblem(NamedTuple):
    """A problem that `mill doctor` found on a node, with the command that fixes it.

    `what` describes the problem, and `line` is the command to run on that node.
    """

    node: str
    what: str
    line: str


@click.command("doctor", cls=MillCommand)
@click.option(
    "--fix", is_flag=True, help="Open mill's ports in this machine's firewall, after confirmation"
)
@click.option("--yes", is_flag=True, help="Do not ask for confirmation")
@pass_settings
def diagnose_node_problems(settings: CliSettings, fix: bool, yes: bool) -> int:
    """Diagnose node problems and suggest fixes.

    Changes nothing, and exits with 1 if it finds a problem. A missing optional part, such as
    BuildKit in a cluster that builds nothing, is only a note. Before `mill init`, or while the
    local agent is stopped, it checks only this machine and needs root.

    With --fix, it instead shows the firewall rules that open the ingress and cluster ports on this
    machine, and adds them permanently. `mill leave` removes them.

    Examples:
      mill doctor
      sudo mill doctor --fix

    See also:
      docs/troubleshooting/index.md#firewall-kernel-and-port-problems
    """
    if fix:
        return fix_firewall(settings, _find_installation_to_fix(settings), yes=yes)
    if yes:
        warn_of_unused_options("yes", condition="without --fix")
    if can_run_node():
        findings, notes = _diagnose_machine_and_cluster(settings)
    else:
        blocking, notes = _advisories_of_cluster(settings)
        findings = _diagnose_cluster(settings) + blocking
    print_result(
        settings,
        {
            "found": [problem._asdict() for problem in findings],
            "notes": [note._asdict() for note in notes],
        },
        lambda: [
            *(_format_findings(findings) or ["  no problems found"]),
            *_format_findings(notes, "note: "),
        ],
    )
    return 1 if findings else 0


def _find_installation_to_fix(settings: CliSettings) -> NodeInstallation:
    """Return this machine's installation. Raises MillError on a machine that is only a client of
    the selected cluster, whose ports must stay closed.
    """
    require_linux("doctor --fix")
    from reconciler.machine.installation import NodeInstallation, find_unmounted_disk_error

    if os.geteuid() != 0:
        raise Conflict(
            "cannot change the firewall without root", hint="run: sudo mill doctor --fix"
        )
    has_cluster = _has_cluster(settings)
    data = contexts.resolve_cluster_context(settings).data if has_cluster else ""
    installation = NodeInstallation(Path(data or MACHINE_DATA_DIR))
    if not installation.config_path.exists():
        if missing := find_unmounted_disk_error(installation):
            raise missing
        if has_cluster:
            raise Conflict(
                "cannot open ports: this machine is not a node of the selected cluster",
                hint="run mill doctor --fix on the node whose ports are closed",
            )
    return installation


def _diagnose_machine_and_cluster(
    settings: CliSettings,
) -> tuple[list[DiagnosedNodeProblem], list[DiagnosedNodeProblem]]:
    """Diagnose this machine and the selected cluster, if any. Returns the problems and the
    informational notes.
    """
    from reconciler.machine.installation import NodeInstallation

    notes: list[DiagnosedNodeProblem] = []
    if _has_cluster(settings):
        installation = NodeInstallation(
            Path(contexts.resolve_cluster_context(settings).data or MACHINE_DATA_DIR)
        )
        try:
            findings = _diagnose_cluster(settings)
            findings += _diagnose_local_node(installation, findings)
            blocking, notes = _advisories_of_cluster(settings)
            findings += blocking
        except MillError as error:
            findings = _diagnose_stopped_agent(installation, error)
    else:
        findings, notes = _diagnose_unjoined_machine(NodeInstallation())
        notes += _advisories_of_this_machine()
    return findings, notes


def _format_findings(findings: list[DiagnosedNodeProblem], prefix: str = "") -> list[str]:
    return [
        line
        for finding in findings
        for line in (
            f"  {prefix}{sanitize_line(finding.node)}: {sanitize_line(finding.what)}",
            *([f"      {sanitize_line(finding.line)}"] if finding.line else []),
        )
    ]


def _advisories_of_cluster(
    settings: CliSettings,
) -> tuple[list[DiagnosedNodeProblem], list[DiagnosedNodeProblem]]:
    """Find the optional components, such as BuildKit, that nodes lack. Returns them split into real
    problems and informational notes.

    Missing build tools are a problem if the cluster has built images and no node can build now.
    """
    node_list = send_call(settings, ListNodes()).value
    nodes = [node for node in node_list.nodes if node.status != "down"]
    advisories = {node.name: node.advisories or () for node in nodes}
    blocked = all(
        any(advisory.kind == "build" for advisory in node_advisories)
        for node_advisories in advisories.values()
    )
    if blocked:
        images = send_call(settings, ListImages()).value
        blocked = any(image.name == "mill.built" and image.used for image in images.images)
    problems: list[DiagnosedNodeProblem] = []
    notes: list[DiagnosedNodeProblem] = []
    for name, node_advisories in advisories.items():
        for advisory in node_advisories:
            findings = problems if blocked and advisory.kind == "build" else notes
            findings.append(DiagnosedNodeProblem(name, advisory.message, advisory.command))
    return problems, notes


def _advisories_of_this_machine() -> list[DiagnosedNodeProblem]:
    from reconciler.node.host_warnings import find_missing_optional_features

    name = socket.gethostname().partition(".")[0]
    return [
        DiagnosedNodeProblem(name, fault.what, fault.line)
        for fault in find_missing_optional_features()
    ]


def _warn_of_host_problems(settings: CliSettings, installation: NodeInstallation) -> None:
    """Print a warning for each host problem that would affect containers but not the agent. Runs
    before this machine becomes a node.
    """
    for fault in asyncio.run(_check_host(installation)):
        warn(f"{fault.what}: {fault.line}" if fault.line else fault.what, settings)


def warn_if_firewall_blocks_peers(settings: CliSettings) -> None:
    """Warn if this node's firewall would block new machines from joining the cluster."""
    if not can_run_node():
        return
    from reconciler.machine.installation import NodeInstallation
    from reconciler.node.diagnostics import PEERS_BLOCKED_FAULT, check_firewall

    installation = NodeInstallation(
        Path(contexts.resolve_cluster_context(settings).data or MACHINE_DATA_DIR)
    )
    if os.geteuid() == 0 and installation.config_path.exists():
        for fault in asyncio.run(check_firewall(f"m{installation.resource_name_tag}up")):
            if fault.name == PEERS_BLOCKED_FAULT:
                warn(f"{fault.what}: {fault.line}", settings)


def _has_cluster(settings: CliSettings) -> bool:
    """Return True if the CLI has a cluster to connect to.

    Raises Unavailable if none is selected although contexts exist or this machine is a node,
    because a node is diagnosed through its cluster.
    """
    try:
        contexts.resolve_cluster_context(settings)
    except Unavailable:
        if contexts.load_contexts().clusters or MACHINE_DATA_DIR.joinpath("node.json").exists():
            raise
        return False
    return True


def _diagnose_cluster(settings: CliSettings) -> list[DiagnosedNodeProblem]:
    response = send_call(settings, ListAlarms()).value
    findings = []
    for row in response.alarms:
        if get_alarm_traits(row.kind).in_doctor:
            for message in (row.what, *(row.also or ())):
                description = message.removeprefix(f"{row.subject}: ").removeprefix(
                    f"{row.subject} "
                )
                # Removing a node only helps if it is gone for good, and an MTU must be set on
                # several machines, so keep those hints.
                line = (
                    f"{row.hint}: {row.line}"
                    if row.line and row.kind in ("node", "link")
                    else row.line or row.hint
                )
                findings.append(DiagnosedNodeProblem(row.subject, description, line))
    return sorted(findings)


def _diagnose_local_node(
    installation: NodeInstallation, cluster_findings: list[DiagnosedNodeProblem]
) -> list[DiagnosedNodeProblem]:
    """Return the local reasons why this node is down, which the other nodes cannot see."""
    from reconciler.machine.installation import find_agent_pid

    if os.geteuid() != 0 or not installation.config_path.exists():
        return []
    name = installation.load_config().name
    running = find_agent_pid(installation) is not None
    error = explain_last_agent_failure(installation, is_restarting=running)
    findings = [DiagnosedNodeProblem(name, error.what, error.hint)] if error else []
    if running and any(
        problem.node == name and problem.what.startswith("is down") for problem in cluster_findings
    ):
        findings += [
            DiagnosedNodeProblem(name, problem.what, problem.line)
            for problem in asyncio.run(_check_host(installation))
        ]
    return findings


def _diagnose_stopped_agent(
    installation: NodeInstallation, error: MillError
) -> list[DiagnosedNodeProblem]:
    """Return the problems that keep the local agent from running, if the cluster is unreachable.
    Re-raises `error` if there is no local explanation.
    """
    from reconciler.machine.installation import find_agent_pid
    from reconciler.node.failed_start_tracking import load_start_attempts

    if os.geteuid() != 0 or not installation.config_path.exists():
        raise error
    faults = asyncio.run(_check_host(installation))
    if (
        find_agent_pid(installation) is not None
        and not load_start_attempts(installation.run_dir).reason
        and not faults
    ):
        raise error
    name = installation.load_config().name
    return [
        DiagnosedNodeProblem(name, error.what, error.hint),
        *(DiagnosedNodeProblem(name, problem.what, problem.line) for problem in faults),
    ]


def _diagnose_unjoined_machine(
    installation: NodeInstallation,
) -> tuple[list[DiagnosedNodeProblem], list[DiagnosedNodeProblem]]:
    from reconciler.machine.installation import collect_init_errors
    from reconciler.node.diagnostics import split_unused_ports

    name = socket.gethostname().partition(".")[0]
    blockers = asyncio.run(collect_init_errors(installation))
    if blockers and os.geteuid() != 0:
        raise blockers[0]  # only root can read the firewall rules
    faults, notes = split_unused_ports(asyncio.run(_check_host(installation)), ())
    findings = [
        *(DiagnosedNodeProblem(name, problem.what, problem.hint) for problem in blockers),
        *(DiagnosedNodeProblem(name, fault.what, fault.line) for fault in faults),
    ]
    return findings, [DiagnosedNodeProblem(name, note.what, note.line) for note in notes]


async def _check_host(installation: NodeInstallation) -> list[MachineFault]:
    """Return the problems that this machine would have as a node."""
    from reconciler.alarms.resource_rules import evaluate_resource_alarms
    from reconciler.executor.agent.metrics import read_machine_usage
    from reconciler.executor.rpc.messages import MachineFault
    from reconciler.fsm.state import State
    from reconciler.machine.installation import AGENT_PORT, API_PORT, LOG_PORT, find_agent_pid
    from reconciler.net.wireguard import tunnel_port
    from reconciler.node.diagnostics import INGRESS_PORTS, run_preflight_checks

    required_ports = (
        []
        if find_agent_pid(installation) is not None
        else [("tcp", port) for port in (API_PORT, LOG_PORT, AGENT_PORT)]
    )
    if not installation.config_path.exists():  # a node's own Envoy and tunnels outlive its agent
        required_ports += [
            *INGRESS_PORTS,
            *(("udp", tunnel_port(generation)) for generation in (1, 2)),
        ]
    usage = read_machine_usage(
        next(
            directory
            for directory in (installation.data_dir, *installation.data_dir.parents)
            if directory.exists()
        )
    )
    return [
        *await run_preflight_checks(f"m{installation.resource_name_tag}up", required_ports),
        *(
            MachineFault(problem.kind, problem.summary.removeprefix(": "), problem.hint)
            for problem in (evaluate_resource_alarms(State(), "", usage) if usage else ())
        ),
    ]
