"""Send a command's API requests to the selected cluster, and print their results."""

from __future__ import annotations

from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence
from contextlib import aclosing
from typing import TYPE_CHECKING, NamedTuple

import msgspec

from reconciler.api import lightweight_http_get
from reconciler.api.calls import BaseCall, Call
from reconciler.cli.contexts import resolve_cluster_context
from reconciler.cli.options import EXIT_INTERRUPTED
from reconciler.cli.output import (
    print_lines,
    print_progress_step_json,
    print_success,
    sanitize_line,
    warn,
)
from reconciler.cli.settings import CliSettings
from reconciler.cli.sign_on_expiry import warn_if_sign_in_ends_soon
from reconciler.errors import MillError

if TYPE_CHECKING:
    from reconciler.api.client import Client
    from reconciler.api.sse import ProgressEventData


class Reply[R: msgspec.Struct](NamedTuple):
    """A decoded response, and its JSON as the server sent it.

    `--json` prints `raw`, which also has the fields that only a newer server knows.
    """

    value: R
    raw: bytes


def send_call[R: msgspec.Struct](settings: CliSettings, call: Call[R]) -> Reply[R]:
    """Send a call to the selected cluster. A read does not import the HTTP library if it can."""
    raw = _try_fast_read(settings, call)
    if raw is None:
        return run_with_client(settings, lambda client: send_call_with(client, call))
    return _decode_reply(call, raw)


async def send_call_with[R: msgspec.Struct](client: Client, call: Call[R]) -> Reply[R]:
    """Send a call with an open client, for commands that send several."""
    return _decode_reply(call, await client.download(call))


def send_call_and_print_result[R: msgspec.Struct](
    settings: CliSettings, call: Call[R], format_result: Callable[[R], str]
) -> R:
    """Send a call that changes something, and print one line made by `format_result`."""
    reply = send_call(settings, call)
    print_success(settings, reply.raw, lambda: [f"  {format_result(reply.value)}"])
    return reply.value


def send_read_or_stale[R: msgspec.Struct](
    settings: CliSettings, call: Call[R]
) -> tuple[Reply[R], frozenset[str]]:
    """Send a read, falling back to one node's stale state if quorum is lost. Also returns the names
    of the unresponsive nodes.
    """
    if (fast := _try_fast_read(settings, call)) is not None:
        return _decode_reply(call, fast), frozenset()
    from reconciler.cli.api_session import read_with_stale_fallback

    raw, unresponsive = read_with_stale_fallback(
        settings, lambda client, stale: client.download(call, stale=stale)
    )
    return _decode_reply(call, raw), unresponsive


def split_raw_list(raw: bytes, field: str) -> list[bytes]:
    """Return the JSON of each item in a response's list, so that `--json` can filter the list."""
    items = msgspec.json.decode(raw, type=dict[str, msgspec.Raw]).get(field, b"[]")
    return [bytes(item) for item in msgspec.json.decode(items, type=list[msgspec.Raw])]


def _try_fast_read(settings: CliSettings, call: BaseCall) -> bytes | None:
    request = call.to_http()
    if request.method != "GET" or request.headers or settings.why:
        return None  # the fast path sends no headers, such as that of --why
    cluster = resolve_cluster_context(settings)
    warn_if_sign_in_ends_soon(settings, cluster)
    return lightweight_http_get.try_get_without_http_library(
        cluster.addresses, cluster.token, cluster.ca_pem(), request.target
    )


def _decode_reply[R: msgspec.Struct](call: Call[R], raw: bytes) -> Reply[R]:
    try:
        return Reply(call.decode(raw), raw)
    except msgspec.DecodeError as error:
        raise MillError(
            f"cannot read the response to {call.route.method} {call.route.path}: {error}",
            hint="check that the address is that of a node, and compare versions: mill version",
        ) from error


def run_with_client[T](settings: CliSettings, work: Callable[[Client], Awaitable[T]]) -> T:
    """Run `work` with a full API client, which is imported on demand, and return its result."""
    from reconciler.cli import api_session

    return api_session.run_with_client(settings, work)


def run_operation_with_progress(
    settings: CliSettings,
    start: Callable[[Client], AsyncGenerator[ProgressEventData]],
    format_step: Callable[[ProgressEventData], Sequence[str]],
    interrupt_message: str,
) -> int:
    """Start a long-running cluster operation, such as a node drain, print its progress, and return
    the exit code.

    The code is 0 if it succeeded, 1 if it failed, or 130 after Ctrl-C, which also prints
    `interrupt_message`.
    """

    async def work(client: Client) -> int:
        code = 1
        step_lines = list[str]()
        started = False
        async with aclosing(start(client)) as steps:
            async for step in steps:
                if not (started or settings.json or settings.quiet):
                    print_lines([f"  {sanitize_line(outage)}" for outage in step.outages])
                if step.phase == "draining" and started:
                    continue  # repeated after a reconnect to another node
                started, code = True, 0 if step.phase == "done" else 1
                if settings.json:
                    print_progress_step_json(step)
                elif not settings.quiet or step.phase == "failed":
                    before = step_lines
                    step_lines = list(format_step(step))
                    print_lines(step_lines if step_lines != before else [])
        return code

    try:
        return run_with_client(settings, work)
    except KeyboardInterrupt:
        warn(interrupt_message, settings)
        return EXIT_INTERRUPTED
