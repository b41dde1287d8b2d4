"""The options, progress and report that `mill restore --from` and `mill init --restore` share."""

from __future__ import annotations

import sys
import time
from collections.abc import Awaitable, Callable
from http import HTTPStatus
from pathlib import Path
from typing import TYPE_CHECKING, Any

import click

from reconciler.api.calls.backups import RebuildCluster, ShowRebuild
from reconciler.api.calls.nodes import ListNodes
from reconciler.api.calls.tokens import CreateToken
from reconciler.api.types.rebuilds import RebuildItemRow, RebuildRequest, RebuildResponse
from reconciler.api.types.tokens import CreateTokenRequest
from reconciler.cli.api_requests import Reply, run_with_client, send_call_with
from reconciler.cli.output import (
    format_age,
    format_count,
    print_lines,
    print_notice,
    sanitize_line,
    warn,
)
from reconciler.cli.secret_files import read_secret_file
from reconciler.cli.settings import CliSettings
from reconciler.errors import MillError

if TYPE_CHECKING:
    from reconciler.api.client import Client


POLL_INTERVAL_S = 0.25
LAST_STEP_POLL_INTERVAL_S = 0.05
"""The interval once only the new cluster's first backup remains, which takes under a second."""
LEADER_TIMEOUT_S = 120.0
"""How long the cluster may be without a leader, or out of reach, before the command gives up."""
MAX_NODES = 64
STORE_OPTIONS = ("key_file", "password_file", "wait_nodes", "drill")
"""The options that apply only to a rebuild."""

_FILE = click.Path(path_type=Path, dir_okay=False)
_OPTIONS = (
    click.option(
        "--key-file",
        type=_FILE,
        metavar="FILE",
        help="File with the store's credentials (ID:KEY for S3, a private key for SFTP), or - for "
        "standard input",
    ),
    click.option(
        "--password-file",
        type=_FILE,
        metavar="FILE",
        help="File with the backup password, or - for standard input (default: prompt)",
    ),
    click.option(
        "--cluster",
        default="",
        metavar="NAME",
        help="Cluster to restore, if several share the store",
    ),
    click.option(
        "--at",
        "snapshot",
        default="",
        metavar="ID",
        help="Cluster backup to use instead of the newest; sources stay suspended, and volumes "
        "still get their newest",
    ),
    click.option(
        "--wait-nodes",
        type=click.IntRange(1, MAX_NODES),
        metavar="N",
        help="Print a join command, and restore once this many nodes are ready",
    ),
    click.option("--no-tokens", is_flag=True, help="Omit the backup's tokens, as after a break-in"),
    click.option(
        "--drill",
        is_flag=True,
        help="Only test the backups: the cluster can never affect the store or anything else",
    ),
)


def rebuild_options[F: Callable[..., Any]](command: F) -> F:
    """Add the options of a rebuild to a command."""
    for option in reversed(_OPTIONS):
        command = option(command)
    return command


def build_rebuild_request(
    location: str,
    *,
    key_file: Path | None,
    password_file: Path | None,
    cluster: str,
    snapshot: str,
    wait_nodes: int | None,
    no_tokens: bool,
    drill: bool,
) -> RebuildRequest:
    """Read the credentials, and return the request for these options."""
    if password_file is None and not sys.stdin.isatty():
        raise click.UsageError("--password-file is required")
    if str(key_file) == str(password_file) == "-":
        raise click.UsageError("only one of --key-file and --password-file can be standard input")
    return RebuildRequest(
        location=location,
        key=read_secret_file(key_file),
        password=read_secret_file(password_file)
        or click.prompt("backup password", hide_input=True, err=True).strip(),
        cluster=cluster,
        at=snapshot,
        wait_nodes=wait_nodes or 0,
        no_tokens=no_tokens,
        drill=drill,
    )


def run_rebuild(settings: CliSettings, request: RebuildRequest) -> Reply[RebuildResponse]:
    """Start or resume a rebuild, and print its progress and its report unless --json is set."""
    try:
        reply = run_with_client(settings, lambda client: _follow(settings, client, request))
    except KeyboardInterrupt:
        warn("a rebuild that has begun continues; repeat the command to follow it", settings)
        raise
    if not settings.json:
        if not settings.quiet or not reply.value.success:
            print_lines([sanitize_line(line) for line in format_rebuild_report(reply.value)])
        for warning in reply.value.warnings:
            warn(warning, settings)
    return reply


async def _follow(
    settings: CliSettings, client: Client, request: RebuildRequest
) -> Reply[RebuildResponse]:
    import asyncio

    from reconciler.api.client.connection import ClusterUnreachableError

    async def start() -> Reply[RebuildResponse]:
        return await send_call_with(client, RebuildCluster(request))

    print_notice(settings, "  reading the backup ...")
    try:
        reply = await start()
    except MillError as error:
        is_absent = isinstance(error, ClusterUnreachableError)
        if is_absent or error.status != HTTPStatus.SERVICE_UNAVAILABLE:
            raise
        reply = await _retry_without_leader(settings, start)
    backup = reply.value
    print_notice(
        settings, f"  backup {backup.backup} of {backup.cluster}, {format_age(backup.taken_at)} old"
    )
    if reply.value.phase == "nodes":
        await _print_join_command(settings, client, request.wait_nodes)
    while reply.value.phase == "nodes":
        await _wait_for_nodes(settings, client, request.wait_nodes)
        reply = await _retry_without_leader(settings, start)
    print_notice(settings, "  settings and secrets: restored")
    printed: dict[tuple[str, str], str] = {}
    while reply.value.phase != "done":
        for item in reply.value.items:
            line = _format_item(item, with_age=False)
            if item.detail and printed.get(key := (item.check_of or item.kind, item.name)) != line:
                printed[key] = line
                print_notice(settings, line)
        pending = {item.kind for item in reply.value.items if item.status == "pending"}
        await asyncio.sleep(LAST_STEP_POLL_INTERVAL_S if pending == {"backup"} else POLL_INTERVAL_S)
        reply = await _retry_without_leader(settings, lambda: send_call_with(client, ShowRebuild()))
    return reply


async def _retry_without_leader[T](settings: CliSettings, send: Callable[[], Awaitable[T]]) -> T:
    """Repeat a request while the cluster elects a leader, or its node restarts."""
    import asyncio

    deadline = time.monotonic() + LEADER_TIMEOUT_S
    has_failed = False
    while True:
        try:
            return await send()
        except MillError as error:
            if error.status != HTTPStatus.SERVICE_UNAVAILABLE or time.monotonic() > deadline:
                raise
            if not has_failed:
                print_notice(settings, f"  waiting for the cluster: {error.what}")
            has_failed = True
        await asyncio.sleep(1.0)


async def _count_ready_nodes(settings: CliSettings, client: Client) -> int:
    listing = await _retry_without_leader(settings, lambda: client.call(ListNodes()))
    return sum(node.status == "ready" for node in listing.nodes)


async def _print_join_command(settings: CliSettings, client: Client, wanted: int) -> None:
    """Print the command even with --json or --quiet, since nothing proceeds without it."""
    from reconciler.api.token_formats import parse_join_token

    missing = max(1, wanted - await _count_ready_nodes(settings, client))
    token = (await client.call(CreateToken(CreateTokenRequest(join=True, uses=missing)))).token
    click.echo(
        f"  run this on {format_count(missing, 'more machine')} within an hour; add --name with an "
        "old node's name to give it that node's labels, folders and volumes:\n"
        + sanitize_line(f"mill join {parse_join_token(token).address} --token {token} --start"),
        err=settings.json,
    )


async def _wait_for_nodes(settings: CliSettings, client: Client, wanted: int) -> None:
    import asyncio

    last = 0
    while (ready := await _count_ready_nodes(settings, client)) < wanted:
        if ready != last:
            print_notice(settings, f"  waiting for nodes: {ready} of {wanted} are ready")
        last = ready
        await asyncio.sleep(1.0)


def _format_item(item: RebuildItemRow, *, with_age: bool) -> str:
    subjects = {"image": "image of", "check": "check of", "backup": "backup of"}
    subject = item.check_of or subjects.get(item.kind, item.kind)
    status = {"pending": "", "ok": "", "empty": "started empty: "}.get(
        item.status, f"{item.status}: "
    )
    line = f"  {subject} {item.name}: {status}{item.detail}"
    if with_age and item.data_at:
        line += f"; the data is {format_age(item.data_at)} old"
    return f"{line}; run: {item.command}" if item.command else line


def format_rebuild_report(result: RebuildResponse) -> list[str]:
    """Format the result of a rebuild or drill: what came back, what did not, and what to do."""
    from reconciler.api.deploy_progress_text import format_seconds

    took = format_seconds(result.elapsed)
    if result.drill:
        verdict = "passed" if result.success else "failed"
        began = f"began {format_age(result.began_at)} ago"
        headline = f"the drill of {result.cluster} {verdict} ({began}): the recovery took {took}"
    else:
        extent = "rebuilt" if result.success else "rebuilt only in part"
        headline = f"{result.cluster} was {extent} in {took}"
    services = [item for item in result.items if item.kind == "service"]
    healthy = sum(item.status == "ok" for item in services)
    lines = [
        "",
        headline,
        f"  settings and secrets: from backup {result.backup}, {format_age(result.taken_at)} old",
        f"  services: {healthy} of {len(services)} healthy",
        *(
            _format_item(item, with_age=True)
            for item in result.items
            if item.status != "ok" or item.kind in ("volume", "check")
        ),
        f"  tokens: {', '.join(result.tokens)}"
        if result.tokens
        else f"  tokens: none restored{': ' * bool(result.tokens_omitted)}{result.tokens_omitted}",
    ]
    if result.steps or result.login:
        lines += ["left to do:", *(f"  {step}" for step in result.steps)]
    if result.login:
        lines += [
            "  send this line to everyone who had a login; it holds no token:",
            f"mill login {result.login}",
        ]
    return lines
