"""Collect what an app needs in production. The modules of `languages/` fill in the checklist."""

from __future__ import annotations

import re
from typing import NamedTuple

import msgspec

from reconciler.importers.manifest_writer import ManifestOutputBlock, render_manifest
from reconciler.importers.project.databases import (
    DATABASE_QUEUES,
    REDIS_QUEUES,
    find_database_servers,
)
from reconciler.importers.project.storage import StorageProject
from reconciler.importers.project.tested_setups import find_setup
from reconciler.net.addresses import ClusterAddressPlan

_ADDRESSES = ClusterAddressPlan()
INGRESS_NETWORKS = f"{_ADDRESSES.container_network},{_ADDRESSES.overlay_network}"
"""The networks from which the ingress connects to a container, unless the cluster has `--cidr`."""
NETWORKS_ADVICE = "After `mill init --cidr`, name that network instead. Add any outer proxy."
HOPS_ADVICE = "This trusts one hop, also with `mill init --cidr`. Add one for each outer proxy."
UNROUTED_PATH = "/.well-known/mill-health"
"""The dot and the second part keep it from matching a route such as `/<slug>`."""
_GUNICORN_HANG = "gunicorn's port stays open while all of its threads hang"


class CodeMatch(NamedTuple):
    """A place in the app's code."""

    path: str
    match: re.Match[str]

    def format_insertion(self, *lines: str) -> str:
        """Return the part of a TODO that adds lines after the line on which the match ends."""
        code = self.match.string
        first_line = code[code.rfind("\n", 0, self.match.start()) + 1 :]
        indent = first_line.removesuffix(first_line.lstrip(" \t"))
        number = code.count("\n", 0, self.match.end()) + 1
        indented = (indent + line for line in lines)
        return format_step(f"Add to {self.path}, after line {number}", *indented)


class Migration(NamedTuple):
    """A command that migrates the database. `todo` says what it needs in order to work.

    `obstacle` says why the command would fail, such as a missing configuration.
    """

    command: str
    is_certain: bool = False
    todo: str = ""
    obstacle: str = ""


class Checklist(msgspec.Struct):
    """An app, and what its frameworks need.

    `start` holds the web process's command, and the scripts that it names.
    """

    project: StorageProject
    start: str
    host: str
    has_tls: bool
    defaults: list[tuple[str, str, str]] = []
    """Rows of (variable, value, reason) that are the same in every environment."""
    env: dict[str, str] = {}
    random_secrets: list[str] = []
    todos: list[str] = []
    workers: dict[str, str] = {}
    """The commands of the job queue, by process name."""
    worker_todos: list[str] = []
    """What `workers` skip or need. They do not apply to a project's own workers."""
    migrations: list[Migration] = []
    health_path: str | None = None
    """The path to probe, "" to probe only the port, or None if no framework decides."""
    neutral_path: str = UNROUTED_PATH
    """A path that needs no login and no data, and whose status is below 500."""
    neutral_path_todos: list[str] = []
    """What the app needs if `neutral_path` is probed."""
    removed_headers: tuple[str, ...] = ()
    """Request headers that the server would accept from the ingress, but that a client can set."""
    has_uncontrolled_caching: bool = False
    """Whether the server sends files with ETag and Last-Modified, but without Cache-Control."""
    port: int = 0
    """The port on which a framework is configured to listen, or 0 if none sets a port."""
    needs_sticky_route: bool = False

    def set_default(self, variable: str, value: str, reason: str) -> None:
        """Set a variable, unless the project's command or Dockerfile does."""
        if not re.search(rf"\b{variable}[= ]", f"{self.start}\n{self.project.dockerfile}"):
            self.defaults.append((variable, value, reason))

    def add_todo(self, reason: str, *steps: str) -> None:
        self.todos.append("\n".join((reason, *steps)))

    def add_migration(
        self,
        tool: str,
        *,
        prefix: str = "",
        is_certain: bool = False,
        todo: str = "",
        obstacle: str = "",
    ) -> None:
        """Add the tested command of a tool, with a TODO if no test ran it on the app's server."""
        setup = find_setup("migration", tool)
        servers = [
            server.name
            for server in find_database_servers(self.project.dependencies)
            if server.is_primary
        ]
        if servers and not todo and not {*servers} & {*setup.servers}:
            todo = (
                f"`{setup.template}` is not tested with {servers[0]}. Check the result of "
                "the first deploy."
            )
        self.migrations.append(Migration(prefix + setup.template, is_certain, todo, obstacle))

    def add_worker(self, process: str, *packages: str, **values: str) -> None:
        """Add the tested command of a job queue. `values` must be quoted for a shell."""
        self.workers[process] = find_setup("worker", *packages).template.format(**values)

    def create_response_check(self, cause: str = _GUNICORN_HANG) -> ManifestOutputBlock:
        """Return a check that any response passes, except for a server error."""
        health = ManifestOutputBlock(
            "health", attributes={"path": self.neutral_path, "status": "200-499"}
        )
        health.add_comment(
            f"{cause}, so check for a response.\n"
            "Even a 404 passes. Better: a path that returns 2xx, without `status`."
        )
        return health

    def find_code(self, pattern: str) -> CodeMatch | None:
        """Return the first match of a multi-line pattern in the app's code, or None."""
        for path, code in self.project.sources.items():
            if match := re.search(pattern, code, re.MULTILINE):
                return CodeMatch(path, match)
        return None

    def has_setting(self, pattern: str) -> bool:
        """Return True if the code for production has a statement that makes a TODO needless.

        `pattern` must match the call or the assignment, since a name alone proves nothing.
        """
        sources = self.project.production_code.values()
        return any(re.search(pattern, code, re.MULTILINE) for code in sources)

    def find_queue_without_worker(self) -> str:
        """Return the package of a job queue whose jobs the web process does not run, or ""."""
        queues = sorted(self.project.dependencies & (DATABASE_QUEUES | REDIS_QUEUES))
        if not queues or self.starts_worker():
            return ""
        has_nest_processor = self.has_setting(r"^@Processor\(")
        return "" if has_nest_processor else queues[0]

    def starts_worker(self) -> bool:
        queues = self.project.dependencies & (DATABASE_QUEUES | REDIS_QUEUES)
        return any(re.search(rf"(?i)\b{name}", self.start) for name in queues)

    def check_client_address(self, pattern: str, expression: str) -> None:
        """Add a TODO if the code gets the client's address in a way that no setting can correct."""
        use = self.find_code(pattern)
        if use and not self.has_setting(r"""(?i)["'](http_)?x.real.ip["']"""):
            self.add_todo(
                f"{use.match[0]} in {use.path} is the ingress's address, or one that a client can "
                "forge.",
                format_step("Read this header instead", expression),
            )


def format_step(instruction: str, *lines: str) -> str:
    """Return a part of a TODO. Its lines are indented, so that the manifest does not wrap them."""
    return "\n  ".join((f"{instruction}:", *lines))


def describe_missing_migrations(command: str) -> str:
    """Return the TODO for a migration tool that has no files to apply."""
    reason = "the project has no migrations, so its tables are not created. Create and commit them."
    return f"{reason}\n{format_step('Run', command)}"


def format_offer(blocks: list[ManifestOutputBlock]) -> str:
    """Return manifest blocks as the indented lines of a TODO."""
    return "\n".join(f"  {line}" for line in render_manifest(blocks, []).splitlines() if line)
