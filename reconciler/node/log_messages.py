"""Add a plain message to each warning and error whose event name does not explain it.

Operators filter by event names, so an unclear name cannot be changed. A message must be true at
every place that logs its event.
"""

from __future__ import annotations

import logging

from structlog.typing import EventDict, WrappedLogger

LOG_MESSAGES = {
    "actor_failed": "unexpected error while supervising an allocation; retrying",
    "advice_stumbled": (
        "unexpected error while asking the certificate authority when to renew; retrying"
    ),
    "agent_away": "the leader lost its connection to a node's agent; reconnecting",
    "applied_commit_not_read": "cannot read the source's applied commit to repair its services",
    "applied_index_not_saved": (
        "cannot save the applied Raft index, which the node needs to start without a leader"
    ),
    "archive_damaged": "a file in the archive of the Raft log is corrupt",
    "archive_failed": (
        "cannot update the archive of the Raft log; the cluster's history may have a gap"
    ),
    "audit_not_written": "cannot write to the audit log; records are being lost",
    "borders_failed": "cannot load the rules that isolate private networks from each other",
    "build_disk_dropped": "discarding the build cache, so the next builds are slower",
    "build_stumbled": "a build failed for a reason outside its Dockerfile",
    "buildkitd_ended": "the BuildKit daemon exited",
    "clock_corrected": "stored times are ahead of the leader's clock; moving them back",
    "connections_not_ended": "cannot close connections to a replaced or unreachable container",
    "containerd_away": (
        "lost containerd's event stream, which reports out-of-memory kills; reconnecting"
    ),
    "delivery_crashed": "unexpected error while sending an alarm notification",
    "dependencies_not_healthy": (
        "starting a container although its dependencies did not become healthy in time"
    ),
    "deploy_taken_back": "a deploy was rolled back during its watch",
    "dns_process_gone": "lost the connection to the DNS process; reconnecting or restarting it",
    "dns_process_not_renewed": "cannot replace the outdated DNS process",
    "door_blocked": "cannot pass another node's connection to this node's gRPC server",
    "door_closed": "closing the connection of a node that is not a member of the cluster",
    "door_full": "refused a connection from a node that already has too many",
    "door_shut": "cannot accept connections; pausing briefly",
    "drift_righted": "the agent corrected a container that differed from its desired state",
    "edge_failed": "the controller that configures Envoy and DNS crashed",
    "edge_index_not_kept": (
        "cannot save the log index that Envoy serves; a restarted agent may briefly publish older "
        "routes"
    ),
    "edge_not_confirmed": "Envoy, DNS or the NAT rules have not accepted the latest configuration",
    "edges_late": (
        "not every node confirmed in time that it serves the challenge of a certificate order"
    ),
    "envoy_not_renewed": "cannot replace the outdated Envoy process; retrying",
    "envoy_refused": "Envoy rejected a configuration update",
    "exec_not_cleared": "cannot clean up after an exec session",
    "forwarded_stream_broke": "a stream from the leader was interrupted; its client must reconnect",
    "forwarding_switched_on": "IP forwarding was off on this machine, and the agent turned it on",
    "git_failed": "unexpected error in a request to a hosted git repository",
    "git_reader_died": (
        "the process that reads a git repository ended, probably at its memory or CPU time limit"
    ),
    "repository_damaged": (
        "this node's copy of a hosted repository is damaged; the node fetches a good copy from "
        "another node, and then keeps this one for a week"
    ),
    "git_ref_not_stored": (
        "git cannot store a ref of a hosted repository as it was pushed; its objects are kept "
        "below refs/invalid/"
    ),
    "heal_waits": "cannot complete the check for failed allocations and nodes; retrying",
    "image_not_stored": "cannot copy an image to the backup store",
    "image_update_broke": "unexpected error while checking a source for newer image tags",
    "images_not_forgotten": "cannot delete unused images from the backup store",
    "images_not_listed": "cannot list the node's images; reporting none to the leader",
    "job_broke": "unexpected error in a backup, restore or verification job on this node",
    "job_failed": "a backup, restore or verification job failed on this node",
    "job_stumbled": (
        "unexpected error while the leader ran a volume's backup, restore or verification job"
    ),
    "job_waits": "cannot continue a volume's backup, restore or verification job; retrying",
    "journal_torn": (
        "dropped an incomplete write at the end of the Raft journal, as a crash leaves it"
    ),
    "last_state_not_recovered": (
        "cannot rebuild the last known state, which the node needs to restart containers without a "
        "leader"
    ),
    "leading_failed": "the leader's control loops crashed; restarting them",
    "lease_not_kept": "cannot save when the lease of this node's singletons expires",
    "local_restarts_failed": (
        "unexpected error in the loop that restarts containers while there is no leader"
    ),
    "log_close_failed": "cannot close the files of the Raft log",
    "log_closed": (
        "the Raft log is closed after a disk failure; containers and the ingress keep running"
    ),
    "log_failed": "the Raft log failed on this node",
    "log_moved_aside": "moved the Raft log aside, so that the node can rejoin with a new copy",
    "log_not_drained": "cannot confirm that a container's last output is in its log",
    "log_process_not_renewed": (
        "cannot replace the outdated process that writes the containers' logs"
    ),
    "log_rejoined": "the Raft log has caught up, and the node has rejoined the cluster",
    "log_rejoins": "the Raft log may lack entries; the node does not vote until it has caught up",
    "log_stays_closed": "the Raft log is still closed after a disk failure",
    "log_stream_failed": "unexpected error while streaming logs to a client",
    "logs_removed_early": "deleted the log of an ended container to free disk space",
    "loop_failed": "unexpected error in a background loop or in one of its items",
    "loop_stumbled": "a background loop or one of its items failed",
    "move_failed": "unexpected error while moving volumes to another node",
    "no_access_log": "cannot open the ingress access log; traffic is served without it",
    "no_certificate": "cannot obtain an HTTPS certificate",
    "no_http3": "Envoy rejected the configuration of the HTTP/3 listener",
    "no_way_outside": (
        "cannot start slirp4netns, so containers have no outbound network access; retrying"
    ),
    "node_may_be_a_copy": (
        "if this machine is a copy and its original still runs, both run the same services and "
        "scheduled tasks, deploy commits, send notifications and write to the backup store; to "
        "test backups safely, turn the copy off and run a drill on an empty machine: "
        "mill init --restore LOCATION --drill"
    ),
    "nodes_not_kept": "cannot save the addresses of the other nodes",
    "not_all_moved": (
        "the node is shutting down before all its allocations have moved to other nodes"
    ),
    "not_copied": "cannot copy an image or a hosted git repository to another node",
    "not_forgotten": "cannot delete expired backups from the backup store",
    "not_kept": "cannot update the copies of an image or a hosted git repository",
    "not_set_aside": "cannot preserve the data in a container's anonymous volumes",
    "not_stopped": "cannot stop and remove a container",
    "not_told": "cannot deliver an alarm notification",
    "order_refused": "rejected a request from the leader of an earlier term",
    "order_stumbled": "unexpected error while ordering an HTTPS certificate",
    "order_unconfirmed": (
        "rejected a request because its sender could not be confirmed as the leader"
    ),
    "order_unreadable": "cannot decode the saved start request of an allocation",
    "order_unwritten": "cannot save the start request of an allocation",
    "own_call_failed": "unexpected error in a request that this node sent to itself",
    "peers_not_reached": "cannot set up the routes to containers on other nodes",
    "peers_not_watched": "cannot ping the other nodes to detect unreachable ones; retrying",
    "network_repaired": "a part of the node's network was missing, and the agent restored it",
    "port_taken": "another program on this machine uses a port that the ingress needs",
    "ports_not_closed": "cannot close the firewall ports that were opened for this node",
    "preview_end_broke": "unexpected error while removing a preview",
    "previews_broke": "unexpected error while updating a source's previews",
    "previews_not_followed": "cannot update a source's previews from its branches; retrying",
    "probe_failed": "unexpected error while running a health check, which counts as failed",
    "pull_failed": "unexpected error while pulling an image",
    "push_failed": "unexpected error while handling a git push",
    "push_not_seen_yet": "this node has not applied a push's Raft log entry in time",
    "record_stays": "cannot delete the DNS record of a certificate challenge",
    "recovered": "this node is now the cluster's only voter, with the state in its own Raft log",
    "registry_failed": "unexpected error in a request to the cluster's image registry",
    "reload_failed": "a component cannot load the node's renewed certificate",
    "removed": "this node was removed from the cluster, and is stopping",
    "renewal_failed": "cannot renew the node's own certificate; retrying",
    "request_failed": "unexpected error in an API request",
    "rewrite_not_recorded": "cannot record that the history of a source's branch was rewritten",
    "route_not_built": "cannot convert a route to Envoy's configuration, so the route is closed",
    "run_not_noted": "cannot mark a container's restart in its log",
    "run_waits": "cannot start or update a task run; retrying",
    "schedule_waits": "cannot process a task's schedule; retrying",
    "session_cut": "the leader's session with a node's agent was cancelled; reconnecting",
    "session_failed": "unexpected error in the leader's session with a node's agent; reconnecting",
    "session_refused": (
        "refused a session: the caller is not the leader that it names, or not a member"
    ),
    "singleton_gives_way": (
        "stopping a singleton whose lease expired, since another node may start its replacement"
    ),
    "source_look_broke": "unexpected error while polling or syncing a git source",
    "source_not_recorded": "cannot record the result of a git source's sync",
    "start_broke": "unexpected error while starting a container",
    "start_failed": "cannot start a container",
    "status_refused": "the forge did not accept a commit status",
    "stop_failed": "cannot stop a container; retrying",
    "stop_not_recorded": "cannot record on disk that an allocation was stopped",
    "tail_failed": "cannot read a container's last log lines for its report",
    "term_not_kept": "cannot save the newest leader's term on disk",
    "tidy_failed": "cannot remove unused logs, images or other data from the disk",
    "volume_stays": "cannot move volumes, so they stay on their current node",
    "watch_stumbled": "cannot check or end a deploy's watch; retrying",
    "way_outside_gone": (
        "slirp4netns, which gives containers outbound network access, exited; restarting it"
    ),
}


def add_log_message(_logger: WrappedLogger, _method: str, event: EventDict) -> EventDict:
    """Add the field `message` to a warning or error. It must run after `add_log_level`."""
    if event["level"] not in ("debug", "info") and event["event"] in LOG_MESSAGES:
        event.setdefault("message", LOG_MESSAGES[event["event"]])
    return event


class LogMessageFormatter(logging.Formatter):
    """Add the message to a line of `raft`, which logs `EVENT key=value…` through `logging`."""

    def formatMessage(self, record: logging.LogRecord) -> str:
        line = super().formatMessage(record)
        message = LOG_MESSAGES.get(line.partition(" ")[0])
        return f'{line} message="{message}"' if message else line
