"""Build a node's heartbeat from the status of its components."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from pathlib import Path
from typing import NamedTuple

import msgspec

from reconciler.api.server.audit_log import AuditLog
from reconciler.edge.controller import EdgeController
from reconciler.edge.dns.process_control import DnsProcess
from reconciler.executor.agent.drift_correction import DriftCorrector
from reconciler.executor.agent.logs import LogStore
from reconciler.executor.agent.volumes import NodeVolumeManager
from reconciler.executor.containerd.cdi_devices import list_device_names
from reconciler.executor.containerd.daemon import ContainerdSupervisor, daemon_paths
from reconciler.executor.rpc.leaderless_periods import LeaderlessPeriod
from reconciler.executor.rpc.messages import (
    ClosedRouteReport,
    FailureReport,
    Heartbeat,
    MachineFault,
    MachineUsage,
    OccupiedPort,
    VolumeSpaceReport,
)
from reconciler.executor.rpc.resource_usage import HANGING_DISK_WARNING
from reconciler.ledger.replicated_state import Ledger
from reconciler.net.host_uplink_and_routes import SlirpUplink
from reconciler.node.config import NodeConfig
from reconciler.node.diagnostics import (
    HostMonitor,
    NetworkOverlapMonitor,
    PortUsageMonitor,
    find_port_conflicts,
    split_unused_ports,
)
from reconciler.node.firewall_monitor import FirewallMonitor
from reconciler.node.host_warnings import OptionalFeatureCache
from reconciler.node.link_monitor import LinkMonitor
from reconciler.node.log_export_launcher import LogExportLauncher
from reconciler.node.name_server_check import NameServerMonitor
from reconciler.node.network_sync import NetworkPolicyController, TunnelController
from reconciler.node.resources.monitor import ResourceMonitor
from reconciler.node.restored_disk import check_for_old_volumes
from reconciler.pki.certificates import NodeIdentity
from reconciler.raft.async_replica import RaftReplica
from reconciler.util.bounded_call import BoundedCall
from reconciler.util.clock import RealClock
from reconciler.util.containment import FailureTracker, contain

MAX_REPORTED_FAILURES = 100
"""Keeps heartbeats small, but exceeds the number of loops. More failures share one cause."""


class _FileReadings(NamedTuple):
    """The parts of a heartbeat that come from file systems, any of which may hang."""

    space: VolumeSpaceReport | None
    usage: MachineUsage | None
    cdi_devices: tuple[str, ...]
    old_volumes: MachineFault | None = None


class HeartbeatBuilder(msgspec.Struct, kw_only=True):
    """Builds heartbeats from the status of these components. `get_drift` is a function, because
    drift correction starts only after the agent.
    """

    config: NodeConfig
    clock: RealClock
    failures: FailureTracker
    ledger: Ledger
    replica: RaftReplica
    identity_store: NodeIdentity
    edge: EdgeController
    dns: DnsProcess
    logs: LogStore
    log_exports: LogExportLauncher
    audit: AuditLog
    containerd_supervisor: ContainerdSupervisor
    volumes: NodeVolumeManager
    resources: ResourceMonitor
    optional_features: OptionalFeatureCache
    overlap_monitor: NetworkOverlapMonitor
    tunnels: TunnelController
    links: LinkMonitor | None
    pings: LinkMonitor
    uplink: SlirpUplink
    network_policy: NetworkPolicyController
    port_monitor: PortUsageMonitor
    firewall_monitor: FirewallMonitor
    host_monitor: HostMonitor
    name_servers: NameServerMonitor
    list_served_ports: Callable[[], list[int]]
    get_drift: Callable[[], DriftCorrector | None]
    _file_reads: BoundedCall[_FileReadings] | None = None

    def build(self) -> Heartbeat:
        """Build a heartbeat, or else a bare one: without any, the node would count as down."""
        with self.failures.track("heartbeat"), contain("", ""):
            return self._build_full()
        return Heartbeat(
            at_ms=self.clock.wall_ms(),
            edge_index=self.edge.served_log_index,
            log_error=self.replica.disk_failure_reason,
            runtime_error=self.containerd_supervisor.error,
            cdi_devices=self._list_recorded_devices(),
            failures=list_failure_reports(self.failures),
        )

    def _list_recorded_devices(self) -> tuple[str, ...]:
        node = self.ledger.state.nodes.get(self.config.name)
        return node.cdi_devices if node else ()

    def _read_files(self) -> _FileReadings:
        return _FileReadings(
            self.volumes.report_disk_space(),
            self.resources.report(),
            list_device_names(),
            check_for_old_volumes(
                Path(self.config.data) / "log", self.ledger.state, self.config.name
            ),
        )

    def _build_full(self) -> Heartbeat:
        if self._file_reads is None:
            self._file_reads = BoundedCall(self._read_files)
        files = self._file_reads.call()
        disk_warning = HANGING_DISK_WARNING if self._file_reads.is_hanging else ""
        files = files or _FileReadings(None, None, self._list_recorded_devices())
        edge = self.edge
        drift = self.get_drift()
        blocked, unused = split_unused_ports(self.firewall_monitor.faults, self.list_served_ports())
        closed_routes = edge.list_closed_routes()[:MAX_REPORTED_FAILURES]
        return Heartbeat(
            at_ms=self.clock.wall_ms(),
            edge_index=edge.served_log_index,
            edge_error=edge.last_error,
            rescues=self.volumes.rescues.reports,
            busy=tuple(sorted(edge.draining_ips_with_active_requests)),
            busy_with_requests=tuple(sorted(edge.draining_ips_with_ordinary_requests)),
            log_error=self.replica.disk_failure_reason,
            runtime_error=self.containerd_supervisor.error,
            warnings=(
                *self.overlap_monitor.warnings,
                *self.tunnels.warnings,
                *edge.warnings,
                *self._outdated_companion_warnings(),
                *filter(
                    None,
                    [
                        disk_warning,
                        self.uplink.error,
                        self.network_policy.error,
                        drift.warning if drift else "",
                        self.audit.write_failure_warning,
                    ],
                ),
            ),
            righted=tuple(
                sorted(
                    (
                        *(drift.corrections if drift else ()),
                        *self.host_monitor.corrections,
                    ),
                    key=lambda correction: correction.at_ms,
                )
            ),
            log_index=self.ledger.state.index,
            leaderless_periods=tuple(self._iter_leaderless_periods()),
            links=self.links.report() if self.links else None,
            reached=() if self.links else self.pings.report().reached,
            held=self.port_monitor.ports_in_use,
            space=files.space,
            tunnels=self.tunnels.report if self.config.overlay == "vxlan" else None,
            use=files.usage,
            certificate_expires_ms=self.identity_store.expires_ms,
            faults=(
                *self._list_host_faults(),
                *self.name_servers.faults,
                *blocked,
                *self.tunnels.faults,
                *filter(None, [files.old_volumes]),
            ),
            advisories=(
                *self.optional_features.list_missing(),
                *self.name_servers.advisories,
                *unused,
            ),
            cdi_devices=files.cdi_devices,
            log_exports=self.log_exports.list_reports(),
            ipv6_addresses=edge.list_ingress_ipv6_addresses(),
            failures=list_failure_reports(self.failures),
            closed_routes=tuple(ClosedRouteReport(*route) for route in closed_routes),
        )

    def _iter_leaderless_periods(self) -> Iterator[LeaderlessPeriod]:
        """Date the periods by the clock as it is now, which may have been set since a reboot."""
        offset_s = self.clock.wall_ms() / 1000 - self.clock.monotonic()
        for term, lost_s, found_s in self.replica.leaderless_history.periods:
            start_ms = 0 if lost_s is None else 1000 * round(offset_s + lost_s)
            yield LeaderlessPeriod(term, start_ms, 1000 * round(offset_s + found_s))

    def _list_host_faults(self) -> list[MachineFault]:
        """Return the failed host checks, and the occupied ports, which the edge finds sooner."""
        owners = {(port.protocol, port.port): port.by for port in self.port_monitor.ports_in_use}
        keys = sorted(self.edge.ingress_ports.occupied.values())
        occupied = [OccupiedPort(*key, owners.get(key, "")) for key in keys]
        faults = [*self.host_monitor.faults, *find_port_conflicts(occupied, keys)]
        if error := self.containerd_supervisor.database_error:
            log_path = daemon_paths(Path(self.config.runc_root).parent).log
            what = f"containerd cannot read its database: {error}"
            faults.append(MachineFault("containerd", what, f"tail -n 50 {log_path}"))
        return list({fault.name: fault for fault in faults}.values())

    def _outdated_companion_warnings(self) -> Iterator[str]:
        """Yield a warning, with the reason, for each companion process (log process, DNS, Envoy or
        containerd) that could not be upgraded.
        """
        reasons = {
            "log process": self.logs.upgrade_error,
            "DNS process": self.dns.outdated_reason,
            "Envoy": self.edge.envoy_upgrade_blocked_reason,
            "containerd": self.containerd_supervisor.outdated_reason,
        }
        for companion, reason in reasons.items():
            if reason:
                yield f"{companion} is still running an older version: {reason}"


def list_failure_reports(failures: FailureTracker) -> tuple[FailureReport, ...]:
    """Return the node's failing loops and items, up to MAX_REPORTED_FAILURES."""
    return tuple(FailureReport(*item) for item in failures.list_failures()[:MAX_REPORTED_FAILURES])
