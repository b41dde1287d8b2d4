"""Serve the cluster's own git repositories at `/git/NAME.git`, for push, clone and fetch.

Any node serves git's smart HTTP protocol (gitprotocol-http(5)), using the machine's git. Errors are
plain text, which git prints after `remote:`.
"""

from __future__ import annotations

import asyncio
import re
import zlib
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Coroutine,
    Mapping,
    Sequence,
)
from contextlib import AsyncExitStack
from http import HTTPStatus
from pathlib import Path

import msgspec
import structlog
from starlette.requests import ClientDisconnect, Request
from starlette.responses import Response

from reconciler.api.deploy_progress_text import DeployProgressFormatter, sanitize_line
from reconciler.api.server.auth import has_permission, wait_until_token_invalid
from reconciler.api.server.deploy_events import follow_deploy_with_progress
from reconciler.api.server.endpoint_definitions import ServerContext
from reconciler.api.server.error_responses import (
    ForbiddenError,
    UnauthorizedError,
    build_reading_refusal,
)
from reconciler.api.server.push_requests import (
    BASIC_AUTH_CHALLENGE,
    SIGN_IN_AGAIN_HINT,
    BasicAuthenticator,
    iter_body_chunks,
    read_first_chunk_before_responding,
)
from reconciler.api.server.responses import ClosingStreamingResponse
from reconciler.api.server.server_dependencies import ApiServerDependencies
from reconciler.api.server.views.routes import build_listen_port_rows, live_route_rows
from reconciler.api.sse import DeployEvent, ProgressEventData
from reconciler.errors import Conflict, Malformed, MillError, NotFound, Unavailable, Unprocessable
from reconciler.executor.storage.git_repository_store import (
    FLUSH_PACKET,
    MAX_PACK_BYTES,
    RECEIVE_PACK_CONFIG,
    GitCommandError,
    ProcReceiveHook,
    git_error_from_stderr,
    spawn_git,
    spawn_receive_pack,
)
from reconciler.executor.storage.hosted_git_repositories import HostedRepositories
from reconciler.fsm.apply_release_gates import find_gate_verdict_of_waiting_commit
from reconciler.fsm.apply_sources import is_commit_preview_ref, is_preview
from reconciler.fsm.deploy_ids import deploy_order
from reconciler.fsm.events import Event
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    BRANCH_REF_PREFIX,
    HOSTED_URL_SCHEME,
    Deploy,
    GitTag,
    HostedRepository,
    RefUpdate,
    Source,
    Token,
    sources_tracking_ref,
)
from reconciler.fsm.token_scopes import UNLIMITED, list_scopes
from reconciler.git.reader.reader_messages import (
    BranchOrPathMissing,
    CommitManifests,
    CommitRejected,
    ReadRules,
    RepositoryUnreachable,
)
from reconciler.git.repository_url import TAG_REF_PREFIX, parse_location, validate_branch_name
from reconciler.git.sources.preview_decisions import (
    RefWithHeadCommit,
    explain_missing_preview,
    filter_preview_refs,
)
from reconciler.git.sources.release_gate_decisions import (
    describe_closed_gates,
    describe_wait_of_pushed_commit,
)
from reconciler.git.sources.source_repositories import ReadCommitCallback
from reconciler.git.tag_selection import (
    describe_followed_refs,
    describe_moved_tag,
    is_highest_matching_tag_ref,
    is_matching_tag_ref,
)
from reconciler.plan.access.log_access import LogAccess
from reconciler.plan.releases.commit_deploys import find_last_git_deploy
from reconciler.plan.releases.next_step import describe_hold_with_advice
from reconciler.plan.releases.obstacle_effects import build_obstacle_rows
from reconciler.plan.releases.obstacles import list_source_obstacles
from reconciler.plan.releases.release_advice import advise_release, advise_release_after_push
from reconciler.plan.releases.running_deploys import describe_wait
from reconciler.plan.releases.status import find_live_commit
from reconciler.plan.stored_reasons import is_waiting_for_watch

log = structlog.get_logger()


GIT_PATH_PREFIX = "/git"
MAX_CONCURRENT_TRANSFERS = 4
"""The limit on concurrent pushes and, separately, on concurrent fetches. Further requests wait."""
SLOT_TIMEOUT_S = 300.0
RECEIVE_TIMEOUT_S = 3_600.0
CHUNK_BYTES = 64 << 10
MAX_FETCH_REQUEST_BYTES = 32 << 20
"""The size limit for a fetch request, which lists the objects that the client has."""
_GIT_PATH_RE = re.compile(
    rf"{GIT_PATH_PREFIX}/(?P<name>[^/]+?)(?:\.git)?/"
    r"(?P<what>info/refs|git-upload-pack|git-receive-pack)"
)
_LFS_PATH_RE = re.compile(rf"{GIT_PATH_PREFIX}/[^/]+/info/lfs/.*")
_PLAIN_TEXT_HEADERS = {"cache-control": "no-store", "content-type": "text/plain; charset=utf-8"}


class GitServer:
    """A node's server for git's smart HTTP protocol."""

    def __init__(self, server_context: ServerContext) -> None:
        self._server_context = server_context
        self._authenticator = BasicAuthenticator(server_context)
        self._slots = {
            "upload": asyncio.Semaphore(MAX_CONCURRENT_TRANSFERS),
            "receive": asyncio.Semaphore(MAX_CONCURRENT_TRANSFERS),
        }
        self._warmup_tasks: set[asyncio.Task[object]] = set()

    async def handle_request(self, request: Request) -> Response | None:
        """Handle a git push, clone or fetch request over HTTP, converting errors to responses.

        Return None if the client disconnected.
        """
        try:
            return await self._respond(request)
        except ClientDisconnect:
            return None
        except zlib.error as error:
            return _error_response(Malformed(f"cannot decompress the request body: {error}"))
        except UnauthorizedError as error:
            return _error_response(error, {"www-authenticate": BASIC_AUTH_CHALLENGE})
        except MillError as error:
            return _error_response(error)
        except Exception:
            log.exception("git_failed", method=request.method, path=request.scope["path"])
            return _error_response(
                MillError("internal server error", hint="search this node's log for git_failed")
            )

    async def _respond(self, request: Request) -> Response:
        token = await self._authenticator.authenticate(request)
        repositories = self._server_context.backend.repositories
        if repositories is None:
            raise NotFound(
                "cannot push or fetch: this node does not host git repositories",
                hint="use the address of another node",
            )
        path_match = _GIT_PATH_RE.fullmatch(request.scope["path"])
        if _LFS_PATH_RE.fullmatch(request.scope["path"]):
            return _lfs_unsupported_response()
        if path_match is None:
            raise NotFound(
                f"path {request.scope['path'][:200]} not found",
                hint="use a URL that ends in /git/NAME.git",
            )
        name = path_match["name"]
        operation = path_match["what"]
        service = request.query_params.get("service", "") if operation == "info/refs" else operation
        kind = {"git-upload-pack": "upload", "git-receive-pack": "receive"}.get(service, "")
        if not kind:
            raise Unprocessable(
                "only git's smart HTTP protocol is supported", hint="use git 1.6.6 or newer"
            )
        if kind == "receive":
            _check_may_push(token)
            await repositories.store.disk_guard.ensure_space()
        repo_dir = await repositories.ensure_up_to_date(name)
        access = LogAccess(self._server_context.backend.ledger.state, token)
        if not access.can_clone(name):
            raise build_reading_refusal(
                access, f"clone {name}: it covers none of its services or tasks"
            )
        env = _git_protocol_env(request)
        if operation == "info/refs":
            if kind == "receive":
                self._warm_up_commit_reader(name)
            try:
                return await _advertise_refs(repo_dir, kind, env)
            except GitCommandError:
                await repositories.repair(repositories.get_record(name))
                return await _advertise_refs(repo_dir, kind, env)
        if request.method != "POST":
            raise Unprocessable(
                f"invalid git request: method {request.method} is not allowed for this path",
                hint="use a git client to push or fetch",
            )
        output = (
            self._fetch(request, repo_dir, env)
            if kind == "upload"
            else self._push(request, repositories, name, token, env)
        )
        return ClosingStreamingResponse(
            await read_first_chunk_before_responding(output),
            HTTPStatus.OK,
            {"cache-control": "no-store", "content-type": f"application/x-{service}-result"},
        )

    def _warm_up_commit_reader(self, name: str) -> None:
        """Warm up the git readers and a build while the client packs its push.

        A query for a missing commit starts the readers' fork server, and reads no tree. Reading a
        real commit would compete with the check of the pushed one.
        """
        backend = self._server_context.backend
        source = next(
            (
                candidate
                for candidate in backend.ledger.state.sources.values()
                if candidate.url == HOSTED_URL_SCHEME + name
                and find_live_commit(backend.ledger.state, candidate)
            ),
            None,
        )
        if source is not None and backend.read_commit is not None:
            backend.warm_up_deploy(source)
            reading = asyncio.ensure_future(
                backend.read_commit(
                    parse_location(source.url),
                    source.branch,
                    source.path,
                    "0" * 40,
                )
            )
            self._warmup_tasks.add(reading)
            reading.add_done_callback(self._warmup_tasks.discard)

    async def _fetch(
        self, request: Request, repo_dir: Path, env: Mapping[str, str]
    ) -> AsyncGenerator[bytes]:
        async with AsyncExitStack() as slot:
            await self._acquire_slot("upload", slot)
            async with spawn_git(
                repo_dir,
                "upload-pack",
                "--stateless-rpc",
                str(repo_dir),
                env=env,
                settings=("uploadpack.allowFilter=true",),
            ) as process:
                await _write_stdin(
                    process, _iter_decompressed_body(request, MAX_FETCH_REQUEST_BYTES)
                )
                async for chunk in _iter_stdout(process):
                    yield chunk

    async def _push(
        self,
        request: Request,
        repositories: HostedRepositories,
        name: str,
        token: Token,
        env: Mapping[str, str],
    ) -> AsyncGenerator[bytes]:
        """Receive a push and yield git's output.

        A client disconnect stops git. Refs that have not moved stay as they are, and the deploy of
        a ref that has moved continues.
        """
        backend = self._server_context.backend
        assert backend.read_commit is not None, "a node that hosts repositories can read commits"
        repository = repositories.get_record(name)
        async with AsyncExitStack() as slot:
            await self._acquire_slot("receive", slot)
            async with spawn_receive_pack(
                repositories.store.git_dir(repository), repositories.store.hooks_dir, env
            ) as (process, hook):
                push = GitPushSession(
                    backend,
                    repositories,
                    backend.read_commit,
                    hook,
                    repository,
                    token,
                    self._server_context.closing,
                )
                push_task = asyncio.create_task(push.run(slot.aclose))
                try:
                    async with asyncio.timeout(RECEIVE_TIMEOUT_S):
                        # git reports an oversized push itself, so its output must be read to the
                        # end.
                        await _write_stdin(
                            process, _iter_decompressed_body(request, 2 * MAX_PACK_BYTES)
                        )
                    held = b""  # the client stops reading at the final flush packet
                    async for chunk in _iter_stdout(process):
                        output = held + chunk
                        held = FLUSH_PACKET if output.endswith(FLUSH_PACKET) else b""
                        yield output.removesuffix(held)
                    if held and not await push_task:
                        yield await _explain_damage(repositories, repository)
                    yield held
                finally:
                    push_task.cancel()
                    await asyncio.wait({push_task})

    async def _acquire_slot(self, kind: str, slot: AsyncExitStack) -> None:
        try:
            async with asyncio.timeout(SLOT_TIMEOUT_S):
                await slot.enter_async_context(self._slots[kind])
        except TimeoutError as error:
            raise Unavailable(
                "cannot handle the git request: this node is busy with other pushes and fetches",
                hint="try again",
            ) from error


async def _explain_damage(repositories: HostedRepositories, repository: HostedRepository) -> bytes:
    """Repair the copy in which git could not store a push. Return a side-band packet that tells
    the user (gitprotocol-pack(5)), or nothing if the copy is sound.
    """
    try:
        if not await repositories.repair(repository):
            return b""
        text = f"{COPY_REPLACED_REASON}; push again"
    except MillError as error:
        text = f"{error.what}\nhint: {error.hint}"
    message = b"\x02%s\n" % text.encode()
    return b"%04x%s" % (len(message) + 4, message)


def describe_git_push_for_audit_log(request: Request) -> tuple[str, str] | None:
    """Return the description and repository name to audit for a `git push`, or None for any other
    request.
    """
    path_match = _GIT_PATH_RE.fullmatch(request.scope["path"])
    if request.method != "POST" or path_match is None or path_match["what"] != "git-receive-pack":
        return None
    return "Push to a repository", path_match["name"]


def _check_may_push(token: Token) -> None:
    if has_permission("push", token):
        return
    if list_scopes(token) != UNLIMITED:
        raise ForbiddenError(
            "a token that is limited to specific services may not push, because a "
            "commit can change any service",
            hint="use a token that is not limited to services",
        )
    raise ForbiddenError(
        f"a token of role {token.role} may not push", hint="use a token of role deploy"
    )


async def _advertise_refs(repo_dir: Path, kind: str, env: Mapping[str, str]) -> Response:
    """Return the ref advertisement with which a push or fetch starts."""
    async with spawn_git(
        repo_dir,
        f"{kind}-pack",
        "--stateless-rpc",
        "--advertise-refs",
        str(repo_dir),
        env=env,
        settings=RECEIVE_PACK_CONFIG if kind == "receive" else ("uploadpack.allowFilter=true",),
        stderr=asyncio.subprocess.PIPE,
    ) as process:
        refs, stderr = await process.communicate()
        if process.returncode:
            raise git_error_from_stderr(stderr, f"{kind}-pack")
    announced = b"# service=git-%s-pack\n" % kind.encode()
    if kind == "receive" or "version=2" not in env.get("GIT_PROTOCOL", ""):
        refs = b"%04x%s0000" % (len(announced) + 4, announced) + refs
    return Response(
        refs,
        HTTPStatus.OK,
        {
            "cache-control": "no-store",
            "content-type": f"application/x-git-{kind}-pack-advertisement",
        },
    )


def _git_protocol_env(request: Request) -> dict[str, str]:
    """Return the environment that passes the client's protocol version to git."""
    version = request.headers.get("git-protocol", "")
    return {"GIT_PROTOCOL": version} if re.fullmatch(r"[a-z0-9=:.-]{1,100}", version) else {}


async def _write_stdin(process: asyncio.subprocess.Process, chunks: AsyncIterator[bytes]) -> None:
    """Write the request body to git's stdin.

    The body is consumed even after git stops reading, so that the client receives git's response.
    """
    assert process.stdin is not None
    async for chunk in chunks:
        if not process.stdin.is_closing():
            try:
                process.stdin.write(chunk)
                await process.stdin.drain()
            except BrokenPipeError, ConnectionResetError:
                process.stdin.close()
    process.stdin.close()


async def _iter_decompressed_body(request: Request, max_bytes: int) -> AsyncIterator[bytes]:
    """Yield the request body, decompressed if git gzipped it. Raises Unprocessable beyond
    `max_bytes`.
    """
    is_gzipped = request.headers.get("content-encoding", "") in ("gzip", "x-gzip")
    decompressor = zlib.decompressobj(wbits=31)
    size = 0
    async for chunk in iter_body_chunks(request):
        data = decompressor.decompress(chunk, CHUNK_BYTES) if is_gzipped else chunk
        while data:
            size += len(data)
            if size > max_bytes:
                raise Unprocessable(
                    f"the git request exceeds the limit of {max_bytes >> 20} MiB",
                    hint="store large files in volumes, not in git",
                )
            yield data
            data = (
                decompressor.decompress(decompressor.unconsumed_tail, CHUNK_BYTES)
                if is_gzipped
                else b""
            )


async def _iter_stdout(process: asyncio.subprocess.Process) -> AsyncIterator[bytes]:
    assert process.stdout is not None
    while chunk := await process.stdout.read(CHUNK_BYTES):
        yield chunk


def _lfs_unsupported_response() -> Response:
    """Return an error in the format that git-lfs displays; with any other, it suggests that the URL
    is wrong.
    """
    message = (
        "repositories hosted by the cluster do not support Git LFS: use a source that is "
        "hosted on a forge, or move the files into git with: git lfs migrate export "
        "--everything --include='*'"
    )
    return Response(
        msgspec.json.encode({"message": message}),
        HTTPStatus.NOT_IMPLEMENTED,
        {**_PLAIN_TEXT_HEADERS, "content-type": "application/vnd.git-lfs+json"},
    )


def _error_response(error: MillError, headers: Mapping[str, str] | None = None) -> Response:
    text = f"{error.what}\n" + (f"hint: {error.hint}\n" if error.hint else "")
    return Response(text.encode(), error.status, {**_PLAIN_TEXT_HEADERS, **(headers or {})})


# -- one `git push`, from the hook's request to the last line of output ----------------------------


NO_WAIT_PUSH_OPTION = "nowait"
DEPLOY_FOLLOW_TIMEOUT_S = 3_600.0
"""Deploys have their own timeouts; this one covers a commit that waits for an operator."""
COMMIT_PROGRESS_TIMEOUT_S = 300.0
"""How long to wait without any progress on a commit; registries can be slow."""
BLOCKED_COMMIT_TIMEOUT_S = 20.0
"""How long to wait for a commit that only an operator can unblock, for example by adding capacity.
"""
PROGRESS_MESSAGE_DELAY_S = 1.0
MAX_REASON_CHARS = 500
"""git shows a ref's status on one line. A longer reason is printed before that line."""
COPY_REPLACED_REASON = "this node's copy of the repository was damaged, and has been replaced"


class GitPushSession(msgspec.Struct, frozen=True):
    """One `git push`: validates it, updates the refs and reports the resulting deploys.

    A branch moves once its manifests are valid and two nodes have its objects. The sources that
    track it then deploy it like any commit, and the push ends with the outcome. As in any
    repository, the branch stays in place after a rollback, so others can fetch and fix the failed
    commit.

    `repository` is the record from when the push started. `closing` is set when this node stops,
    which ends the reporting.
    """

    backend: ApiServerDependencies
    repositories: HostedRepositories
    read_commit: ReadCommitCallback
    hook: ProcReceiveHook
    repository: HostedRepository
    token: Token
    closing: asyncio.Event
    _pushed_refs: list[str] = []
    _commits_by_ref: dict[str, str] = {}
    """The commit of each validated ref; an annotated tag points to a tag object instead."""

    async def run(self, release_slot: Callable[[], Awaitable[None]]) -> bool:
        """Process one `git push`: read its ref updates from git's proc-receive hook, apply them and
        report the result. Return False if git has not stored the push, and so has not run the hook.

        `release_slot` frees the push's place in the concurrency limit. It is called once the refs
        have moved or been rejected.
        """
        try:
            hook_request = await self.hook.read_push()
            if hook_request is None:
                return False
            moves, options = hook_request
            rejected = await self._accept_and_follow(moves, options, release_slot)
            self.hook.report_status(moves, rejected)
            return True
        finally:
            self.hook.close()
            await release_slot()

    async def _accept_and_follow(
        self,
        moves: Sequence[RefUpdate],
        options: Sequence[str],
        release_slot: Callable[[], Awaitable[None]],
    ) -> dict[str, str]:
        """Update the refs and follow their deploys. Return the reason for each ref that is reported
        as failed.
        """
        try:
            index = await self._update_refs(moves)
            await release_slot()
            if NO_WAIT_PUSH_OPTION in options:
                return {}
            async with asyncio.timeout(DEPLOY_FOLLOW_TIMEOUT_S):
                return await self._follow_deploys(moves, index)
        except MillError as error:
            reason = f"{error.what}; {error.hint}" if error.hint else error.what
        except TimeoutError:
            reason = (
                "the deploy has not finished yet; check it with: mill git show "
                f"{self.repository.name}"
            )
        except Exception:
            log.exception("push_failed", repository=self.repository.name)
            reason = "internal server error; search this node's log for push_failed"
        return dict.fromkeys((move.ref for move in moves), self._make_status(reason))

    def _make_status(self, reason: str, advice: str = "") -> str:
        """Return the status of a refused ref. Print its reason first, if that does not fit."""
        lines = [sanitize_line(line) for line in reason.split("\n")]
        if len(lines) > 1 or len(reason) > MAX_REASON_CHARS:
            self.hook.send_message(*(f"  {line}" for line in lines))
            lines = ["see the reason above"]
        return "; ".join(filter(None, (*lines, advice)))

    async def _follow_deploys(self, moves: Sequence[RefUpdate], index: int) -> dict[str, str]:
        """Follow the deploys of the updated branches, and return the reason for each
        that failed.
        """

        async def follow() -> dict[str, str]:
            return {
                move.ref: reason
                for move in moves
                if (reason := await self._follow_ref(move, index))
            }

        following = asyncio.ensure_future(follow())
        closed = asyncio.ensure_future(self.closing.wait())
        ended = asyncio.ensure_future(wait_until_token_invalid(self.backend, self.token))
        try:
            await asyncio.wait({following, closed, ended}, return_when=asyncio.FIRST_COMPLETED)
            if ended.done():
                hint = "the push was accepted, and its deploy continues"
                if self.token.issuer:
                    hint += f"; {SIGN_IN_AGAIN_HINT}"
                raise ForbiddenError(ended.result(), hint=hint)
            if not following.done():
                raise Unavailable(
                    "this node is shutting down, but the deploy continues",
                    hint=f"check it with: mill git show {self.repository.name}",
                )
            return following.result()
        finally:
            following.cancel()
            closed.cancel()
            ended.cancel()

    # -- before the branch moves -------------------------------------------------------------------

    async def _update_refs(self, moves: Sequence[RefUpdate]) -> int:
        """Validate and update the refs. Return the log index from before the update."""
        async with self.repositories.push_lock(self.repository):
            state = self.backend.ledger.state
            current = state.repositories.get(self.repository.name, self.repository)
            for move in moves:
                self._check_ref_update(state, move)
            unstorable = await self.repositories.store.find_unstorable_refs(
                current, {move.ref: move.new for move in moves if move.new}
            )
            if unstorable:
                raise next(iter(unstorable.values()))
            moves = [await self._match_recorded_ref(current, move) for move in moves]
            self._pushed_refs.extend(move.ref for move in moves if move.new)
            for move in moves:
                for source in self._sources_for_ref(state, move.ref) if move.new else ():
                    await self._run_with_progress(
                        f"checking the manifests of {source.name}",
                        self._validate_commit(source, move),
                    )
            await self._run_with_progress(
                "replicating the push to a second node",
                self.repositories.accept_push(
                    self.repository, moves, self.token.name or self.token.id
                ),
            )
        return state.index

    async def _match_recorded_ref(self, current: HostedRepository, move: RefUpdate) -> RefUpdate:
        """Return the update to record. Raises Conflict if the ref has moved since the client read
        it. If git cannot store the recorded ref, the client has read a substitute for it.
        """
        recorded = current.resolve_ref(move.ref)
        if recorded == move.old or (
            recorded
            and await self.repositories.store.find_unstorable_refs(current, {move.ref: recorded})
        ):
            return RefUpdate(move.ref, recorded, move.new)
        if await self.repositories.repair(current):  # git hides a ref that it cannot read
            raise Unavailable(COPY_REPLACED_REASON, hint="push again")
        raise Conflict(
            "fetch first: the branch was updated by another push",
            hint="run git pull, then push again",
        )

    def _sources_for_ref(self, state: State, ref: str) -> list[Source]:
        """Return the sources that deploy a ref. The temporary preview of `mill bisect` has the
        branch of its source, but stays at its commit."""
        return [
            source
            for source in sources_tracking_ref(state, self.repository, ref)
            if (preview := state.preview_sources.get(source.name)) is None
            or not is_commit_preview_ref(preview.ref)
        ] + self._sources_choosing_tag(state, ref)

    def _sources_choosing_tag(self, state: State, ref: str) -> list[Source]:
        """Return the sources for which `ref` is the highest matching tag after this push."""
        stored = state.repositories.get(self.repository.name, self.repository).refs
        return [
            source
            for source in self._sources_matching_tag(state, ref)
            if is_highest_matching_tag_ref(
                source, ref, [*self._pushed_refs, *(r.name for r in stored)]
            )
        ]

    def _sources_matching_tag(self, state: State, ref: str) -> list[Source]:
        return [
            source
            for _, source in sorted(state.sources.items())
            if source.url == HOSTED_URL_SCHEME + self.repository.name
            and is_matching_tag_ref(source, ref)
        ]

    async def _run_with_progress(self, activity: str, work: Coroutine[None, None, None]) -> None:
        """Await `work`, and print a progress message if it is slow."""
        task = asyncio.ensure_future(work)
        try:
            if not (await asyncio.wait({task}, timeout=PROGRESS_MESSAGE_DELAY_S))[0]:
                self.hook.send_message(f"  {activity}...")
            await task
        finally:
            task.cancel()

    def _check_ref_update(self, state: State, move: RefUpdate) -> None:
        kind, _, name = move.ref.removeprefix("refs/").partition("/")
        if kind not in ("heads", "tags"):
            raise Unprocessable(
                f"cannot push {sanitize_line(move.ref)}: only branches and tags are supported",
                hint="push again without that ref; instead of --mirror, use --all and then --tags",
            )
        validate_branch_name(name)
        sources = [
            source
            for source in sources_tracking_ref(state, self.repository, move.ref)
            if not is_preview(state, source.name)
        ]
        if sources and not move.new:
            raise Conflict(
                f"cannot delete this branch: source {sources[0].name} deploys from it",
                hint=f"remove the source first with: mill git remove {sources[0].name}",
            )

    async def _validate_commit(self, source: Source, move: RefUpdate) -> None:
        """Print the manifest errors and raise Unprocessable if the source would reject
        the commit.
        """
        live = find_live_commit(self.backend.ledger.state, source)
        result = await self.read_commit(
            parse_location(source.url),
            move.ref if source.tags else source.branch,
            source.path,
            move.new,
            rules=ReadRules(
                since=live if source.no_rewrites and not source.history_changed else "",
                linear=source.no_rewrites,
                signers=source.require_signed,
                variables=dict(source.variables),
            ),
        )
        match result:
            case CommitManifests():
                self._commits_by_ref[move.ref] = result.sha
            case BranchOrPathMissing(reason) if live and any(
                other.url == source.url and other.path != source.path
                for other in self.backend.ledger.state.sources.values()
            ):
                # Its last service may be moving to the other source; if not, nothing is removed.
                self.hook.send_message(f"  {source.name}: {sanitize_line(reason)}")
                return
            case BranchOrPathMissing(reason) | CommitRejected(reason):
                raise Unprocessable(reason)
            case RepositoryUnreachable(reason):
                raise Unavailable(reason, hint="push again in a moment")
            case _:
                raise AssertionError(
                    "internal error: reading a new commit reported an unchanged branch"
                )
        tag = GitTag(move.ref.removeprefix(TAG_REF_PREFIX), result.sha)
        if source.tags and describe_moved_tag(source, tag):
            raise Conflict(
                f"cannot move tag {tag.name}: source {source.name} has used it for another commit",
                hint="push a higher tag instead",
            )
        if not result.files:
            self.hook.send_message(
                f"  {source.name}: no .mill file found in {sanitize_line(source.path)}; create "
                "one with: mill new"
            )
            return
        validation = await self.repositories.rpc_client.validate_commit_manifests(
            source.name, result.files
        )
        if validation.mistake:
            self.hook.send_message(*validation.told.splitlines())
            raise Unprocessable(validation.mistake)

    # -- after the branch has moved ----------------------------------------------------------------

    async def _follow_ref(self, move: RefUpdate, index: int) -> str:
        """Print the deploy progress of an updated branch. Return why it was not deployed, or ""."""
        if not move.new:
            return ""
        state = self.backend.ledger.state
        sources = self._sources_for_ref(state, move.ref)
        if not sources and move.ref.startswith(BRANCH_REF_PREFIX):
            self.hook.send_message(f"  {await self._describe_untracked_branch(state, move)}")
        elif not sources and self._sources_matching_tag(state, move.ref):
            name = move.ref.removeprefix(TAG_REF_PREFIX)
            self.hook.send_message(f"  {name} is not deployed: it is not the highest tag")
        for source in sources:
            reason = await self._wait_for_outcome(source.name, move, index)
            if reason:
                advice = (
                    "the tag was stored, so push a fix with a higher tag"
                    if source.tags
                    else "the branch was updated, so push a fix"
                )
                state = self.backend.ledger.state
                current = state.sources.get(source.name, source)
                if current.hold is not None:
                    advice = (
                        f"the push was stored; to deploy it, run: mill git resume {source.name}"
                    )
                return self._make_status(
                    advise_release(state, current, reason), advise_release(state, current, advice)
                )
        return ""

    async def _read_commit_time_ms(self, commit: str, now_ms: int) -> int:
        """Return a pushed commit's timestamp. As in a poll, a commit without one counts as new."""
        git_dir = self.repositories.store.git_dir(self.repository)
        async with spawn_git(git_dir, "log", "-1", "--format=%ct", commit, "--") as process:
            seconds = b"".join([chunk async for chunk in _iter_stdout(process)]).strip()
        return int(seconds) * 1000 if seconds.isdigit() else now_ms

    async def _describe_untracked_branch(self, state: State, move: RefUpdate) -> str:
        """Describe what happens to a pushed branch that no source tracks."""
        repo_sources = [
            source
            for source in state.sources.values()
            if source.url == HOSTED_URL_SCHEME + self.repository.name
            and not is_preview(state, source.name)
        ]
        reasons = []
        now_ms = self.backend.clock.wall_ms()
        for source in repo_sources:
            previews = state.previews.get(source.name)
            if previews is not None and filter_preview_refs(source, previews, {move.ref: move.new}):
                committed_ms = await self._read_commit_time_ms(move.new, now_ms)
                tip = RefWithHeadCommit(move.ref, move.new, committed_ms)
                if not (reason := explain_missing_preview(state, source, tip, now_ms)):
                    return (
                        "a preview will be deployed; check it with: mill git previews "
                        f"{source.name}"
                    )
                reasons.append(reason)
        if reasons:
            return f"no preview starts: {sanitize_line(reasons[0])}"
        branches = sorted({describe_followed_refs(source) for source in repo_sources})
        return (
            (f"nothing is deployed: the cluster deploys only from {', '.join(branches)}")
            if branches
            else "nothing is deployed: no source uses this repository"
        )

    async def _wait_for_outcome(self, name: str, move: RefUpdate, index: int) -> str:
        """Wait until the commit is deployed or fails. Return the failure reason, or "" if it was
        deployed or superseded.
        """
        ledger = self.backend.ledger
        reported = {""}

        def report_wait(reason: str) -> None:
            if reason not in reported:
                reported.add(reason)
                self.hook.send_message(f"  {name} is waiting: {sanitize_line(reason)}")

        commit = self._commits_by_ref.get(move.ref, move.new)
        loop = asyncio.get_running_loop()
        deadline = loop.time() + COMMIT_PROGRESS_TIMEOUT_S
        while True:
            state = ledger.state
            source = state.sources.get(name)
            deploy = _newest_deploy(state, name, commit, index)
            if source is None:
                return ""
            if deploy is not None and deploy.id not in reported:
                reported.add(deploy.id)
                await self._print_deploy(deploy.id)
                continue
            if deploy is not None and deploy.outcome == "deployed":
                return ""
            if source.is_suspended:
                self.hook.send_message(
                    f"  {name} is suspended: nothing is deployed until mill git resume {name}"
                )
                return ""
            if reason := describe_wait_of_pushed_commit(source, commit):
                reason = advise_release_after_push(state, source, reason)
                self.hook.send_message(f"  {name} is gated: {sanitize_line(reason)}")
                return ""
            if source.head == commit:
                if source.status == "held" and source.hold is not None:
                    reason = describe_hold_with_advice(state, source)
                    self.hook.send_message(f"  {name} is {sanitize_line(reason)}")
                    # It may be a revert, which ends the hold once it has passed the gates.
                    if verdict := find_gate_verdict_of_waiting_commit(source):
                        gates = sanitize_line(describe_closed_gates(verdict))
                        self.hook.send_message(f"  {name} is gated: {gates}")
                    return "" if verdict else f"{name} is held after a {source.hold.cause}"
                if source.status in ("failing", "held"):
                    return _describe_refusal(state, source)
                if source.status == "synced":
                    self.hook.send_message(
                        f"  {name}: {sanitize_line(source.reason) or 'no changes'}"
                    )
                    return ""
            elif (
                state.repositories.get(self.repository.name, self.repository).resolve_ref(move.ref)
                != move.new
            ) or (source.tags and source not in self._sources_choosing_tag(state, move.ref)):
                self.hook.send_message("  superseded by a newer push")
                return ""
            if ahead := next((d for d in state.running_deploys() if d.origin.source == name), None):
                # A source reads no commit while it deploys, so its status cannot name this wait.
                reason = f"deploy {ahead.id} is ahead of this push"
                report_wait(describe_wait(state, ahead.id, reason))
                await ledger.wait_for_change(state)
                deadline = loop.time() + COMMIT_PROGRESS_TIMEOUT_S
                continue
            is_blocked = source.status == "unreachable" or (
                source.status == "waiting" and source.head == commit
            )
            if is_blocked:
                report_wait(source.reason)
            if is_blocked and is_waiting_for_watch(source):
                return ""
            if is_blocked and not state.active_deploy:
                deadline = min(deadline, loop.time() + BLOCKED_COMMIT_TIMEOUT_S)
            else:  # being processed, or queued behind a deploy
                deadline = loop.time() + COMMIT_PROGRESS_TIMEOUT_S
            try:
                async with asyncio.timeout_at(deadline):
                    await ledger.wait_for_change(state)
            except TimeoutError:
                return (
                    f"the deploy is waiting and will be retried: {source.reason or source.status}"
                )

    async def _print_deploy(self, deploy_id: str) -> None:
        """Print a deploy's progress until it ends, in the format of `mill deploy`."""
        transcript = DeployProgressFormatter()
        ledger = self.backend.ledger
        deploy = ledger.state.deploys[deploy_id]
        transcript.actions = {
            **{change.service: change.action for change in deploy.changes},
            **{change.task: change.action for change in deploy.tasks},
        }
        async for event in follow_deploy_with_progress(self.backend, deploy_id, -1):
            if not isinstance(event, Event):
                step = msgspec.convert(msgspec.to_builtins(event), ProgressEventData)
                self.hook.send_message(
                    *transcript.format_event(DeployEvent(None, "progress", step, ""))
                )
                continue
            step = msgspec.convert(event.to_wire_format(), ProgressEventData)
            self.hook.send_message(
                *transcript.format_event(DeployEvent(event.index, event.kind, step, ""))
            )
        if ledger.state.deploys[deploy_id].outcome == "deployed":
            self.hook.send_message(
                *transcript.format_changed_service_addresses(
                    live_route_rows(ledger.state, self.backend),
                    build_listen_port_rows(ledger.state, self.backend.ports),
                )
            )


def _describe_refusal(state: State, source: Source) -> str:
    """Return why a source's head is not deployed, with each choice on a line of its own."""
    for obstacle in build_obstacle_rows(list_source_obstacles(state, source)):
        choices = obstacle.describe_choices()
        if obstacle.fix and source.reason.endswith(f"; {choices}"):
            reason = source.reason.removesuffix(f"; {choices}")
            return f"{reason}\n- {obstacle.fix}\n- or, {obstacle.effect}: {obstacle.command}"
    return source.reason


def _newest_deploy(state: State, source: str, commit: str, index: int) -> Deploy | None:
    """Return the newest deploy of this commit that started after log index `index`."""
    deploy = find_last_git_deploy(state, source, commit)
    return deploy if deploy and deploy_order(deploy) > index else None
