"""The limits, defaults and retention periods in the manual's text match the code.

`test_figures.py` checks ports and most rows of the limits page, and `test_manifests.py` the range
of each attribute.
"""

from __future__ import annotations

import pytest

from reconciler.alarms import due_notifications
from reconciler.api.calls import logs
from reconciler.edge.envoy import supervisor, upstreams
from reconciler.executor.agent import alloc_supervisor, log_masking, replaced_logs
from reconciler.executor.agent.backups import cluster_backups, file_backups
from reconciler.executor.agent.backups import lineage as backup_lineage
from reconciler.executor.builds import sandbox
from reconciler.executor.containerd import oci_runtime_spec
from reconciler.executor.leader import control_loops
from reconciler.executor.rpc import exec_session_frames
from reconciler.fsm import apply_deploys, apply_placement, apply_source_tags, apply_tasks
from reconciler.fsm.state_records import PreviewSettings, Source
from reconciler.git.reader import repository_poller
from reconciler.git.sources import release_gate_decisions
from reconciler.language import log_export_block, preview_rewriting, secret_blocks
from reconciler.language.spec import DEFAULT_STOP_TIMEOUT_MS, JOB_STOP_TIMEOUT_MS
from reconciler.log_export import exporter
from reconciler.node import local_restarts
from reconciler.plan import lingering, resource_reservations
from reconciler.plan.backups.migrations import GIVE_WAY_AFTER_MS
from reconciler.plan.releases import retention
from tests.docs.pages import read_page

_HOUR_MS, _DAY_MS = 3_600_000, 86_400_000
_PREVIEWS = PreviewSettings(host="*.example.com")
_POLL_S = Source(name="app", url="").poll_ms // 1000
_HISTORY_H = control_loops.HISTORY_RETENTION_MS // _HOUR_MS
_SINGLETON_GRACE_S = alloc_supervisor.LEASE_EXPIRY_GRACE_S

PHRASES_BY_PAGE = {
    "start/git": [f"the branch `main` every {_POLL_S} s"],
    "troubleshooting/failures": [
        f"the limit of {oci_runtime_spec.MAX_PIDS:,} processes",
        f"each service's last {apply_deploys.RETAINED_REVISIONS} revisions",
    ],
    "reference/limits": [
        f"| {upstreams.MAX_HEADER_COUNT:,}, and {upstreams.MAX_HEADERS_KB} KB in total",
        f"`mill forward` | {exec_session_frames.MAX_FORWARDED_CONNECTIONS} at once",
        f"from {sandbox.MIN_DISK_BYTES >> 20} MiB to {sandbox.BUILD_DISK_BYTES >> 30} GiB",
        f"good versions of a service | {retention.RETAINED_RELEASES} |",
        f"| ended allocations | {_HISTORY_H} h |",
        f"| their logs | {replaced_logs.RETENTION_MS // _DAY_MS} days.",
        f"at most {replaced_logs.MAX_BYTES >> 30} GiB on each node",
        f"and {replaced_logs.MAX_LOGS:,} containers",
        f"| deploys | {_HISTORY_H} h,",
        f"| events | {_HISTORY_H} h,",
        f"{_POLL_S} s by default",
    ],
    "reference/backups": [
        f"pause would last longer than {file_backups.MAX_PAUSE_S:g} seconds",
        f"After {GIVE_WAY_AFTER_MS // 60_000} minutes, mill stops a scheduled dump",
        f"stay for {backup_lineage.OTHER_LINEAGE_RETENTION_MS // _DAY_MS} days",
    ],
    "reference/cluster-backups": [
        f"each of the last {cluster_backups.MAX_CLUSTER_BACKUPS} hours",
    ],
    "reference/defaults": [
        f"for up to {lingering.MAX_REQUEST_MS // 1000} seconds after the switch",
        f"but for {DEFAULT_STOP_TIMEOUT_MS // 1000} in a rollback or a `rolling` update",
        f"of {log_masking.MIN_MASKED_CHARS} or more characters",
        f"without a route {JOB_STOP_TIMEOUT_MS // 1000} seconds",
    ],
    "reference/gates": [
        f"last {release_gate_decisions.MAX_EARLIER_COMMITS} commits",
        f"the running one (up to {repository_poller.MAX_LISTED_COMMITS})",
    ],
    "reference/gitops": [
        f"| `--poll` | `{_POLL_S}s` |",
        f"the last {apply_source_tags.MAX_SEEN_TAGS} tags",
    ],
    "reference/language": [
        f"can have {log_export_block.MAX_LOG_EXPORTS} exports",
        f"declares at most {secret_blocks.MAX_DECLARED_SECRETS:,}",
    ],
    "reference/machines": [
        f"waits {local_restarts.STARTUP_WAIT_S:g} s for a leader",
        f"open connections for up to {supervisor.DRAIN_TIMEOUT_S / 60:g} minutes",
    ],
    "reference/monitoring": [
        f"has been gone for {due_notifications.RESOLVE_DELAY_S / 60:g} minutes",
        f"`Retry-After`, up to {exporter.MAX_RETRY_AFTER_S / 60:g} minutes",
    ],
    "reference/operations": [f"at most {logs.MAX_CONTEXT_LINES}, also with `-f`"],
    "reference/placement": [
        f"with a leader for {alloc_supervisor.LEASE_DURATION_S:g} seconds",
        f"with {_SINGLETON_GRACE_S:g} seconds between SIGTERM",
        f"already has {resource_reservations.ADDRESSES_PER_NODE} containers",
        f"A node has at most {apply_placement.MAX_LABELS_PER_NODE}.",
    ],
    "reference/previews": [
        f"happens {_PREVIEWS.lifetime_ms // _DAY_MS} days after its last commit",
        f"| `--max N` | {_PREVIEWS.max_previews} |",
        f"| `--lifetime TIME` | `{_PREVIEWS.lifetime_ms // _DAY_MS}d` |",
        f"| `--max-capacity PERCENT` | {_PREVIEWS.room_percent} |",
    ],
    "reference/secrets": [f"of {preview_rewriting.DEFAULT_GENERATED_CHARS} random characters"],
    "reference/tasks": [f"logs of the last {apply_tasks.RETAINED_RUNS} runs"],
}


@pytest.mark.parametrize("page", PHRASES_BY_PAGE)
def test_documented_limits_match_code(page: str) -> None:
    text = " ".join(read_page(f"docs/{page}.md").split())
    assert [phrase for phrase in PHRASES_BY_PAGE[page] if phrase not in text] == []
