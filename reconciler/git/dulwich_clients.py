"""dulwich's clients, extended to send the object filter over protocol v0 too.

dulwich sends it only over v2. Many servers speak v0, such as every sshd that does not accept
GIT_PROTOCOL, and without the filter a request for 100 commits also returns all their files.
"""

from __future__ import annotations

import io
from collections.abc import Callable
from typing import Any

from dulwich.client import GitClient, SSHGitClient, Urllib3HttpGitClient
from dulwich.protocol import CAPABILITY_FILTER, pkt_line

READ_AHEAD_BYTES = 16 * 1024


class ProtocolV0ObjectFilter:
    """Adds a partial-clone object filter to a fetch request in git protocol v0.

    The `filter` line goes after the `deepen` line (gitprotocol-pack(5)).
    """

    def __init__(self) -> None:
        self._deepen = b""
        self._filter = b""
        self._offered = False

    def set_filter_for_next_fetch(self, depth: int, filter_spec: bytes) -> None:
        """Set the filter for the next fetch, which has this depth."""
        self._deepen = pkt_line(b"deepen %d\n" % depth)
        self._filter = pkt_line(b"filter %s\n" % filter_spec)

    def required_capabilities(self, server_capabilities: set[bytes]) -> set[bytes]:
        """Return the git capabilities that a fetch request must add to use an object filter.

        Over v2, the server lists the filter as a feature of `fetch` instead, so nothing is added.
        """
        self._offered = bool(self._filter) and CAPABILITY_FILTER in server_capabilities
        return {CAPABILITY_FILTER} if self._offered else set()

    def add_filter_to_fetch_request(self, data: bytes) -> bytes:
        """Return the complete packets of an outgoing git fetch request, with the object filter
        inserted if the server supports it.
        """
        return data.replace(self._deepen, self._deepen + self._filter, 1) if self._offered else data


class _FilteringClient(GitClient):
    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.filter_v0 = ProtocolV0ObjectFilter()

    def _negotiate_upload_pack_capabilities(self, server_capabilities: set[bytes]) -> Any:
        capabilities, *rest = super()._negotiate_upload_pack_capabilities(server_capabilities)
        return (capabilities | self.filter_v0.required_capabilities(server_capabilities), *rest)


class _RawReader(io.RawIOBase):
    """A raw stream that gets its data from a `read` function."""

    def __init__(self, read: Callable[[int], bytes]) -> None:
        self._read = read

    def readable(self) -> bool:
        return True

    def readinto(self, buffer: Any) -> int:
        data = self._read(len(buffer))
        buffer[: len(data)] = data
        return len(data)


class HttpClient(_FilteringClient, Urllib3HttpGitClient):
    """A client for git's smart HTTP protocol."""

    _is_listing_refs = False

    def get_refs(self, *args: Any, **kwargs: Any) -> Any:
        """List the refs, reading each response in large blocks.

        dulwich reads every line, and its length, separately through urllib3, which takes a sixth
        of a poll's processor time.
        """
        self._is_listing_refs = True
        try:
            return super().get_refs(*args, **kwargs)
        finally:
            self._is_listing_refs = False

    def _http_request(self, *args: Any, **kwargs: Any) -> Any:
        response, read = super()._http_request(*args, **kwargs)
        if self._is_listing_refs:
            read = io.BufferedReader(_RawReader(read), READ_AHEAD_BYTES).read
        return response, read

    def _smart_request(self, service: str, url: str, data: Any) -> Any:
        return super()._smart_request(
            service,
            url,
            self.filter_v0.add_filter_to_fetch_request(data) if isinstance(data, bytes) else data,
        )


class SshClient(_FilteringClient, SSHGitClient):
    """A client for git over ssh."""

    def _connect(self, *args: Any, **kwargs: Any) -> Any:
        protocol, *rest = super()._connect(*args, **kwargs)
        write = protocol.write
        protocol.write = lambda data: write(self.filter_v0.add_filter_to_fetch_request(data))
        return (protocol, *rest)
