"""Each warning and error in a node's log explains itself, by its name or by a message."""

from __future__ import annotations

import re
import shlex
import subprocess
import sys
from pathlib import Path

import pytest

import reconciler
from reconciler.node.log_messages import LOG_MESSAGES

SELF_EXPLANATORY_EVENTS = {
    *("folder_mounts_not_read", "folder_mounts_not_saved"),
    "address_changed",
    "alloc_timed_out",
    "apparmor_profile_not_loaded",
    "build_failed",
    "containerd_down",
    "deploy_failed",
    "dns_process_not_started",
    "envoy_down",
    "file_rescue_failed",
    "firewall_not_updated",
    "firewall_rules_not_removed",
    "images_not_resolved_in_time",
    "log_export_failed",
    "log_export_lost_lines",
    "log_export_progress_unreadable",
    "log_timestamps_not_corrected",
    "logs_unavailable",
    "node_failed",
    "registry_mirror_failed",
    "repository_not_backed_up",
    "repository_not_repaired",
    "repository_not_restored",
    "repository_not_verified",
    "restart_record_not_synced",
    "restore_failed",
    "service_nat_failed",
    "total_memory_limit_failed",
    "udp_flows_not_deleted",
}
WARNING_OR_ERROR_CALL = re.compile(r'log\.(?:warning|error|exception|critical)\(\s*(?:"(\w+))?')

LOGGING_SCRIPT = """
import logging, sys, structlog
from reconciler.node.process_lifecycle import configure_logging_to_stream

configure_logging_to_stream(sys.stderr)
log = structlog.get_logger()
log.warning("door_shut", reason="Too many open files")
log.exception("advice_stumbled")
log.warning("deploy_failed")
log.info("job_waits")
logging.getLogger("reconciler.raft.journal").warning("journal_torn offset=%d", 7)
"""


def test_every_warning_and_error_has_a_message_or_a_self_explanatory_name() -> None:
    logged = {
        event or f"an event name that is not a string literal, in {file.name}"
        for file in Path(reconciler.__file__).parent.rglob("*.py")
        for event in WARNING_OR_ERROR_CALL.findall(file.read_text())
    }
    listed = LOG_MESSAGES.keys() | SELF_EXPLANATORY_EVENTS
    assert not logged - listed, "add a message to reconciler/node/log_messages.py"
    assert not listed - logged, "these events are no longer logged as warnings or errors"
    assert not LOG_MESSAGES.keys() & SELF_EXPLANATORY_EVENTS


@pytest.mark.slow
def test_node_log_has_the_event_name_and_its_message() -> None:
    stderr = subprocess.run(
        [sys.executable, "-c", LOGGING_SCRIPT],
        capture_output=True,
        text=True,
        check=True,
        timeout=60,
    ).stderr
    warning, error, self_explanatory, info, raft = map(shlex.split, stderr.splitlines())
    assert warning[1:] == [
        "level=warning",
        "event=door_shut",
        "message=cannot accept connections; pausing briefly",
        "reason=Too many open files",
    ]
    assert error[2:4] == ["event=advice_stumbled", f"message={LOG_MESSAGES['advice_stumbled']}"]
    assert self_explanatory[1:] == ["level=warning", "event=deploy_failed"]
    assert info[1:] == ["level=info", "event=job_waits"]
    assert raft == ["journal_torn", "offset=7", f"message={LOG_MESSAGES['journal_torn']}"]
