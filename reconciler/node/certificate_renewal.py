"""Renew this node's own certificate before it expires."""

from __future__ import annotations

import asyncio
from collections.abc import Callable
from typing import TYPE_CHECKING

import structlog

from reconciler.errors import MillError, Unavailable
from reconciler.fsm.apply_clock import CLOCK_TOLERANCE_MS
from reconciler.ledger.replicated_state import Ledger
from reconciler.node.config import PeerConfig
from reconciler.pki.certificates import NodeIdentity, certificate_ip_addresses

if TYPE_CHECKING:
    from reconciler.executor.rpc.grpc_channels import PeerCredentials
from reconciler.executor.leader.nodes.ca import renew_node_certificate

log = structlog.get_logger()


# A node renews its certificate with a new key, signed by the leader, and without a restart.
#
# Renewal starts while a third of the lifetime remains, so weeks without a leader do no harm.


MAX_CHECK_INTERVAL_S = 300.0
"""The longest sleep between checks, because clocks get adjusted and machines get suspended."""
MAX_RETRY_DELAY_S = 60.0
"""The delay between attempts. It is shorter if the certificate is about to expire."""
MIN_RETRY_DELAY_S = 0.5
NEW_ADDRESS_RETRY_DELAY_S = 2.0

ReloadCertificate = Callable[[bytes, bytes, bytes], None]
"""A callback that uses a new CA, certificate and key (PEM) for future connections."""


class NodeCertificateRenewer:
    """Renews one node's certificate, and passes each new one to `reload_callbacks` in order.

    The certificate is also renewed if it is not valid for the addresses of `local_peer`.
    """

    def __init__(
        self,
        ledger: Ledger,
        identity: NodeIdentity,
        credentials: PeerCredentials,
        reload_callbacks: tuple[ReloadCertificate, ...],
        local_peer: PeerConfig | None = None,
    ) -> None:
        self._local_peer = local_peer
        self._ledger = ledger
        self._identity = identity
        self._credentials = credentials
        self._reload_callbacks = reload_callbacks

    async def run(self) -> None:
        while True:
            if self._local_peer is not None:
                await self._renew_for_new_address(self._local_peer)
            due_s = self._identity.seconds_until_renewal()
            if due_s > 0 and not self._is_from_the_future():
                await asyncio.sleep(min(due_s, MAX_CHECK_INTERVAL_S))
                continue
            try:
                await self.renew_now()
                if self._identity.is_not_yet_valid():  # The leader's clock is ahead.
                    await asyncio.sleep(MAX_CHECK_INTERVAL_S)
            except (MillError, OSError) as error:
                remaining_s = self._identity.seconds_until_expiry()
                log.warning(
                    "renewal_failed",
                    reason=str(error),
                    left_s=round(remaining_s),
                    hint=(
                        ""
                        if remaining_s > 0
                        else "the node certificate has expired, so other nodes reject "
                        "this node: run `mill leave --force` here and `mill "
                        "remove` on another node, then join again"
                    ),
                )
                await asyncio.sleep(
                    max(MIN_RETRY_DELAY_S, min(MAX_RETRY_DELAY_S, remaining_s / 20))
                )

    async def _renew_for_new_address(self, local: PeerConfig) -> None:
        """Renew once the leader, which signs the address in the state, knows the new one."""
        while self._lacks_address(local.host) or self._lacks_address(local.public_host):
            await self._ledger.wait_until(
                lambda state: (
                    state.authority is not None
                    and local.name in state.nodes
                    and state.nodes[local.name].agent == local.agent_address
                )
            )
            try:
                await self.renew_now()
                if not self._lacks_address(local.host):
                    return  # An older leader omits the public address. The next check asks again.
            except (MillError, OSError) as error:
                log.warning("renewal_failed", reason=str(error))
            await asyncio.sleep(NEW_ADDRESS_RETRY_DELAY_S)

    def _lacks_address(self, host: str) -> bool:
        return host not in ("", *certificate_ip_addresses(self._identity.identity.cert_pem))

    def _is_from_the_future(self) -> bool:
        """Return True if the certificate is not valid yet, although this node's clock is right."""
        return self._identity.is_not_yet_valid() and (
            0 < self._ledger.state.time_ms <= self._ledger.clock.wall_ms() + CLOCK_TOLERANCE_MS
        )

    async def renew_now(self) -> None:
        """Renew the certificate once. Raises MillError or OSError, leaving the previous certificate
        in place.
        """
        leader = self._ledger.leader
        node = self._ledger.state.nodes.get(leader or "")
        if node is None:
            raise Unavailable("cannot renew the node certificate: no cluster leader")
        csr_pem = self._identity.create_renewal_csr()
        public_host = self._local_peer.public_host if self._local_peer else ""
        certificate = await renew_node_certificate(
            node.agent, node.name, csr_pem, self._credentials, within_s=0.0, public_host=public_host
        )
        renewed = self._identity.install_certificate(certificate)
        for reload in self._reload_callbacks:
            try:
                reload(*renewed)
            except Exception:
                # Do not retry: the callbacks that succeeded must not run twice because one failed.
                log.exception("reload_failed")
        log.info("certificate_renewed", left_s=round(self._identity.seconds_until_expiry()))
