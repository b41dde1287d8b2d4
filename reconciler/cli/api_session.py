"""Open an API client for one command, and explain slow or failed requests."""

from __future__ import annotations

import asyncio
import sys
from collections.abc import AsyncIterator, Awaitable, Callable, Sequence
from contextlib import asynccontextmanager
from dataclasses import dataclass, replace
from http import HTTPStatus
from pathlib import Path

import click

from reconciler.api.address import address_to_base_url
from reconciler.api.calls.nodes import ListNodes
from reconciler.api.client import Client
from reconciler.api.client.connection import (
    ClusterUnreachableError,
    UntrustedServerError,
    is_node_alive,
)
from reconciler.api.token_formats import LOGIN_PREFIX
from reconciler.cli.contexts import ClusterContext, resolve_cluster_context
from reconciler.cli.output import print_hint, sanitize_line, warn
from reconciler.cli.settings import CliSettings
from reconciler.cli.sign_on_expiry import format_sign_in_hint, warn_if_sign_in_ends_soon
from reconciler.errors import MillError, Unavailable
lazy from reconciler.api.types.rows import NodeRow
lazy from reconciler.cli.local_agent import explain_local_agent_outage

WAIT_NOTICE_DELAY_S = 1.0
"""How long a request may take before the user is told what it is waiting for."""
POLL_INTERVAL_S = 0.1
MISSING_ACCESS_HINTS = ("ask an admin for access", "use a token of role")
"""How the hint of a refusal begins if another grant or role would be enough."""


def run_with_client[T](settings: CliSettings, work: Callable[[Client], Awaitable[T]]) -> T:
    """Run `work` with a client for the selected cluster, and return its result."""
    return asyncio.run(run_with_client_async(settings, work))


async def run_with_client_async[T](
    settings: CliSettings, work: Callable[[Client], Awaitable[T]]
) -> T:
    """Run `work` with a client for the selected cluster, inside an existing event loop."""
    cluster = resolve_cluster_context(settings)
    async with _open_client(settings, cluster) as client:
        try:
            return await work(client)
        except MillError as error:
            raise await _diagnose_error(error, cluster) from error
        finally:
            for warning in client.warnings:
                warn(warning, settings)


def read_with_stale_fallback[T](
    settings: CliSettings, read: Callable[[Client, bool], Awaitable[T]]
) -> tuple[T, frozenset[str]]:
    """Run a read, falling back to one node's local state, with a warning, if there is no quorum.

    The second argument of `read` is True for a stale read. Also returns the names of the
    unresponsive nodes.
    """
    cluster = resolve_cluster_context(settings)

    async def read_or_fall_back() -> tuple[T, frozenset[str]]:
        async with _open_client(settings, cluster) as client:
            try:
                return await read(client, False), frozenset()
            except MillError as error:
                if error.status != HTTPStatus.SERVICE_UNAVAILABLE:
                    raise await _diagnose_error(error, cluster) from error
                failure = error
        return await _read_stale(settings, cluster, failure, read)

    return asyncio.run(read_or_fall_back())


async def _read_stale[T](
    settings: CliSettings,
    cluster: ClusterContext,
    failure: MillError,
    read: Callable[[Client, bool], Awaitable[T]],
) -> tuple[T, frozenset[str]]:
    view = (
        failure.view
        if isinstance(failure, QuorumLostError)
        else await probe_cluster_reachability(cluster)
    )
    if view is None:
        raise explain_cluster_unavailable_error(failure, cluster, None) from failure
    try:
        async with Client(view.responder.addresses, cluster.token, cluster.ca_pem()) as client:
            response = await read(client, True)
    except MillError:
        raise explain_cluster_unavailable_error(failure, cluster, view) from failure
    reason = "no quorum" if view.is_quorum_lost else failure.what
    warn(
        "; ".join(
            filter(
                None,
                (
                    reason,
                    view.describe_unresponsive_nodes(),
                    f"showing the local state of {view.name or 'one node'}, which may be stale",
                ),
            )
        ),
        settings,
    )
    if view.is_quorum_lost:
        print_hint(quorum_recovery_hint(view), settings)
    return response, view.unresponsive


async def _diagnose_error(error: MillError, cluster: ClusterContext) -> MillError:
    if error.status == HTTPStatus.UNAUTHORIZED and cluster.sign_on:
        error.hint = format_sign_in_hint(cluster)
    elif error.status == HTTPStatus.UNAUTHORIZED and LOGIN_PREFIX in cluster.token:
        error.hint = (
            "the value is a login code, which works only with mill login; to get a token for "
            "--token or MILL_TOKEN, add --quiet to mill token create"
        )
    elif error.status == HTTPStatus.UNAUTHORIZED:
        error.hint = (
            (
                "pass a different token with --token or MILL_TOKEN, or select a context with "
                "--context"
            )
            if cluster.token
            else ("pass a token with --token or MILL_TOKEN, or select a context with --context")
        )
    if cluster.sign_on and error.hint.startswith(MISSING_ACCESS_HINTS):
        error.hint += f"; if you have just joined a group, {format_sign_in_hint(cluster)}"
    if isinstance(error, QuorumLostError) or error.status != HTTPStatus.SERVICE_UNAVAILABLE:
        return error
    return explain_cluster_unavailable_error(
        error, cluster, await probe_cluster_reachability(cluster)
    )


@asynccontextmanager
async def _open_client(settings: CliSettings, cluster: ClusterContext) -> AsyncIterator[Client]:
    """Yield an API client. On a terminal, slow requests are explained while they wait. Reads fail
    at once if quorum is known to be lost.
    """

    async def check_quorum() -> QuorumLostError | None:
        view = await probe_cluster_reachability(cluster)
        return QuorumLostError(view) if view is not None and view.is_quorum_lost else None

    warn_if_sign_in_ends_soon(settings, cluster)
    async with Client(
        cluster.addresses, cluster.token, cluster.ca_pem(), check_quorum, settings.why
    ) as client:
        is_interactive = sys.stderr.isatty() and settings.shows_progress
        watch = (
            asyncio.ensure_future(_report_slow_requests(client, cluster))
            if is_interactive
            else None
        )
        try:
            yield client
        finally:
            if watch is not None:
                watch.cancel()
                await asyncio.wait({watch})


async def _report_slow_requests(client: Client, cluster: ClusterContext) -> None:
    last_message = ""
    while True:
        await asyncio.sleep(POLL_INTERVAL_S)
        if client.response_wait_seconds < WAIT_NOTICE_DELAY_S:
            continue
        view: ClusterReachability | None = await probe_cluster_reachability(cluster)
        message = describe_slow_request_cause(cluster, view)
        if message != last_message and client.response_wait_seconds >= WAIT_NOTICE_DELAY_S:
            click.echo(sanitize_line(message), err=True)
            last_message = message
        await asyncio.sleep(WAIT_NOTICE_DELAY_S)


# -- diagnosing an unreachable or leaderless cluster -----------------------------------------------

LIVENESS_TIMEOUT_S = 1.0
NODE_LIST_TIMEOUT_S = 2.0
"""Timeouts for a node's liveness check and for its node list. Both normally take milliseconds."""
MAX_LISTED_NODES = 4
"""The most unresponsive nodes to list with their addresses; the rest are counted."""
DEFAULT_DEV_NODES, DEFAULT_DEV_PORT = 3, 4400
"""The node count and base port that `mill dev` uses by default."""
CHECK_STATUS_HINT = "check the remaining nodes with: mill status"


@dataclass(frozen=True)
class ClusterReachability:
    """The result of probing a cluster from this computer: its nodes, as listed by one that
    responded, and which of them are unresponsive.

    `responder` is a context with only that node's address. `name` is its name, or "" if it is not
    in its own list.
    """

    responder: ClusterContext
    name: str
    nodes: tuple[NodeRow, ...]
    unresponsive: frozenset[str]

    @property
    def is_quorum_lost(self) -> bool:
        """True if too many voters are unresponsive to elect a leader."""
        voters = [row.name for row in self.nodes if row.voter]
        return sum(name not in self.unresponsive for name in voters) <= len(voters) // 2

    @property
    def is_leaderless(self) -> bool:
        """True if no leader is known, or the known leader is unresponsive."""
        return not any(row.leader and row.name not in self.unresponsive for row in self.nodes)

    def describe_unresponsive_nodes(self) -> str:
        """Return a sentence that lists the unresponsive nodes, or "" if all respond."""
        rows = [row for row in self.nodes if row.name in self.unresponsive]
        if not rows:
            return ""
        labels = [f"{row.name} ({row.address})" for row in rows[:MAX_LISTED_NODES]]
        labels += [f"{len(rows) - MAX_LISTED_NODES} more"] if len(rows) > MAX_LISTED_NODES else []
        return f"{_join_with_and(labels)} {'is' if len(rows) == 1 else 'are'} not responding"


class QuorumLostError(Unavailable):
    """The cluster has lost quorum, so a consistent read cannot succeed."""

    problem_type = "lost"

    def __init__(self, view: ClusterReachability) -> None:
        super().__init__(
            f"no quorum; {view.describe_unresponsive_nodes()}",
            hint=f"{CHECK_STATUS_HINT}; {quorum_recovery_hint(view)}",
        )
        self.view = view


async def probe_cluster_reachability(cluster: ClusterContext) -> ClusterReachability | None:
    """Get the node list from the first node that responds and probe the others. Returns None if no
    node responds. Takes one second if a node is unresponsive, and at most three.
    """
    targets = [replace(cluster, addresses=(address,)) for address in cluster.addresses]
    tasks = [asyncio.ensure_future(_fetch_node_list(target)) for target in targets]
    try:
        for done in asyncio.as_completed(tasks):
            result = await done
            if result is not None:
                return await _probe_nodes(*result)
    finally:
        for task in tasks:
            task.cancel()
        await asyncio.wait(tasks)
    return None


async def _fetch_node_list(
    responder: ClusterContext,
) -> tuple[ClusterContext, tuple[NodeRow, ...]] | None:
    try:
        async with (
            asyncio.timeout(NODE_LIST_TIMEOUT_S),
            Client(responder.addresses, responder.token, responder.ca_pem()) as client,
        ):
            return responder, (await client.call(ListNodes(), stale=True)).nodes
    except MillError, TimeoutError:
        return None


async def _probe_nodes(responder: ClusterContext, rows: tuple[NodeRow, ...]) -> ClusterReachability:
    responder_url = address_to_base_url(responder.addresses[0])
    others = [row for row in rows if address_to_base_url(row.address) != responder_url]
    alive = await asyncio.gather(
        *(is_node_alive(row.address, LIVENESS_TIMEOUT_S) for row in others)
    )
    name = next((row.name for row in rows if address_to_base_url(row.address) == responder_url), "")
    if not (name or any(alive)):
        # Behind NAT or a tunnel, the nodes' own addresses are out of reach even if all are well.
        return ClusterReachability(responder, name, rows, frozenset())
    return ClusterReachability(
        responder,
        name,
        rows,
        frozenset(row.name for row, is_alive in zip(others, alive, strict=True) if not is_alive),
    )


def describe_slow_request_cause(cluster: ClusterContext, view: ClusterReachability | None) -> str:
    """Describe what a slow request is waiting for, or return "" if no problem is known."""
    if view is None:
        return f"waiting for a response from {_join_with_and(cluster.addresses)}..."
    if view.is_quorum_lost:
        return f"no leader: waiting for quorum ({view.describe_unresponsive_nodes()})..."
    if view.is_leaderless:
        reason = f" ({view.describe_unresponsive_nodes()})" if view.unresponsive else ""
        return f"no leader: waiting for an election{reason}..."
    return f"waiting ({view.describe_unresponsive_nodes()})..." if view.unresponsive else ""


def explain_cluster_unavailable_error(
    error: MillError, cluster: ClusterContext, view: ClusterReachability | None
) -> MillError:
    """Add the unresponsive nodes and a suggested fix to an error about a missing leader or node."""
    if isinstance(error, UntrustedServerError):
        return error
    if isinstance(error, ClusterUnreachableError) and view is None:
        return _explain_unreachable(error, cluster)
    if view is None or not view.unresponsive:
        return error
    return Unavailable(
        f"{error.what}; {view.describe_unresponsive_nodes()}",
        at=error.at,
        hint=f"{CHECK_STATUS_HINT}; {quorum_recovery_hint(view)}"
        if view.is_quorum_lost
        else error.hint,
    )


def quorum_recovery_hint(view: ClusterReachability) -> str:
    """Return advice for restoring quorum, for either a real cluster or a `mill dev` cluster."""
    data = view.responder.data
    if data and _is_dev_data_dir(Path(data)):
        names = sorted(view.unresponsive)
        return f"restart the nodes with: mill dev start {names[0]} --data {data}" + (
            ", and likewise for the others" if len(names) > 1 else ""
        )
    return (
        "restart each node with: mill agent, or systemctl start mill; if they are permanently "
        "lost, see the recovery steps in docs/troubleshooting/disaster-recovery.md"
    )


def _explain_unreachable(error: ClusterUnreachableError, cluster: ClusterContext) -> MillError:
    """Return an error that explains why none of the cluster's addresses responds.

    It names the cause if that is on this machine, such as a stopped agent or dev cluster.
    """
    if cluster.data and _is_dev_data_dir(Path(cluster.data)):
        return ClusterUnreachableError(
            f"no response from {_join_with_and(cluster.addresses)}: "
            "the development cluster is not running",
            at=cluster.data,
            hint=f"start it again with: {_dev_command_line(cluster)}",
        )
    stopped = explain_local_agent_outage(cluster)
    if stopped is not None:
        return ClusterUnreachableError(
            f"no response from {_join_with_and(cluster.addresses)}: {stopped.what}",
            at=stopped.at,
            hint=stopped.hint,
        )
    if len(cluster.addresses) == 1:
        return error
    return ClusterUnreachableError(
        f"no response from {_join_with_and(cluster.addresses)}",
        hint="check that the nodes are running, or specify another with --address",
    )


def _is_dev_data_dir(directory: Path) -> bool:
    try:
        return any(directory.glob("node-*/node.json"))
    except OSError:  # it belongs to another user
        return False


def _dev_command_line(cluster: ClusterContext) -> str:
    """Reconstruct the `mill dev` command that started the cluster, as far as the context shows."""
    port = int(address_to_base_url(cluster.addresses[0]).rpartition(":")[2])
    count = len(cluster.addresses)
    return (
        f"mill dev --data {cluster.data}"
        + (f" --nodes {count}" if count != DEFAULT_DEV_NODES else "")
        + (f" --base-port {port}" if port != DEFAULT_DEV_PORT else "")
    )


def _join_with_and(items: Sequence[str]) -> str:
    *leading, last = items
    return f"{', '.join(leading)} and {last}" if leading else last
