"""Batches of gRPC messages reach the client as single messages, however they are split."""

from __future__ import annotations

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reconciler.executor.builds.message_batches import BatchUnwrapper, pack_batch

SETTINGS_FRAME = b"\0\0\0\4\1\0\0\0\0"
batches = st.lists(st.lists(st.binary(max_size=12), max_size=3), max_size=3)


def add_prefix(message: bytes) -> bytes:
    return b"\0" + len(message).to_bytes(4) + message


@pytest.mark.slow
@given(batches, batches, st.integers(1, 40), st.integers(1, 40))
def test_client_gets_each_message_and_counts_the_same_bytes(
    first: list[list[bytes]], second: list[list[bytes]], frame_bytes: int, read_bytes: int
) -> None:
    streams = {1: first, 3: second}
    sent = {
        stream: b"".join(add_prefix(pack_batch(batch)) for batch in batches)
        for stream, batches in streams.items()
    }
    output = SETTINGS_FRAME
    for start in range(0, max(map(len, sent.values())), frame_bytes):
        for stream, data in sent.items():
            payload = data[start : start + frame_bytes]
            output += len(payload).to_bytes(3) + b"\0\0" + stream.to_bytes(4) + payload

    unwrapper = BatchUnwrapper()
    starts = range(0, len(output), read_bytes)
    frames = b"".join(unwrapper.feed(output[start : start + read_bytes]) for start in starts)

    assert frames.startswith(SETTINGS_FRAME)
    frames = frames.removeprefix(SETTINGS_FRAME)
    received = dict.fromkeys(streams, b"")
    counted = dict.fromkeys(streams, 0)
    while frames:
        stream = int.from_bytes(frames[5:9])
        payload = frames[9 : 9 + int.from_bytes(frames[:3])]
        is_padded = frames[4] & 8
        received[stream] += payload[1 : len(payload) - payload[0]] if is_padded else payload
        counted[stream] += len(payload)
        frames = frames[9 + len(payload) :]
    for stream, stream_batches in streams.items():
        messages = [message for batch in stream_batches for message in batch]
        assert received[stream] == b"".join(map(add_prefix, messages))
        assert counted[stream] == len(sent[stream])
