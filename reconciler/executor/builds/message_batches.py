"""Send many gRPC messages with one write of grpcio's server.

Each write costs about 0.4 ms of processor time, and BuildKit needs one message for each file of a
context. So the server writes a batch of complete messages, with their length prefixes, as the body
of one message. The relay between the server and BuildKit removes the batch's own prefix.
"""

from __future__ import annotations

import struct
from collections.abc import Iterable, Iterator

_MESSAGE_PREFIX = struct.Struct(">xI")
"""gRPC's prefix: a flag for compression, which is not used, and the message's length."""
_FRAME_HEADER_BYTES = 9
"""HTTP/2's header: three bytes of length, the type, the flags, and four bytes for the stream."""
_DATA_FRAME = 0
_PADDED_FLAG = 8


def pack_batch(messages: Iterable[bytes]) -> bytes:
    """Return the body of a batch of messages."""
    return b"".join(_MESSAGE_PREFIX.pack(len(message)) + message for message in messages)


class BatchUnwrapper:
    """Rewrites the HTTP/2 output of a server whose messages are all batches.

    The removed prefixes become padding, which counts for flow control as data does. So the server
    and the client still agree on how much was sent.
    """

    def __init__(self) -> None:
        self._unread = b""
        self._partial_prefixes: dict[bytes, bytes] = {}
        self._remaining_bytes: dict[bytes, int] = {}
        """How much of its current batch each stream has yet to send."""

    def feed(self, output: bytes) -> bytes:
        """Return the rewritten frames that are complete with this output of the server."""
        data = self._unread + output
        frames = list[bytes]()
        start = 0
        while len(header := data[start : start + _FRAME_HEADER_BYTES]) == _FRAME_HEADER_BYTES:
            end = start + _FRAME_HEADER_BYTES + int.from_bytes(header[:3])
            if end > len(data):
                break
            payload = data[start + _FRAME_HEADER_BYTES : end]
            if header[3] == _DATA_FRAME and payload:
                assert not header[4], "a gRPC server neither pads nor ends a stream with data"
                frames += self._unwrap(header[5:], payload)
            else:
                frames += (header, payload)
            start = end
        self._unread = data[start:]
        return b"".join(frames)

    def _unwrap(self, stream: bytes, payload: bytes) -> Iterator[bytes]:
        """Yield the frames that replace a data frame, which may end anywhere in a batch."""
        while payload:
            if remaining_bytes := self._remaining_bytes.pop(stream, 0):
                piece = payload[:remaining_bytes]
                if len(piece) < remaining_bytes:
                    self._remaining_bytes[stream] = remaining_bytes - len(piece)
                yield _encode_data_frame(stream, 0, piece)
            else:
                prefix = self._partial_prefixes.pop(stream, b"")
                piece = payload[: _MESSAGE_PREFIX.size - len(prefix)]
                prefix += piece
                if len(prefix) < _MESSAGE_PREFIX.size:
                    self._partial_prefixes[stream] = prefix
                else:
                    (self._remaining_bytes[stream],) = _MESSAGE_PREFIX.unpack(prefix)
                padding = bytes(len(piece) - 1)
                yield _encode_data_frame(stream, _PADDED_FLAG, bytes([len(padding)]) + padding)
            payload = payload[len(piece) :]


def _encode_data_frame(stream: bytes, flags: int, payload: bytes) -> bytes:
    return len(payload).to_bytes(3) + bytes([_DATA_FRAME, flags]) + stream + payload
