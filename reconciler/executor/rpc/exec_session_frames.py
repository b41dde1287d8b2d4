"""Encode and decode the frames of an exec session between a client and a container. Pure.

The first byte of a frame is its channel: stdin, stdout, stderr or control. Control frames are JSON:
`{"type": "resize", "columns": 120, "rows": 40}`. The same frames are used on the websocket of
`/v1/exec` and between nodes.
"""

from __future__ import annotations

from typing import Final

import msgspec

from reconciler.errors import Malformed
from reconciler.versioned_structs import DECODE_ERRORS, VersionedStruct

STDIN: Final = 0
STDOUT: Final = 1
STDERR: Final = 2
CONTROL: Final = 3

OUTPUT_CHUNK_BYTES = 64 * 1024
"""The maximum amount of output in one frame."""
FORWARD_CHUNK_BYTES = 256 * 1024
"""The most data in a frame of a forwarded connection. Each frame costs CPU time at every hop."""
MAX_FORWARDED_CONNECTIONS = 100
"""Open at once, to the containers of one node and from one `mill forward`."""
MAX_FRAME_BYTES = 1024 * 1024
"""Longer frames are rejected."""
EXIT_CONNECTION_LOST = 255
"""The exit code if the connection broke and the command's own code is unknown, as in ssh."""


class ResizeFrame(VersionedStruct, frozen=True, tag="resize", since=3):
    """The new size of the client's terminal."""

    columns: int
    rows: int


class SignalFrame(VersionedStruct, frozen=True, tag="signal", since=3):
    """A signal, such as `INT`, for the command and its child processes."""

    name: str


class EofFrame(VersionedStruct, frozen=True, tag="eof", since=3):
    """The end of standard input. Output continues."""


class ExitFrame(VersionedStruct, frozen=True, tag="exit", since=3):
    """The last frame of a session: the exit code, and a `reason` if the code needs explaining."""

    code: int
    reason: str = ""


ControlFrame = ResizeFrame | SignalFrame | EofFrame | ExitFrame

_decoder: msgspec.json.Decoder[ControlFrame] = msgspec.json.Decoder(ControlFrame)


def encode_frame(channel: int, data: bytes) -> bytes:
    return bytes((channel,)) + data


def encode_control_frame(message: ControlFrame) -> bytes:
    return encode_frame(CONTROL, msgspec.json.encode(message))


def decode_frame(data: bytes) -> tuple[int, bytes | ControlFrame]:
    """Return a frame's channel and payload. Raises Malformed if the frame is invalid."""
    if not data or data[0] > CONTROL:
        raise Malformed(
            "invalid frame: unknown channel in an exec session message",
            hint="set the first byte to 0 (stdin), 1 (stdout), 2 (stderr) or 3 (control)",
        )
    if data[0] != CONTROL:
        return data[0], data[1:]
    try:
        return CONTROL, _decoder.decode(data[1:])
    except DECODE_ERRORS as error:
        raise Malformed(
            f"cannot read the exec session message: invalid control frame: {error}",
            hint='send JSON such as {"type": "resize", "columns": 120, "rows": 40}',
        ) from error
