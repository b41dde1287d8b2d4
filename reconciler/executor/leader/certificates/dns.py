"""DNS for certificates: check that a host resolves to the cluster, and solve DNS-01 challenges."""

from __future__ import annotations

import asyncio
import contextlib
import ipaddress
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterable
from urllib.parse import urlsplit

import msgspec
import structlog

from reconciler.errors import MillError, Unavailable, Unprocessable
from reconciler.executor.leader.certificates.errors import AcmeUnavailableError
from reconciler.executor.leader.tasks.on_demand_runs import TaskOperations
from reconciler.executor.requests import StartTaskRunRequest
from reconciler.fsm.state import State
from reconciler.fsm.state_records import AcmeOrder

log = structlog.get_logger()


# Check DNS before ordering: an order for a host that resolves elsewhere would fail, and ACME
# servers count failures against rate limits.


MAX_LISTED_ADDRESSES = 3
ANY_ADDRESS = "0.0.0.0/0"


class HostDoesNotResolveToClusterError(MillError):
    """The host has no DNS address, or none that belongs to the cluster."""

    problem_type = "leads-elsewhere"
    status = 409


class HostDnsChecker:
    """Checks that hosts resolve to the cluster.

    `resolve` returns a host's addresses from the name servers that containers use, and raises
    MillError if they do not respond. `list_ipv6_addresses` returns those that the nodes report for
    their ingress.
    """

    def __init__(
        self,
        resolve: Callable[[str], Awaitable[list[str]]],
        list_ipv6_addresses: Callable[[], Iterable[str]] = tuple,
    ) -> None:
        self._resolve = resolve
        self._list_ipv6_addresses = list_ipv6_addresses

    async def check_resolves_to_cluster(self, host: str, state: State) -> None:
        """Raise HostDoesNotResolveToClusterError unless the host resolves to a node or a configured
        address.

        The lookup is skipped if any address is configured as acceptable.
        """
        extra_networks = state.acme.addresses if state.acme else ()
        if ANY_ADDRESS in extra_networks:
            return
        node_addresses = _node_addresses(state)
        try:
            resolved = await self._resolve(host)
        except MillError as error:
            raise HostDoesNotResolveToClusterError(error.what, hint=error.hint) from error
        if any(self._is_cluster_address(address, state) for address in resolved):
            return
        if resolved and not any(map(_is_loopback, node_addresses)):
            # systemd-resolved answers from /etc/hosts first, where cloud-init maps the machine's
            # own name to 127.0.1.1. Such an answer says nothing about public DNS.
            resolved = [address for address in resolved if not _is_loopback(address)]
            if not resolved:
                return
        target = _format_addresses(node_addresses)
        if _uses_public_ca(state) and not any(map(_is_global, node_addresses)):
            target = f"the public address of your nodes (their private addresses are {target})"
        if public_ipv6 := sorted(filter(_is_global, self._list_ipv6_addresses())):
            target += f" (for IPv6: {_format_addresses(public_ipv6)})"
        if not resolved:
            raise HostDoesNotResolveToClusterError(
                f"{host} has no address in DNS", hint=f"point it to {target}"
            )
        # The option replaces the list, and other hosts' renewals depend on its present entries.
        options = " ".join(f"--public-ip {entry}" for entry in (*extra_networks, resolved[0]))
        raise HostDoesNotResolveToClusterError(
            f"{host} resolves to {_format_addresses(resolved)}, which is not a node of this "
            "cluster",
            hint=f"point it to {target}; or, if that address forwards to the cluster, run: mill "
            f"certificates set {options}",
        )

    async def diagnose(self, host: str, state: State) -> str:
        """Return a DNS problem that may explain why the certificate authority could not validate a
        host, or "".

        This finds problems that `check` lets pass. It never prevents an order: a node does not know
        all of its addresses, and internal DNS may differ from public DNS.
        """
        extra_networks = state.acme.addresses if state.acme else ()
        try:
            resolved = await self._resolve(host)
        except MillError:
            return ""
        foreign_ipv6 = [
            address
            for address in resolved
            if ":" in address
            and not _is_loopback(address)
            and not self._is_cluster_address(address, state)
        ]
        if foreign_ipv6 and ANY_ADDRESS not in extra_networks:
            return (
                f"its AAAA record points to {foreign_ipv6[0]}, which certificate authorities try "
                "first: if that is not a node, remove the record"
            )
        if resolved and _uses_public_ca(state) and not any(map(_is_global, resolved)):
            return (
                f"from this cluster it resolves only to {_format_addresses(resolved)}, which is "
                "not publicly reachable: check its public DNS records"
            )
        if own_ipv6 := sorted(set(resolved).intersection(self._list_ipv6_addresses())):
            return (
                f"certificate authorities try its AAAA record first: check that port 80 of "
                f"{own_ipv6[0]} is open in the firewalls of the machine and the provider"
            )
        return ""

    def _is_cluster_address(self, address: str, state: State) -> bool:
        extra_networks = state.acme.addresses if state.acme else ()
        ip = ipaddress.ip_address(address)
        return (
            address in _node_addresses(state)
            or str(ip) in self._list_ipv6_addresses()
            or any(ip in ipaddress.ip_network(network) for network in extra_networks)
        )


PUBLIC_CA_DOMAINS = ("letsencrypt.org", "zerossl.com", "pki.goog", "ssl.com", "buypass.com")
"""The certificate authorities that validate from the public internet."""


def _uses_public_ca(state: State) -> bool:
    host = urlsplit(state.acme.directory).hostname if state.acme else ""
    return (host or "").endswith(PUBLIC_CA_DOMAINS)


def _is_global(address: str) -> bool:
    return ipaddress.ip_address(address).is_global if address else False


def _is_loopback(address: str) -> bool:
    return ipaddress.ip_address(address).is_loopback if address else False


def _node_addresses(state: State) -> list[str]:
    """Return the IP addresses of all nodes."""
    return sorted({node.api.rpartition(":")[0].strip("[]") for node in state.nodes.values()})


def _format_addresses(addresses: list[str]) -> str:
    return ", ".join(addresses[:MAX_LISTED_ADDRESSES]) + (
        " …" if len(addresses) > MAX_LISTED_ADDRESSES else ""
    )


# DNS-01 records for wildcard certificates (RFC 8555, 8.4). A user-defined task creates and removes
# them, because every DNS provider has a different API.


DNS_TASK_TIMEOUT_S = 600.0
"""The time limit for a run of the DNS task, including its image pull."""
PROPAGATION_TIMEOUT_S = 600.0
"""How long a provider may take to publish the record on its own name servers."""
POLL_INTERVAL_S = 1.0


class DnsChallengeSolver(msgspec.Struct, frozen=True):
    """Creates and removes DNS-01 records by running a task.

    `lookup_txt` returns the TXT values on which all authoritative name servers agree.
    """

    tasks: TaskOperations
    lookup_txt: Callable[[str], Awaitable[frozenset[str]]]

    @contextlib.asynccontextmanager
    async def publish_txt_records(
        self, task: str, host: str, order: AcmeOrder
    ) -> AsyncGenerator[None]:
        """Create the order's TXT records, wait until they are visible, and remove them when it
        finishes.

        The task runs are keyed by the order, so a leader that resumes it repeats none of them.
        """
        name = "_acme-challenge." + host.removeprefix("*.")
        is_finished = True
        try:
            for value in order.txt:
                await self._run_dns_task(task, name, value, "present", order.url)
            await self._wait_for_propagation(name, frozenset(order.txt))
            yield
        except asyncio.CancelledError, AcmeUnavailableError, Unavailable:
            is_finished = False
            raise
        finally:
            if is_finished:
                await self._clean_up(task, name, order)

    async def _clean_up(self, task: str, name: str, order: AcmeOrder) -> None:
        for value in order.txt:
            try:
                await self._run_dns_task(task, name, value, "cleanup", order.url)
            except MillError as error:
                log.warning("record_stays", name=name, reason=error.what)

    async def _run_dns_task(
        self, task: str, name: str, value: str, action: str, order: str
    ) -> None:
        request = StartTaskRunRequest(
            task=task, env={"ACME_NAME": name, "ACME_VALUE": value, "ACME_ACTION": action}
        )
        run = await self.tasks.start_on_demand_run(request, "", f"{order} {value} {action}")
        result = await self.tasks.wait_for_run(run.id, DNS_TASK_TIMEOUT_S)
        if result is None or result.status != "stopped":
            reason = (
                result.reason
                if result and result.has_ended
                else f"timed out after {DNS_TASK_TIMEOUT_S:.0f} s"
            )
            raise Unprocessable(
                f"task {task} did not create the DNS record {name}: {reason}",
                hint=f"check its logs with: mill logs {run.id}",
            )

    async def _wait_for_propagation(self, name: str, values: frozenset[str]) -> None:
        try:
            async with asyncio.timeout(PROPAGATION_TIMEOUT_S):
                # external state, so it must be polled
                while not values <= await self.lookup_txt(name):  # noqa: ASYNC110
                    await asyncio.sleep(POLL_INTERVAL_S)
        except TimeoutError:
            raise Unprocessable(
                f"DNS record {name} is still not visible {PROPAGATION_TIMEOUT_S:.0f} s after the "
                "task created it",
                hint="check how the task uses ACME_NAME and ACME_VALUE",
            ) from None
