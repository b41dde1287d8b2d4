"""Collect what an app needs in production. The modules of `languages/` fill in the checklist."""

from __future__ import annotations

import re
from typing import NamedTuple

import msgspec

from reconciler.importers.manifest_writer import ManifestOutputBlock, render_manifest
from reconciler.importers.project.storage import StorageProject
from reconciler.net.addresses import ClusterAddressPlan

_ADDRESSES = ClusterAddressPlan()
INGRESS_NETWORKS = f"{_ADDRESSES.container_network},{_ADDRESSES.overlay_network}"
"""The networks from which the ingress connects to a container, unless the cluster has `--cidr`."""
NETWORKS_ADVICE = "After `mill init --cidr`, name that network instead. Add any outer proxy."
HOPS_ADVICE = "This trusts one hop, also with `mill init --cidr`. Add one for each outer proxy."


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
    """A command that migrates the database. `todo` says what it needs in order to work."""

    command: str
    is_certain: bool = False
    todo: str = ""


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
    migrations: list[Migration] = []
    health_path: str | None = None
    """The path to probe, "" to probe only the port, or None if no framework decides."""
    removed_headers: tuple[str, ...] = ()
    """Request headers that the server would accept from the ingress, but that a client can set."""
    has_uncontrolled_caching: bool = False
    """Whether the server sends files with ETag and Last-Modified, but without Cache-Control."""

    def set_default(self, variable: str, value: str, reason: str) -> None:
        """Set a variable, unless the project's command or Dockerfile does."""
        if not re.search(rf"\b{variable}[= ]", f"{self.start}\n{self.project.dockerfile}"):
            self.defaults.append((variable, value, reason))

    def add_todo(self, reason: str, *steps: str) -> None:
        self.todos.append("\n".join((reason, *steps)))

    def find_code(self, pattern: str) -> CodeMatch | None:
        """Return the first match of a multi-line pattern in the app's code, or None."""
        for path, code in self.project.sources.items():
            if match := re.search(pattern, code, re.MULTILINE):
                return CodeMatch(path, match)
        return None

    def check_client_address(self, pattern: str, expression: str) -> None:
        """Add a TODO if the code gets the client's address in a way that no setting can correct."""
        use = self.find_code(pattern)
        if use and not self.find_code("(?i)x.real.ip"):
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
