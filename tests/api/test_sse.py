"""Tests for encoding and decoding server-sent events, and for keeping streams alive and closing
them.
"""

from __future__ import annotations

import asyncio
import json
from collections.abc import AsyncGenerator
from contextlib import aclosing

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reconciler.api.server.endpoint_definitions import parse_bounded_duration_ms
from reconciler.api.sse import (
    KEEPALIVE_COMMENT,
    MAX_LINE_BYTES,
    InvalidEventStreamError,
    SseDecoder,
    SseMessage,
    add_keepalive_comments,
    encode_sse_event,
    interleave_streams,
)
from reconciler.language.value_formatting import format_duration
from tests.api.cluster import WAIT_TIMEOUT_S, running_cluster

EVENT_LISTS = st.lists(
    st.tuples(
        st.sampled_from(["progress", "done", "failed"]),
        st.dictionaries(st.text(max_size=5), st.text(max_size=20), max_size=3),
        st.none() | st.integers(0, 10**12),
    ),
    max_size=5,
)


@pytest.mark.slow
@given(EVENT_LISTS, st.lists(st.integers(1, 40), max_size=40))
def test_events_round_trip_for_any_chunking(
    events: list[tuple[str, dict[str, str], int | None]], sizes: list[int]
) -> None:
    raw = KEEPALIVE_COMMENT.join(encode_sse_event(*event) for event in events)
    decoder, received = SseDecoder(), []
    for size in sizes:
        received += decoder.feed(raw[:size])
        raw = raw[size:]
    received += decoder.feed(raw)
    assert [(m.event, json.loads(m.data), m.id) for m in received] == [
        (event, data, None if id_ is None else str(id_)) for event, data, id_ in events
    ]


def test_decoder_follows_the_sse_standard() -> None:
    raw = (
        b"data: a\r\ndata:b\r\n\r\n: x\n\nid: 5\n\nevent: e\ndata\n\nretry: 3\ndata: \xff\n\nid: 1"
    )
    assert list(SseDecoder().feed(raw)) == [
        SseMessage(None, "message", "a\nb"),
        SseMessage(None, "e", ""),
        SseMessage(None, "message", "\ufffd"),
    ]


def test_line_over_the_length_limit_is_rejected() -> None:
    with pytest.raises(InvalidEventStreamError):
        list(SseDecoder().feed(b"x" * (MAX_LINE_BYTES + 1)))


class FakeEventSource:
    """A generator of fixed items that records whether it was closed."""

    def __init__(self, *items: bytes, forever: bool = False) -> None:
        self.items, self.forever, self.closed = items, forever, False

    async def __call__(self) -> AsyncGenerator[bytes]:
        try:
            for item in self.items:
                yield item
            if self.forever:
                await asyncio.get_running_loop().create_future()
        finally:
            self.closed = True


async def test_keepalive_stream_ends_with_its_source() -> None:
    source = FakeEventSource(b"a", b"b")
    assert [f async for f in add_keepalive_comments(source(), asyncio.Event(), None)] == [
        b"a",
        b"b",
    ]
    assert source.closed


async def test_keepalive_stream_ends_when_the_server_closes() -> None:
    source, closing = FakeEventSource(b"a", forever=True), asyncio.Event()
    stream = add_keepalive_comments(source(), closing, None)
    assert await anext(stream) == b"a"
    closing.set()
    assert [f async for f in stream] == []
    assert source.closed


async def test_closing_keepalive_stream_closes_its_source() -> None:
    source = FakeEventSource(b"a", forever=True)
    stream = add_keepalive_comments(source(), asyncio.Event(), 0.01)
    assert [await anext(stream), await anext(stream)] == [b"a", KEEPALIVE_COMMENT]
    await stream.aclose()
    assert source.closed


async def test_merged_stream_closes_both_sources_when_the_main_one_ends() -> None:
    main, side = FakeEventSource(b"m"), FakeEventSource(b"s", forever=True)
    received = [item async for item in interleave_streams(main(), side())]
    assert b"m" in received
    assert main.closed
    assert side.closed


async def test_merged_stream_continues_when_the_side_stream_ends() -> None:
    main, side = FakeEventSource(b"m1", b"m2"), FakeEventSource()
    assert [item async for item in interleave_streams(main(), side())] == [b"m1", b"m2"]


@pytest.mark.slow
@given(st.integers(1, 30 * 86_400_000))
def test_formatted_durations_round_trip(ms: int) -> None:
    assert parse_bounded_duration_ms(format_duration(ms)) == ms


@pytest.mark.parametrize(
    "text", ["", "5", "s", "1.5s", "-1s", "0s", "31d", "1s ", "\u0661s", "9" * 41]
)
def test_invalid_duration_parses_to_none(text: str) -> None:
    assert parse_bounded_duration_ms(text) is None


async def test_idle_stream_gets_keepalive_comments() -> None:
    async with running_cluster(1, heartbeat_s=0.05) as cluster:
        api = cluster.client()
        request = api.stream(
            "POST", "/v1/deploy", content="service web", headers={"content-type": "text/plain"}
        )
        async with asyncio.timeout(WAIT_TIMEOUT_S), request as response:
            text = ""
            async with aclosing(response.aiter_text()) as chunks:
                async for chunk in chunks:
                    text += chunk
                    if text.count(": keep open\n\n") >= 2:
                        break
        assert text.startswith("id: ")
