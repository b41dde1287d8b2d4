"""`mill mcp`: expose the cluster as tools for an AI assistant, over the Model Context Protocol.

Each tool calls the API with the same context and token as any other command, so the API enforces
permissions. The MCP package is optional and slow to import, so it is imported only here, when the
command runs.
"""

from __future__ import annotations

import asyncio
import signal
import sys
from collections.abc import Awaitable, Callable, Mapping
from contextlib import aclosing
from importlib.util import find_spec
from itertools import count
from typing import Annotated, Any

import click
import msgspec
from msgspec import Meta
lazy from mcp.server.context import ServerRequestContext
lazy from mcp.server.lowlevel import Server
lazy from mcp.shared.exceptions import MCPError
lazy from mcp_types import (
    INVALID_PARAMS,
    CallToolRequestParams,
    CallToolResult,
    ListToolsResult,
    TextContent,
    ToolAnnotations,
)
lazy from mcp_types import Tool as Described

from reconciler.api.calls.alarms import ListAlarms
from reconciler.api.calls.cluster import ShowStatus
from reconciler.api.calls.deploys import DANGERS, ListDeploys, ShowDeploy
from reconciler.api.calls.events import ListEvents
from reconciler.api.calls.nodes import ListNodes
from reconciler.api.calls.plans import PlanDeploy
from reconciler.api.calls.services import ListServices, ShowService
from reconciler.api.calls.tokens import ShowCallerToken
from reconciler.api.client import Client, DeployOptions, build_manifest_call
from reconciler.api.deploy_progress_text import DeployProgressFormatter
from reconciler.cli.api_session import run_with_client_async
from reconciler.cli.commands.deploy import DeployEventStream, iter_deploy_events_with_formatted_text
from reconciler.cli.commands.docs import look_up_in_manual
from reconciler.cli.contexts import resolve_cluster_context
from reconciler.cli.options import MillCommand, pass_settings
from reconciler.cli.output import attach_manifest_excerpts_to_errors, format_error
from reconciler.cli.settings import CliSettings
from reconciler.errors import MillError
from reconciler.version import VERSION

type ReportProgress = Callable[[str], Awaitable[None]]


MCP_REQUIREMENT = "mcp==2.4.1"
MAX_RESPONSE_CHARS = 60_000
"""About 20,000 tokens; some editors reject a response of more than 25,000."""
OLDEST_FIRST_FIELDS = ("events", "lines", "revisions")
"""Response lists whose newest entries come last, so truncation removes from the start."""
SERVER_INSTRUCTIONS = (
    "Tools for a cluster that runs services in containers on a team's own machines. Call `alarms` "
    "to list current problems. Call `plan` before `deploy`, and show the user the planned changes. "
    "Call `docs` before you write a manifest."
)


class McpTool[A: msgspec.Struct](msgspec.Struct, frozen=True):
    """An MCP tool that an AI assistant can call to query the cluster or to start a deploy.

    Either `query` or `start_deploy` is set. Both receive the arguments as an instance of
    `arguments_type`. `query` returns a JSON object.
    """

    description: str
    arguments_type: type[A]
    query: Callable[[Client, A], Awaitable[bytes]] | None = None
    start_deploy: Callable[[Client, A], DeployEventStream] | None = None


ServiceNameArgument = Annotated[str, Meta(description="Service name", min_length=1)]


class ToolArguments(msgspec.Struct, frozen=True, forbid_unknown_fields=True):
    """Base class of tool arguments, used directly by tools that take none."""


class ListLimitToolArguments(ToolArguments, frozen=True):
    """Arguments of a tool that lists the most recent entries."""

    limit: Annotated[int, Meta(description="Number of most recent entries", ge=1, le=1000)] = 50


class ServiceToolArguments(ToolArguments, frozen=True):
    """Arguments of a tool that shows one service."""

    service: ServiceNameArgument


class DeployRecordToolArguments(ToolArguments, frozen=True):
    """Arguments of the tool that shows one deploy."""

    deploy: Annotated[str, Meta(description="Deploy ID, such as d-12", min_length=1)]


class LogsToolArguments(ToolArguments, frozen=True):
    """Arguments of the `logs` tool."""

    name: Annotated[
        str, Meta(description="Name of a service, task, allocation or run", min_length=1)
    ]
    lines: Annotated[
        int, Meta(description="Number of most recent lines per allocation", ge=1, le=1000)
    ] = 100
    previous: Annotated[
        bool, Meta(description="Read the previous run's logs, such as after a crash")
    ] = False


class ManifestToolArguments(ToolArguments, frozen=True):
    """Arguments of the tools that plan, rehearse or deploy a manifest."""

    manifest: Annotated[
        str,
        Meta(description="Contents of one .mill file; files that it refers to are not uploaded"),
    ]
    variables: Annotated[dict[str, str], Meta(description="Values for ${var.NAME}")] = {}

    @property
    def manifest_files(self) -> dict[str, str | bytes]:
        """The manifest as the file mapping that the API expects."""
        return {"mill.mill": self.manifest}

    @property
    def deploy_options(self) -> DeployOptions:
        return DeployOptions(variables=self.variables, wait=True)


class DeployToolArguments(ManifestToolArguments, frozen=True):
    """Arguments of the `deploy` tool."""

    yes: Annotated[
        bool, Meta(description="As --yes: the user has confirmed what a refusal has described")
    ] = False

    @property
    def deploy_options(self) -> DeployOptions:
        return DeployOptions(
            variables=self.variables, wait=True, refuse=() if self.yes else DANGERS
        )


class RollbackToolArguments(ToolArguments, frozen=True):
    """Arguments of the `rollback` tool."""

    service: ServiceNameArgument
    revision: Annotated[
        int | None,
        Meta(
            description="Revision to restore (default: the latest that differs from the current "
            "one)"
        ),
    ] = None


class ScaleToolArguments(ToolArguments, frozen=True):
    """Arguments of the `scale` tool."""

    service: ServiceNameArgument
    replicas: Annotated[int, Meta(ge=0)]


class DocsToolArguments(ToolArguments, frozen=True):
    """Arguments of the `docs` tool."""

    query: Annotated[
        str, Meta(description="Words to search for, or a path such as reference/language.md#task")
    ] = ""


async def _look_up_docs(_client: Client, args: DocsToolArguments) -> bytes:
    return msgspec.json.encode(look_up_in_manual(args.query))


async def _fetch_logs(client: Client, args: LogsToolArguments) -> bytes:
    reading = client.logs(args.name, tail=args.lines, previous=args.previous)
    async with aclosing(reading) as rows:
        return msgspec.json.encode({"lines": [row async for row in rows]})


async def _rehearse(client: Client, args: ManifestToolArguments) -> bytes:
    return msgspec.json.encode(await client.rehearse(args.manifest_files, args.deploy_options))


TOOLS: dict[str, McpTool[Any]] = {
    "status": McpTool[ToolArguments](
        "Show a cluster overview: nodes, services, sources, running deploys and warnings.",
        ToolArguments,
        lambda client, _: client.download(ShowStatus()),
    ),
    "alarms": McpTool[ToolArguments](
        "List active alarms with their start time, impact and suggested fix, most severe first.",
        ToolArguments,
        lambda client, _: client.download(ListAlarms()),
    ),
    "services": McpTool[ToolArguments](
        "List all services with their image, desired and healthy replicas, and allocations.",
        ToolArguments,
        lambda client, _: client.download(ListServices()),
    ),
    "service": McpTool[ServiceToolArguments](
        "Show a service's routes, revisions, and current and recently stopped allocations.",
        ServiceToolArguments,
        lambda client, args: client.download(ShowService(args.service)),
    ),
    "logs": McpTool[LogsToolArguments](
        "Show the most recent log lines of a service, task, allocation or run.",
        LogsToolArguments,
        _fetch_logs,
    ),
    "events": McpTool[ListLimitToolArguments](
        "List cluster events, oldest first.",
        ListLimitToolArguments,
        lambda client, args: client.download(ListEvents(limit=args.limit)),
    ),
    "nodes": McpTool[ToolArguments](
        "List nodes and their reserved resources.",
        ToolArguments,
        lambda client, _: client.download(ListNodes()),
    ),
    "deploys": McpTool[ListLimitToolArguments](
        "List deploys with their author and outcome, newest first.",
        ListLimitToolArguments,
        lambda client, args: client.download(ListDeploys(limit=args.limit)),
    ),
    "deploy_record": McpTool[DeployRecordToolArguments](
        "Show a deploy's changes, outcome and failure reason.",
        DeployRecordToolArguments,
        lambda client, args: client.download(ShowDeploy(args.deploy)),
    ),
    "docs": McpTool[DocsToolArguments](
        "Read mill's manual. Lists the pages without a query, lists the sections that match some "
        "words, or returns the text of a path that has .md or #.",
        DocsToolArguments,
        _look_up_docs,
    ),
    "plan": McpTool[ManifestToolArguments](
        "Show what deploying a manifest would change in each service. Changes nothing.",
        ManifestToolArguments,
        lambda client, args: client.download(
            build_manifest_call(PlanDeploy, args.manifest_files, args.deploy_options)
        ),
    ),
    "rehearse": McpTool[ManifestToolArguments](
        "Simulate deploying a manifest, and report its duration, impact on traffic and worst case. "
        "Takes a few seconds. Changes nothing.",
        ManifestToolArguments,
        _rehearse,
    ),
    "deploy": McpTool[DeployToolArguments](
        "Deploy a manifest's services atomically; other services are unchanged. Returns once the "
        "deploy succeeds or is rolled back. If the client disconnects, the deploy continues: call "
        "`deploys` for its outcome.",
        DeployToolArguments,
        start_deploy=lambda client, args: client.deploy(args.manifest_files, args.deploy_options),
    ),
    "rollback": McpTool[RollbackToolArguments](
        "Deploy an earlier revision of a service, keeping its current replica count and secrets.",
        RollbackToolArguments,
        start_deploy=lambda client, args: client.rollback(args.service, args.revision),
    ),
    "scale": McpTool[ScaleToolArguments](
        "Set the number of replicas of a service.",
        ScaleToolArguments,
        start_deploy=lambda client, args: client.scale(args.service, args.replicas),
    ),
}


@click.command("mcp", cls=MillCommand)
@pass_settings
def run_mcp_server(settings: CliSettings) -> None:
    """Run a Model Context Protocol server for AI assistants.

    An editor starts this command and talks to it on standard input and output. The assistant has
    the token's permissions.

    Examples:
      mill mcp
      mill mcp --context staging

    See also:
      docs/reference/commands.md#mcp
    """
    try:
        from mcp.server.stdio import stdio_server
    except ModuleNotFoundError as error:
        installer = f"{sys.executable} -m pip install"
        if not find_spec("pip"):  # as after `uv tool install`
            installer = f"uv pip install --python {sys.executable}"
        raise MillError(
            f"cannot start the MCP server: Python package {error.name} is not installed",
            hint=f"install it with: {installer} {MCP_REQUIREMENT}",
        ) from error

    resolve_cluster_context(settings)  # fail at once if no cluster is selected
    if sys.stdin.isatty():
        click.echo(
            "MCP server listening on standard input (normally started by an MCP client); "
            "press Ctrl-C to stop",
            err=True,
        )

    # Python would handle Ctrl-C only after its reader thread had received another line.
    signal.signal(signal.SIGINT, signal.SIG_DFL)

    async def serve() -> None:
        server = _create_server(settings)
        async with stdio_server() as (incoming, outgoing):
            await server.run(incoming, outgoing, server.create_initialization_options())

    asyncio.run(serve())


def _create_server(settings: CliSettings) -> Server[object]:
    async def on_list_tools(_context: object, _params: object) -> ListToolsResult:
        read_only = await _is_read_only_token(settings)
        return ListToolsResult(
            tools=[
                _describe_tool(name, tool)
                for name, tool in TOOLS.items()
                if tool.start_deploy is None or not read_only
            ]
        )

    async def on_call_tool(
        context: ServerRequestContext[object], params: CallToolRequestParams
    ) -> CallToolResult:
        if params.name not in TOOLS:
            raise MCPError(INVALID_PARAMS, f"unknown tool {params.name}")
        steps = count(1)

        async def report_progress(text: str) -> None:
            await context.session.report_progress(next(steps), message=text)

        text, succeeded = await _call_tool(
            settings, TOOLS[params.name], params.arguments or {}, report_progress
        )
        return CallToolResult(content=[TextContent(type="text", text=text)], is_error=not succeeded)

    return Server(
        "mill",
        version=VERSION,
        instructions=SERVER_INSTRUCTIONS,
        on_list_tools=on_list_tools,
        on_call_tool=on_call_tool,
    )


async def _is_read_only_token(settings: CliSettings) -> bool:
    """Return True if the token has the read role. If the cluster cannot be asked, return False and
    let each call fail on its own.
    """
    try:
        response = await run_with_client_async(
            settings, lambda client: client.call(ShowCallerToken())
        )
    except MillError:
        return False
    return response.role == "read"


def _describe_tool[A: msgspec.Struct](name: str, tool: McpTool[A]) -> Described:
    _, schemas = msgspec.json.schema_components([tool.arguments_type])
    schema = {
        key: value
        for key, value in schemas[tool.arguments_type.__name__].items()
        if key not in ("title", "description")
    }
    changes = tool.start_deploy is not None
    return Described(
        name=name,
        description=tool.description,
        input_schema=schema,
        annotations=ToolAnnotations(
            read_only_hint=not changes, destructive_hint=changes, open_world_hint=False
        ),
    )


async def _call_tool[A: msgspec.Struct](
    settings: CliSettings,
    tool: McpTool[A],
    arguments: Mapping[str, object],
    report_progress: ReportProgress,
) -> tuple[str, bool]:
    """Call a tool, and return the response text and whether the call succeeded."""
    try:
        args = msgspec.convert(arguments, tool.arguments_type)
        with attach_manifest_excerpts_to_errors(
            args.manifest_files if isinstance(args, ManifestToolArguments) else {}
        ):
            response, succeeded = await run_with_client_async(
                settings, lambda client: _run_tool(client, tool, args, report_progress)
            )
    except msgspec.ValidationError as error:
        return f"error: {error}", False
    except MillError as error:
        return format_error(error), False
    return encode_json_within_size_limit(response), succeeded


async def _run_tool[A: msgspec.Struct](
    client: Client, tool: McpTool[A], args: A, report_progress: ReportProgress
) -> tuple[dict[str, object], bool]:
    """Run an MCP tool, and return the JSON object that the server sent and whether it succeeded.

    If the tool starts a deploy, report its progress and return its ID and outcome.
    """
    if tool.query is not None:
        return msgspec.json.decode(await tool.query(client, args), type=dict[str, object]), True
    assert tool.start_deploy is not None
    transcript = DeployProgressFormatter()
    result = dict[str, object]()
    succeeded = False
    async with aclosing(
        iter_deploy_events_with_formatted_text(client, tool.start_deploy(client, args), transcript)
    ) as events:
        async for event, lines in events:
            if lines:
                await report_progress("\n".join(line.strip() for line in lines))
            if event.is_final_event:
                result = {"deploy": transcript.deploy_id, **msgspec.json.decode(event.data)}
                succeeded = event.step.success is True
    return result, succeeded


def encode_json_within_size_limit(response: Mapping[str, object]) -> str:
    """Encode a response as JSON of at most MAX_RESPONSE_CHARS.

    The longest lists lose their oldest or last entries, which `left_out` counts. If the text is
    still too long, it is cut off with a note.
    """
    trimmed = dict(response)
    omitted = dict[str, int]()
    while len(text := _encode_json(trimmed)) > MAX_RESPONSE_CHARS:
        lists = {
            name: rows for name, rows in trimmed.items() if isinstance(rows, list) and len(rows) > 1
        }
        if not lists:
            cut = text[: MAX_RESPONSE_CHARS - 100]
            return f"{cut}\n(truncated: {len(text) - len(cut)} characters omitted)"
        name = max(lists, key=lambda key: len(_encode_json(lists[key])))
        rows = lists[name]
        drop_count = max(1, len(rows) // 10)
        trimmed[name] = rows[drop_count:] if name in OLDEST_FIRST_FIELDS else rows[:-drop_count]
        omitted[name] = omitted.get(name, 0) + drop_count
        trimmed["left_out"] = omitted
    return text


def _encode_json(value: object) -> str:
    return msgspec.json.encode(value).decode()
