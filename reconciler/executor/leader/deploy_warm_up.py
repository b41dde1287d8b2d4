"""Start the manifest parser and BuildKit while a source's new commit is being fetched.

Each takes about half a second to start, and stops by itself once it is idle.
"""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Coroutine
from contextlib import suppress

from reconciler.errors import MillError
from reconciler.executor.builds.sandbox import BuildSandbox, check_build_prerequisites
from reconciler.executor.leader.admission.manifest_parser_pool import ParserPool
from reconciler.executor.leader.agent_connections import AgentPool
from reconciler.executor.leader.builds import rank_build_nodes
from reconciler.executor.rpc.peer_client import PeerClient, RpcMethod
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Source
from reconciler.git.repository_url import TAG_REF_PREFIX, GitLocation, parse_location
from reconciler.ledger.replicated_state import Ledger

START_BUILDKIT_RPC = RpcMethod("StartBuildKit", bool, bool, streaming=False)
"""The values mean nothing. An older node rejects the call, and starts BuildKit for the build."""


async def start_buildkit(sandbox: BuildSandbox, _request: bool) -> bool:
    """Handle START_BUILDKIT_RPC."""
    if not check_build_prerequisites():
        await sandbox.ensure_started()
    return True


class DeployWarmUp:
    """Prepares for the deploy of a source that has built before. A failure only costs time."""

    def __init__(
        self,
        ledger: Ledger,
        parser: ParserPool,
        peers: PeerClient,
        get_agents: Callable[[], AgentPool | None],
    ) -> None:
        self._ledger = ledger
        self._parser = parser
        self._peers = peers
        self._get_agents = get_agents
        self._tasks: set[asyncio.Task[None]] = set()
        self._last_commits: dict[str, str] = {}

    def start_for_commit(self, location: GitLocation, branch: str, commit: str) -> None:
        """Warm up for the sources to which this commit of a branch or tag is new.

        That happens once, so a commit that cannot be fetched does not keep BuildKit running.
        """
        sources = self._ledger.state.sources
        self._last_commits = {
            name: last for name, last in self._last_commits.items() if name in sources
        }
        for name, source in sources.items():
            known_commits = (source.head, self._last_commits.get(name))
            if commit not in known_commits and _is_following(source, location, branch):
                self._last_commits[name] = commit
                self.start(source)

    def start(self, source: Source) -> None:
        """Start the parser if this node leads, and BuildKit on the nodes that will build."""
        state = self._ledger.state
        workloads = () if source.is_suspended else _list_built_workloads(state, source.name)
        if workloads and self._ledger.is_leader:
            self._run_in_background(self._parser.start())
        agents = self._get_agents()
        suspects = agents.find_suspects() if agents else {}
        rankings = [rank_build_nodes(state, name, suspects=suspects) for name in workloads]
        for node in {nodes[0].name for nodes in rankings if nodes}:
            self._run_in_background(self._start_buildkit_on(node))

    async def close(self) -> None:
        """Cancel the unfinished warm-up tasks."""
        for task in self._tasks:
            task.cancel()
        await asyncio.gather(*self._tasks, return_exceptions=True)

    async def _start_buildkit_on(self, node: str) -> None:
        await self._peers.call(node, START_BUILDKIT_RPC, True)

    def _run_in_background(self, work: Coroutine[None, None, None]) -> None:
        async def run() -> None:
            with suppress(MillError, OSError):  # the deploy tries again, and reports the error
                await work

        task = asyncio.create_task(run(), name="deploy-warm-up")
        self._tasks.add(task)
        task.add_done_callback(self._tasks.discard)


def _is_following(source: Source, location: GitLocation, branch: str) -> bool:
    is_same_ref = branch.startswith(TAG_REF_PREFIX) if source.tags else branch == source.branch
    with suppress(MillError):  # the source's own poll reports an invalid URL
        return is_same_ref and parse_location(source.url) == location
    return False


def _list_built_workloads(state: State, source: str) -> list[str]:
    specs = [state.live_spec(name) for name, item in state.services.items() if item.owner == source]
    tasks = [
        state.task_specs[item.spec_hash] for item in state.tasks.values() if item.owner == source
    ]
    return [spec.name for spec in (*specs, *tasks) if spec is not None and spec.build is not None]
