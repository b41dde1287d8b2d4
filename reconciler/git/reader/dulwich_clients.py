"""dulwich's clients, extended to report a server's errors, and to filter objects over protocol v0.

dulwich sends a filter only over v2. Many servers speak v0, such as every sshd that does not accept
GIT_PROTOCOL, and without the filter a request for 100 commits also returns all their files.
"""

from __future__ import annotations

import io
from collections.abc import Callable, Sequence
from typing import Any, cast

from dulwich.client import (
    GitClient,
    SSHGitClient,
    Urllib3HttpGitClient,
    build_ls_refs_request_v2,
    extract_object_format_from_capabilities,
    read_pkt_refs_v2,
)
from dulwich.objects import ObjectID
from dulwich.protocol import CAPABILITY_FILTER, PEELED_TAG_SUFFIX, Protocol, pkt_line
from dulwich.refs import Ref

from reconciler.git.reader.transport import GitHttpPool

READ_AHEAD_BYTES = 16 * 1024
MAX_REF_LIST_BYTES = 64 << 20
"""About a million refs. Without protocol v2, a server also lists those of pull requests."""
_DELIMITER_PACKET = b"0001"


class RefListTooLargeError(Exception):
    """A server's list of refs exceeds MAX_REF_LIST_BYTES."""

    def __init__(self) -> None:
        super().__init__(f"a list of refs that exceeds the limit of {MAX_REF_LIST_BYTES >> 20} MiB")


class GitServerError(Exception):
    """The server ended its response with an error message, which is this exception's note."""

    def __init__(self, message: str) -> None:
        super().__init__(message)
        self.add_note(message)

    def rejects_any(self, ids: Sequence[ObjectID]) -> bool:
        """Return True if the message names one of these objects, as "not our ref" does."""
        return any(sha.decode() in self.args[0] for sha in ids)


def _detect_server_errors(read: Callable[[int], bytes]) -> Callable[[int], bytes]:
    """Return a `read` function that raises GitServerError for an error packet.

    dulwich reads each packet after its length, and mistakes most errors for a closed connection.
    """
    previous = b""

    def read_checked(size: int) -> bytes:
        nonlocal previous
        data = read(size)
        if data.startswith((b"ERR ", b"\x03")) and previous == b"%04x" % (size + 4):
            raise GitServerError(data.removeprefix(b"ERR")[1:].decode(errors="replace"))
        previous = data
        return data

    return read_checked


def _limit_ref_list(read: Callable[[int], bytes]) -> Callable[[int], bytes]:
    """Return a `read` function that raises RefListTooLargeError beyond the limit."""
    remaining_bytes = MAX_REF_LIST_BYTES

    def read_within_limit(size: int) -> bytes:
        nonlocal remaining_bytes
        data = read(size)
        remaining_bytes -= len(data)
        if remaining_bytes < 0:
            raise RefListTooLargeError
        return data

    return read_within_limit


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
    can_fetch_files = False
    """True if the server may accept the id of a file in a request."""

    def __init__(self, *args: Any, **kwargs: Any) -> None:
        super().__init__(*args, **kwargs)
        self.filter_v0 = ProtocolV0ObjectFilter()

    def _negotiate_upload_pack_capabilities(self, server_capabilities: set[bytes]) -> Any:
        capabilities, *rest = super()._negotiate_upload_pack_capabilities(server_capabilities)
        self.can_fetch_files = (
            self.protocol_version == 2 or b"allow-reachable-sha1-in-want" in server_capabilities
        )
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

    def list_refs(
        self, path: str, prefixes: Sequence[bytes], capabilities: set[bytes]
    ) -> tuple[dict[Ref, ObjectID | None], set[bytes]]:
        """Return a repository's refs and the server's git protocol capabilities.

        Passing those capabilities to the next call saves one request. They are empty if the server
        lacks protocol v2 or redirects the URL, because a redirect may change at any time.
        """
        url = self._get_url(path)
        self._is_listing_refs = True
        self.dumb = False
        try:
            if capabilities:
                refs, peeled = self._send_ls_refs(url, prefixes, capabilities)
            else:
                refs, offered, final_url, _, peeled = self._discover_references(
                    b"git-upload-pack", url, ref_prefix=prefixes
                )
                if self.protocol_version == 2 and final_url == url:
                    capabilities = offered
        finally:
            self._is_listing_refs = False
        refs.update((Ref(name + PEELED_TAG_SUFFIX), sha) for name, sha in peeled.items())
        return refs, capabilities

    def _send_ls_refs(
        self, url: str, prefixes: Sequence[bytes], capabilities: set[bytes]
    ) -> tuple[dict[Ref, ObjectID | None], dict[Ref, ObjectID]]:
        """Return the refs, and the commits of the annotated tags among them."""
        object_format = extract_object_format_from_capabilities(capabilities)
        sections = build_ls_refs_request_v2(capabilities, object_format, prefixes)
        body = _DELIMITER_PACKET.join(b"".join(map(pkt_line, lines)) for lines in sections)
        self.protocol_version = 2
        response, read = self._smart_request("git-upload-pack", url, body + pkt_line(None))
        try:
            refs, _, peeled = read_pkt_refs_v2(Protocol(read, len).read_pkt_seq())
        finally:
            response.close()
        return refs, peeled

    def _discover_references(self, *args: Any, **kwargs: Any) -> Any:
        """List the refs, which a fetch and a push also do first."""
        self._is_listing_refs = True
        try:
            return super()._discover_references(*args, **kwargs)
        finally:
            self._is_listing_refs = False

    def _http_request(self, *args: Any, **kwargs: Any) -> Any:
        try:
            response, read = super()._http_request(*args, **kwargs)
        except Exception as error:
            error.add_note(cast(GitHttpPool, self.pool_manager).error_text)
            raise
        if self._is_listing_refs:
            # dulwich would read every line, and its length, separately through urllib3.
            read = io.BufferedReader(_RawReader(_limit_ref_list(read)), READ_AHEAD_BYTES).read
        return response, _detect_server_errors(read)

    def _smart_request(self, service: str, url: str, data: Any) -> Any:
        return super()._smart_request(
            service,
            url,
            self.filter_v0.add_filter_to_fetch_request(data) if isinstance(data, bytes) else data,
        )


class SshClient(_FilteringClient, SSHGitClient):
    """A client for git over ssh."""

    def _connect(self, *args: Any, **kwargs: Any) -> Any:
        protocol, _, stderr = super()._connect(*args, **kwargs)
        read = _detect_server_errors(protocol.read)
        write = protocol.write

        def write_request(data: bytes) -> Any:
            if b"want " in data:  # the list is over, and a pack has its own limit
                protocol.read = read
            return write(self.filter_v0.add_filter_to_fetch_request(data))

        protocol.read = _limit_ref_list(read)
        protocol.write = write_request
        # Read nothing before the request is complete: over v0, dulwich would mistake the list of
        # shallow commits for acknowledgements.
        return protocol, lambda: False, stderr
