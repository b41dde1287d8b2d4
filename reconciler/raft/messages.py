"""The messages between Raft nodes: a closed set of typed msgpack structs.

Decoding checks every type and length, so later code need not guard against well-formed frames with
invalid fields.
"""

from __future__ import annotations

from typing import Annotated

import msgspec

from reconciler.raft.journal import RaftEntry
from reconciler.raft.settings_and_members import Membership

MAX_COMMAND_BYTES = 4 << 20  # twice the API's largest body
MAX_BATCH_BYTES = 1 << 20  # entries per message; a larger entry is sent on its own
SNAPSHOT_CHUNK_BYTES = 256 << 10  # snapshot data per message
MAX_FRAME_BYTES = MAX_COMMAND_BYTES + MAX_BATCH_BYTES

NonNegativeInt = Annotated[int, msgspec.Meta(ge=0, lt=1 << 62)]


class _Message(msgspec.Struct, frozen=True, forbid_unknown_fields=True, array_like=True):
    term: NonNegativeInt


class RequestVote(_Message, frozen=True, tag=1):
    """A candidate's request for a vote in `term`, with the position of its last log entry."""

    last_index: NonNegativeInt
    last_term: NonNegativeInt


class VoteGranted(_Message, frozen=True, tag=2):
    """A vote for the recipient in `term`, sent after it was made durable."""


class TimeoutNow(_Message, frozen=True, tag=3):
    """The leader's request that the recipient start an election immediately and take over."""


class AppendEntries(_Message, frozen=True, tag=4):
    """The leader's heartbeat, with the entries that follow (`prev_index`, `prev_term`).

    `number` is the leader's sequence number, which the response echoes (for read index). Number 0
    only announces a commit, and gets a response only if the logs do not match.
    """

    number: NonNegativeInt
    commit: NonNegativeInt
    prev_index: NonNegativeInt
    prev_term: NonNegativeInt
    entries: list[RaftEntry]


class AppendResponse(_Message, frozen=True, tag=5):
    """A follower's response to message `number`, sent once the data is durable.

    `success`: the log matches the leader's below `next_index`. `reset`: the logs do not match;
    resume from `next_index`. If neither is set, a snapshot chunk was received or, with `number` 0,
    the follower has lost entries that it had acknowledged.
    """

    number: NonNegativeInt
    next_index: NonNegativeInt
    success: bool
    reset: bool


class SnapshotChunk(_Message, frozen=True, tag=6):
    """A chunk of a snapshot file of `size` bytes that covers the log up to
    (`index`, `last_term`).
    """

    number: NonNegativeInt
    index: NonNegativeInt
    last_term: NonNegativeInt
    size: NonNegativeInt
    offset: NonNegativeInt
    data: bytes


class PreVote(_Message, frozen=True, tag=7):
    """A query whether the recipient would vote for the sender in `term`. Changes no state."""

    last_index: NonNegativeInt
    last_term: NonNegativeInt


class PreVoteReply(_Message, frozen=True, tag=8):
    """The response to a pre-vote for `term`. `current` is the responder's term, or 0 while it has a
    leader.
    """

    granted: bool
    current: NonNegativeInt


class HigherTermNotice(_Message, frozen=True, tag=9):
    """A notice that the recipient's message had a stale term."""


class TermRequest(_Message, frozen=True, tag=10):
    """A request for the recipient's term and membership, from a node that lost its disk or has no
    leader.

    The response echoes `number`.
    """

    number: NonNegativeInt


class TermResponse(_Message, frozen=True, tag=11):
    """The reply to a `TermRequest`, with the responding node's stored Raft term and the cluster
    membership according to its log.
    """

    number: NonNegativeInt
    membership: Membership


RaftMessage = (
    RequestVote
    | VoteGranted
    | TimeoutNow
    | AppendEntries
    | AppendResponse
    | SnapshotChunk
    | PreVote
    | PreVoteReply
    | HigherTermNotice
    | TermRequest
    | TermResponse
)

_encoder = msgspec.msgpack.Encoder()
_decoder: msgspec.msgpack.Decoder[RaftMessage] = msgspec.msgpack.Decoder(RaftMessage)


def encode_raft_message(message: RaftMessage) -> bytes:
    """Encode a message of at most MAX_FRAME_BYTES."""
    return _encoder.encode(message)


def decode_raft_message(data: bytes | memoryview) -> RaftMessage:
    """Decode a message. Raises one of `UNREADABLE` if it is invalid."""
    return _decoder.decode(data)
