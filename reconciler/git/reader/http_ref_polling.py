"""List the refs of repositories over HTTP repeatedly, inside the long-lived reader process.

Successive polls share connections, because a TLS handshake costs more than the poll itself. Git's
protocol v2 is stateless (gitprotocol-v2(5)), so they also omit the request for the server's
capabilities. The refs themselves are never cached.
"""

from __future__ import annotations

import threading
from collections.abc import Callable, Sequence
from time import monotonic
from typing import NamedTuple

from dulwich.objects import ObjectID
from dulwich.refs import Ref

from reconciler.git.reader.dulwich_clients import HttpClient, RefListTooLargeError
from reconciler.git.reader.reader_messages import GitTarget
from reconciler.git.reader.transport import GitRateLimitedError
from reconciler.git.repository_url import GitCredentials, GitLocation

MAX_CONNECTION_AGE_S = 60.0
"""A changed DNS record or CA applies after this time. Firewalls keep idle connections longer."""
MAX_RETRIED_FAILURE_S = 2.0
"""After a slower failure, a second attempt would probably exceed the poll's timeout."""
MAX_IDLE_CLIENTS = 128
MAX_KNOWN_REPOSITORIES = 4_096

_ClientKey = tuple[str, GitCredentials | None]
"""An origin and its credentials. Some servers authenticate a connection, and not each request."""


class _ReusableClient(NamedTuple):
    key: _ClientKey
    client: HttpClient
    expires_at: float


class HttpRefPoller:
    """Lists refs with as few connections and requests as possible. Thread-safe."""

    def __init__(
        self,
        create_client: Callable[[GitTarget], HttpClient],
        max_connection_age_s: float = MAX_CONNECTION_AGE_S,
    ) -> None:
        self._create_client = create_client
        self._max_connection_age_s = max_connection_age_s
        self._lock = threading.Lock()
        self._idle: list[_ReusableClient] = []
        self._capabilities: dict[GitLocation, set[bytes]] = {}

    def list_refs(self, target: GitTarget, prefixes: Sequence[bytes]) -> dict[Ref, ObjectID | None]:
        """Return at least the refs with these prefixes. Raises the errors of dulwich.

        If a reused connection or the remembered capabilities fail, try once more without them.
        """
        key = target.location.origin, target.credentials
        # A repository whose last poll failed has no entry, and so gets only one attempt.
        if (capabilities := self._capabilities.get(target.location)) is not None:
            reusable = self._take_idle(key) or self._open(key, target)
            started_at = monotonic()
            try:
                return self._list(reusable, target, prefixes, capabilities)
            except GitRateLimitedError, RefListTooLargeError, MemoryError:
                raise
            except Exception:
                self._capabilities.pop(target.location, None)
                if monotonic() - started_at > MAX_RETRIED_FAILURE_S:
                    raise
        return self._list(self._open(key, target), target, prefixes, set())

    def _list(
        self,
        reusable: _ReusableClient,
        target: GitTarget,
        prefixes: Sequence[bytes],
        capabilities: set[bytes],
    ) -> dict[Ref, ObjectID | None]:
        refs, capabilities = reusable.client.list_refs(target.location.path, prefixes, capabilities)
        with self._lock:
            if len(self._capabilities) >= MAX_KNOWN_REPOSITORIES:
                self._capabilities.clear()
            self._capabilities[target.location] = capabilities
            self._idle = [*self._idle[1 - MAX_IDLE_CLIENTS :], reusable]
        return refs

    def _open(self, key: _ClientKey, target: GitTarget) -> _ReusableClient:
        expires_at = monotonic() + self._max_connection_age_s
        return _ReusableClient(key, self._create_client(target), expires_at)

    def _take_idle(self, key: _ClientKey) -> _ReusableClient | None:
        """Remove and return an idle client. urllib3 closes the connections of discarded ones."""
        now = monotonic()
        with self._lock:
            self._idle = [item for item in self._idle if item.expires_at > now]
            for index in reversed(range(len(self._idle))):
                if self._idle[index].key == key:
                    return self._idle.pop(index)
        return None
