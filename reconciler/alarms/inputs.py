"""The inputs to the alarm rules that are not in the Raft log."""

from __future__ import annotations

from collections.abc import Iterable, Mapping

import msgspec

from reconciler.executor.rpc.messages import (
    ClosedRouteReport,
    FailureReport,
    LinkReport,
    LogExportReport,
    MachineFault,
    MachineUsage,
)
from reconciler.executor.rpc.node_lag import NodeLag
from reconciler.ledger.certificate_cache import CertificateWithHosts
from reconciler.plan.service_traffic import ServiceTraffic


class ReportedNodeHealth(msgspec.Struct, frozen=True, kw_only=True):
    """The problems and resource usage that a node's agent last reported.

    The fields keep their defaults if the agent is unresponsive.
    """

    voter: bool = True
    log_error: str = ""
    connection_error: str = ""
    """The leader's error when it connects to the agent, including the address."""
    runtime_error: str = ""
    suspicion: str = ""
    """Why the node is suspect."""
    is_suspicion_unexplained: bool = False
    """Work has failed on the node, and no reported fault (with its own alarm) explains why."""
    lag: NodeLag | None = None
    links: LinkReport | None = None
    faults: tuple[str, ...] = ()
    failed_checks: tuple[MachineFault, ...] = ()
    advisories: tuple[MachineFault, ...] = ()
    clock_skew_ms: int = 0
    """The offset from the majority's clocks; negative if this node is behind."""
    edge_error: str = ""
    closed_routes: tuple[ClosedRouteReport, ...] = ()
    usage: MachineUsage | None = None
    volume_sizes: Mapping[str, int] = {}
    """Used bytes, by volume directory."""
    image_volumes: Mapping[str, tuple[str, ...]] = {}
    """The directories that each allocation's image declares as `VOLUME`."""
    probe_failures: Mapping[str, str] = {}
    """The last probe result of each allocation that is running but not healthy."""
    paused: tuple[str, ...] = ()
    """The allocations that the agent has paused."""
    certificate_expires_ms: int = 0
    log_exports: tuple[LogExportReport, ...] = ()
    failures: tuple[FailureReport, ...] = ()
    """The node's loops, and items of loops, that are failing."""


class AlarmEvaluationInputs(msgspec.Struct, frozen=True, kw_only=True):
    """The inputs to alarm evaluation that are not in the Raft log, such as the agents' health
    reports.

    `separate_machines`: the nodes do not all run on this machine. `login_errors`: problems with the
    secrets that protect routes. `delivery_errors`: the error of each failing alarm receiver.
    """

    nodes: Mapping[str, ReportedNodeHealth] = {}
    sites: Iterable[CertificateWithHosts] = ()
    login_errors: tuple[str, ...] = ()
    delivery_errors: Mapping[str, str] = {}
    separate_machines: bool = False
    leader: str = ""
    suspended_commits: Mapping[str, str] = {}
    """By suspended production source: the waiting commit, if the leader has read it."""
    http_failed_ms: Mapping[str, int] | None = None
    """By service: the time of its newest sample of responses if that failed, and otherwise 0."""
    traffic: Mapping[str, ServiceTraffic] = {}


def collect_log_export_reports(
    nodes: Mapping[str, ReportedNodeHealth], name: str
) -> dict[str, LogExportReport]:
    """Return the reports about one log export, by node."""
    return {
        node: report
        for node, health in nodes.items()
        for report in health.log_exports
        if report.name == name
    }
