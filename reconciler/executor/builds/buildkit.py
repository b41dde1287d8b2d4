"""Run one BuildKit build, which turns a build context into an image in this node's containerd.

Through a session, buildkitd reads the context, secrets, an SSH agent and the base images that it
needs, and writes the new layers and config.

A session reverses the roles: mill opens a stream in which buildkitd is the client and mill the
server. grpcio cannot serve a stream, so it serves a socket, and `_relay_session` copies bytes
between the two. mill does not parse the Dockerfile: buildkitd may not fetch images itself, and its
errors name each one that it needs.
"""

from __future__ import annotations

import asyncio
import contextlib
import os
import re
import secrets
import tempfile
from collections import defaultdict, deque
from collections.abc import (
    AsyncGenerator,
    AsyncIterator,
    Awaitable,
    Callable,
    Collection,
    Iterable,
    Mapping,
)
from pathlib import Path
from typing import Any
from urllib.parse import unquote_to_bytes

import grpc
import msgspec

from reconciler.errors import MillError
from reconciler.executor.builds.file_transfer import send_context, send_dockerfile
from reconciler.executor.builds.generated import control_pb2 as pb
from reconciler.executor.builds.message_batches import BatchUnwrapper, pack_batch
from reconciler.executor.builds.network_error_hints import (
    SERVICE_HINT,
    find_internal_service_hostname,
    has_network_error,
)
from reconciler.executor.builds.received_context import FileNotKeptError, ReceivedContext
from reconciler.executor.builds.sandbox import (
    BuildDiskFullError,
    BuildEnvironmentError,
    BuildError,
    BuildNetworkError,
)
from reconciler.executor.containerd.client import ContainerdClient, RuntimeNotFoundError
from reconciler.executor.containerd.content_store import read_blob
from reconciler.executor.containerd.generated import content_pb2
from reconciler.executor.containerd.pull import fetch_image_blobs, write_manifest
from reconciler.executor.storage.disk_space_guard import PushRejectedError
from reconciler.executor.storage.image_manifests import list_manifest_parts
from reconciler.executor.storage.image_push import ImageCatalog
from reconciler.fsm.images import (
    BaseImage,
    BuildInputs,
    BuildReads,
    is_cluster_image_allowed,
    strip_cluster_registry_prefix,
)
from reconciler.language.spec import ImageBuildSpec
from reconciler.oci.image import (
    INDEX_MEDIA_TYPES,
    MANIFEST_MEDIA_TYPES,
    ImageRef,
    OciDescriptor,
    ParsedImageManifest,
    UnusableImageError,
    detect_host_platform,
    parse_image_index,
    parse_image_or_artifact_manifest,
)
from reconciler.oci.mirrors import ImageMirrors
from reconciler.oci.registry import (
    ImageSource,
    PlatformManifestSelector,
    RawManifest,
    RegistryClient,
)
from reconciler.oci.registry_session import ImagePullError
from reconciler.util.disposable_processes import start_disposable_process
from reconciler.util.secret_masking import SecretMask, build_mask
from reconciler.util.sizes import format_approximate_size

CHUNK_BYTES = 1 << 20
LAYER_COMPRESSION_LEVEL = "1"
"""The fastest level of gzip. Uncompressed layers take longer to store."""
MAX_LINE_CHARS = 1_000
_VARIABLE_IN_RUNC_ERROR_RE = re.compile(r'(runc run failed: .*?"[^"=]*=).*')
"""runc quotes a variable that it refuses, and the value may be a build secret."""
COMMIT_ARG = "SOURCE_COMMIT"
"""The ARG that passes the commit of a source to its Dockerfile."""
_CONTROL_SERVICE = "/moby.buildkit.v1.Control"
_CONTENT_SERVICE = "/containerd.services.content.v1.Content"
_FILES_SERVICE = "/moby.filesync.v1.FileSync"
_HEALTH_SERVICE = "/grpc.health.v1.Health"
_SECRETS_SERVICE = "/moby.buildkit.secrets.v1.Secrets"
_SSH_SERVICE = "/moby.sshforward.v1.SSH"
_SESSION_METHODS = (
    f"{_FILES_SERVICE}/DiffCopy",
    f"{_HEALTH_SERVICE}/Check",
    f"{_SECRETS_SERVICE}/GetSecret",
    f"{_SSH_SERVICE}/CheckAgent",
    f"{_SSH_SERVICE}/ForwardAgent",
    *(f"{_CONTENT_SERVICE}/{name}" for name in ("Info", "Read", "Status", "Write", "Abort")),
)
_GRPC_OPTIONS = [
    ("grpc.max_receive_message_length", 32 << 20),
    ("grpc.max_send_message_length", 32 << 20),
    # The details of an error include the whole Dockerfile.
    ("grpc.max_metadata_size", 4 << 20),
    ("grpc.absolute_max_metadata_size", 4 << 20),
    ("grpc.use_local_subchannel_pool", 1),
]
_SSH_AGENT_TIMEOUT_S = 10.0
_HEALTH_SERVING_RESPONSE = b"\x08\x01"
_POLICY_DENY = 1
_POLICY_CONVERT = 2
_MATCH_EXACT = 1
_DENIED_IMAGE_RE = re.compile(r'source "docker-image://(\S+)" (?:is )?denied by policy')
_DOCKER_HUB_RE = re.compile(r"^docker\.io/(?:library/(?=[^/]+$)|(?=[^./]+/))")
_IGNORED_WARNING = "JSONArgsRecommended"
"""This warning is wrong for `CMD exec …`, which `mill new` writes: it gets signals and variables.
"""
_UNNAMED_STAGE_RE = re.compile(r"^\[stage-\d+ ")
_UNPINNED_DOWNLOAD_RE = re.compile(
    r"\[[^\]]*\] ADD\b(?!.*--checksum=).*[\s\"](?:\w+://|git@)", re.IGNORECASE
)
_STAGE_PREFIX_RE = re.compile(r"^\[[^\]]*\] ")
_ERROR_PREFIX_RE = re.compile(r"^(?:failed to (?:solve|load LLB|compute cache key): )+")
_EXIT_CODE_RE = re.compile(r"did not complete successfully: exit code: (\d+)")
_MISSING_FILE_RE = re.compile(r'"(/[^"]*)": not found')
_DISK_FULL_MESSAGE = "no space left on device"
_UNAVAILABLE_CODES = {grpc.StatusCode.UNAVAILABLE, grpc.StatusCode.CANCELLED}
_ERROR_CONTEXT_LINES = 50
_PRIVATE_KEY_RE = re.compile(r"-----BEGIN [A-Z ]*PRIVATE KEY-----")

OutputCallback = Callable[[str], None]


class BuildJob(msgspec.Struct, frozen=True):
    """The inputs of one build.

    `secrets`: the values that the build names. The results are written to the content store of
    `client`, under `lease`.
    """

    context: ReceivedContext
    build: ImageBuildSpec
    args: Mapping[str, str]
    secrets: Mapping[str, str]
    bases: BaseImageResolver
    client: ContainerdClient
    lease: str
    no_cache: bool = False
    file_salt: bytes = b""
    step_salt: str = ""


async def build_image(
    address: str, job: BuildJob, on_output: OutputCallback
) -> tuple[str, BuildInputs]:
    """Build an image, and return its manifest digest and the inputs seen during the build.

    `on_output` receives every line of output. Raises BuildError or FileNotKeptError.
    """
    async with contextlib.AsyncExitStack() as stack:
        control = await stack.enter_async_context(
            grpc.aio.insecure_channel(address, options=_GRPC_OPTIONS)
        )
        session = await stack.enter_async_context(_open_session(control, job, stack))
        mask = build_mask(job.secrets.values())
        while True:
            watcher = _StatusWatcher(on_output, mask)
            try:
                digest = await _solve(control, session, job, watcher)
                return digest, BuildInputs(
                    bases=tuple(BaseImage(*base) for base in sorted(job.bases.resolved.items())),
                    commit=_used_commit(job),
                    downloads=watcher.has_downloads,
                )
            except grpc.aio.AioRpcError as error:
                if job.context.is_file_missing:
                    raise FileNotKeptError from error
                if job.bases.failure is not None:
                    raise job.bases.failure from error
                denied = _DENIED_IMAGE_RE.search(error.details() or "")
                if denied is None or denied[1] in job.bases.digests_by_reference:
                    if error.code() in _UNAVAILABLE_CODES:
                        raise BuildEnvironmentError(
                            f"cannot build the image: the builder failed: {error.details()}",
                            is_external=True,
                        ) from error
                    raise explain_build_error(
                        mask(error.details() or ""),
                        watcher.failed_step,
                        watcher.last_lines,
                        [arg.value for arg in job.build.args],
                    ) from error
                await job.bases.resolve(denied[1])


async def describe_reads(job: BuildJob, inputs: BuildInputs) -> BuildReads | None:
    """Return what a finished build has read, or None if it may depend on a URL or the commit."""
    if inputs.downloads:
        return None
    if all(arg.name != COMMIT_ARG for arg in job.build.args) and (
        COMMIT_ARG.encode() in (job.context.dockerfile or b"") or await job.bases.may_use_commit()
    ):
        return None
    return await asyncio.to_thread(job.context.describe_reads)


def _used_commit(job: BuildJob) -> str:
    """Return the source's commit if the Dockerfile may depend on it; otherwise ""."""
    is_mentioned = COMMIT_ARG.encode() in (job.context.dockerfile or b"")
    if not is_mentioned or any(arg.name == COMMIT_ARG for arg in job.build.args):
        return ""
    return job.args.get(COMMIT_ARG, "")


async def _solve(
    control: grpc.aio.Channel, session: str, job: BuildJob, watcher: _StatusWatcher
) -> str:
    ref = secrets.token_hex(12)
    spec = job.build
    request = pb.SolveRequest(
        Ref=ref,
        Session=session,
        Frontend="dockerfile.v0",
        Internal=True,
        FrontendAttrs={
            # This disables `# syntax=`, so the built-in frontend always reads the file.
            "cmdline": "built in",
            **({"no-cache": ""} if job.no_cache else {}),  # "" stands for all stages
            # An extra host's name is in the cache key of every `RUN` step, but not in the image.
            # An argument would count only in the stages that declare it.
            **({"add-hosts": f"cache-{job.step_salt}.invalid=127.0.0.1"} if job.step_salt else {}),
            **({"target": spec.target} if spec.target else {}),
            **{f"build-arg:{name}": value for name, value in job.args.items()},
        },
        SourcePolicy=_source_policy(job.bases.digests_by_reference, session),
        Exporters=[
            pb.Exporter(
                Type="oci", Attrs={"tar": "false", "compression-level": LAYER_COMPRESSION_LEVEL}
            )
        ],
    )
    watch_task = asyncio.create_task(watcher.follow(control, ref))
    try:
        solve: grpc.aio.UnaryUnaryMultiCallable[bytes, bytes] = control.unary_unary(
            f"{_CONTROL_SERVICE}/Solve"
        )
        response = await solve(request.SerializeToString())
        return str(pb.SolveResponse.FromString(response).ExporterResponse["containerimage.digest"])
    finally:
        await asyncio.wait({watch_task}, timeout=1.0)
        watch_task.cancel()
        await asyncio.wait({watch_task})


def _source_policy(bases: Mapping[str, str], session: str) -> pb.Policy:
    """Redirect the resolved base images to this session's content store, and deny all others.

    Named contexts are not used for this, because they also replace a stage of the same name:
    `FROM nginx AS nginx` would yield the bare base image.
    """
    rules = []
    for reference, digest in bases.items():
        pinned = f"{reference.partition('@')[0]}@{digest}"
        update = pb.Update(
            identifier=f"oci-layout://{pinned}", attrs={"oci.session": session, "oci.store": "base"}
        )
        # BuildKit requests the config by the written name, and the layers by the pinned name.
        rules += [
            pb.Rule(
                action=_POLICY_CONVERT,
                updates=update,
                selector=pb.Selector(identifier=f"docker-image://{name}", match_type=_MATCH_EXACT),
            )
            for name in dict.fromkeys((reference, pinned))
        ]
    rules.append(pb.Rule(action=_POLICY_DENY, selector=pb.Selector(identifier="docker-image://*")))
    return pb.Policy(version=1, rules=rules)


def shorten_image_reference(reference: str) -> str:
    """Return a normalized image reference as users write it, without Docker Hub and `:latest`."""
    return _DOCKER_HUB_RE.sub("", reference).removesuffix(":latest")


class _StatusWatcher:
    """Turns BuildKit's status stream into output lines: each step's name once, then its output."""

    def __init__(self, on_output: OutputCallback, mask: SecretMask) -> None:
        self._mask = mask
        self.failed_step = ""
        """The name of the step that failed."""
        self.last_lines: deque[str] = deque(maxlen=_ERROR_CONTEXT_LINES)
        """The most recent output lines."""
        self.has_downloads = False
        """Whether a step adds a URL without a checksum."""
        self._on_output = on_output
        self._started_steps: set[str] = set()
        self._partial_lines: defaultdict[str, bytes] = defaultdict(bytes)

    async def follow(self, control: grpc.aio.Channel, ref: str) -> None:
        """Process status messages until the build ends."""
        request = pb.StatusRequest(Ref=ref).SerializeToString()
        stream_status: grpc.aio.UnaryStreamMultiCallable[bytes, bytes] = control.unary_stream(
            f"{_CONTROL_SERVICE}/Status"
        )
        with contextlib.suppress(grpc.aio.AioRpcError):
            async for message in stream_status(request):
                status = pb.StatusResponse.FromString(message)
                for step in status.vertexes:
                    self._handle_step(step)
                for log in status.logs:
                    self._handle_output(log.vertex, log.msg)
                for warning in status.warnings:
                    text = warning.short.decode(errors="replace")
                    if not text.startswith(_IGNORED_WARNING):
                        self._on_output(f"warning: {text}"[:MAX_LINE_CHARS])
        for vertex in list(self._partial_lines):
            self._handle_output(vertex, b"\n")

    def _handle_step(self, step: pb.Vertex) -> None:
        if step.HasField("completed") and step.digest in self._partial_lines:
            self._handle_output(step.digest, b"\n")
        self.has_downloads |= _UNPINNED_DOWNLOAD_RE.match(step.name) is not None
        if step.error and not step.error.endswith("context canceled"):
            self.failed_step = step.name
        if step.digest in self._started_steps or not (step.cached or step.HasField("started")):
            return
        self._started_steps.add(step.digest)
        if not step.name.startswith(("[internal]", "[context ", "exporting ", "http")):
            name = _UNNAMED_STAGE_RE.sub("[", step.name)[:MAX_LINE_CHARS]
            self._on_output(f"{name} (cached)" if step.cached else name)

    def _handle_output(self, vertex: str, data: bytes) -> None:
        *lines, rest = (self._partial_lines.pop(vertex, b"") + data).split(b"\n")
        for line in lines:
            self.last_lines.append(rendered := _render_line(line, self._mask))
            self._on_output(rendered)
        if rest:
            self._partial_lines[vertex] = rest


def _render_line(line: bytes, mask: SecretMask) -> str:
    """Decode a line, keeping only the last update of a progress bar that redraws it."""
    text = mask(line.decode(errors="replace")).rstrip("\r")
    return _VARIABLE_IN_RUNC_ERROR_RE.sub(r'\1***"', text.rpartition("\r")[2][:MAX_LINE_CHARS])


def explain_build_error(
    error: str, step: str, output: Collection[str] = (), args: Iterable[str] = ()
) -> BuildError:
    """Explain BuildKit's error, given the failed `step`, its last `output` lines, and the values of
    the build arguments.
    """
    if any(_DISK_FULL_MESSAGE in text.lower() for text in (error, *output)):
        return BuildDiskFullError("the build ran out of disk space", is_over_limit=True)
    step_name = _STAGE_PREFIX_RE.sub("", step)
    error = _ERROR_PREFIX_RE.sub("", error)
    if exit_match := _EXIT_CODE_RE.search(error):
        message = f"{step_name}: exit status {exit_match[1]}"
        if exit_match[1] == "137":
            message += ", which usually means the step ran out of memory"
            return BuildError(message, is_out_of_memory=True)
        return _step_error(message, output, args)
    if missing := _MISSING_FILE_RE.search(error):
        return BuildError(
            f"{step_name or 'the Dockerfile'}: {missing[1]} not found in the build context",
            hint="check .gitignore and .dockerignore, and for a git source that the file is "
            "committed; to upload an ignored file from your computer, add the line "
            f"!{missing[1].strip('/')} to .dockerignore",
        )
    message = f"{step_name}: {error}" if step_name and step_name not in error else error
    if has_network_error([error]):
        return _step_error(message, (), ())
    # BuildKit reports ENOMEM instead of an exit code if it has seen the OOM kill.
    return BuildError(message, is_out_of_memory=error.endswith("cannot allocate memory"))


def _step_error(message: str, output: Collection[str], args: Iterable[str]) -> BuildError:
    """Return the error of a failed step, with a hint if the build's isolation may be the cause."""
    is_network_error = has_network_error([message, *output])
    in_arguments = find_internal_service_hostname(args)
    if host := find_internal_service_hostname([message, *output]) or (
        in_arguments if is_network_error else ""
    ):
        return BuildError(
            f"builds cannot reach services such as {host}: {message}", hint=SERVICE_HINT
        )
    if in_arguments:  # it may only be written into the image, so this is not stated as the cause
        return BuildError(
            message, hint=f"builds cannot reach services such as {in_arguments}: {SERVICE_HINT}"
        )
    return (BuildNetworkError if is_network_error else BuildError)(message)


# -- the session server that buildkitd calls -------------------------------------------------------


@contextlib.asynccontextmanager
async def _open_session(
    control: grpc.aio.Channel, job: BuildJob, stack: contextlib.AsyncExitStack
) -> AsyncGenerator[str]:
    """Serve a BuildKit session for the duration of the block, and yield its ID."""
    name = secrets.token_hex(12)
    server = grpc.aio.server(options=_GRPC_OPTIONS)
    with tempfile.TemporaryDirectory(prefix="mill-build-", dir="/run") as directory:
        path = Path(directory) / "session"
        server.add_generic_rpc_handlers([_SessionHandler(job, stack, Path(directory))])
        server.add_insecure_port(f"unix:{path}")
        await server.start()
        reader, writer = await asyncio.open_unix_connection(path)
        relay_task = asyncio.create_task(
            _relay_session(control, name, job.context.copy.name, reader, writer)
        )
        try:
            yield name
        finally:
            relay_task.cancel()
            await asyncio.wait({relay_task})
            writer.close()
            await server.stop(0)


async def _relay_session(
    control: grpc.aio.Channel,
    name: str,
    copy_name: str,
    reader: asyncio.StreamReader,
    writer: asyncio.StreamWriter,
) -> None:
    async def outgoing() -> AsyncIterator[bytes]:
        unwrapper = BatchUnwrapper()
        while data := await reader.read(CHUNK_BYTES):
            if frames := unwrapper.feed(data):
                yield pb.BytesMessage(data=frames).SerializeToString()

    start_session: grpc.aio.StreamStreamMultiCallable[bytes, bytes] = control.stream_stream(
        f"{_CONTROL_SERVICE}/Session"
    )
    stream = start_session(
        outgoing(),
        wait_for_ready=True,
        metadata=[
            ("x-docker-expose-session-uuid", name),
            ("x-docker-expose-session-sharedkey", copy_name),
            *(("x-docker-expose-session-grpc-method", method) for method in _SESSION_METHODS),
        ],
    )
    with contextlib.suppress(grpc.aio.AioRpcError):
        async for message in stream:
            writer.write(pb.BytesMessage.FromString(message).data)
            await writer.drain()


MessageStream = AsyncIterator[bytes]
SessionContext = Any  # a grpc.aio.ServicerContext for any message types


class _SessionHandler(grpc.GenericRpcHandler):
    """Serves buildkitd's session calls, all as byte streams: unary calls look the same on
    the wire.
    """

    def __init__(self, job: BuildJob, stack: contextlib.AsyncExitStack, directory: Path) -> None:
        self._job = job
        self._stack = stack
        self._directory = directory
        self._ssh_agent_task: asyncio.Task[None] | None = None

    def service(self, handler_call_details: Any) -> Any:
        """Return the gRPC handler for a call, or None if its method is not served."""
        method = handler_call_details.method
        if method not in _SESSION_METHODS:
            return None
        if method.startswith(_FILES_SERVICE):
            return grpc.stream_stream_rpc_method_handler(
                self._serve_files, response_serializer=pack_batch
            )
        handler = {
            _HEALTH_SERVICE: self._serve_health,
            _SECRETS_SERVICE: self._serve_secret,
            _SSH_SERVICE: self._serve_ssh,
            _CONTENT_SERVICE: self._serve_content,
        }[method.rpartition("/")[0]]

        async def handle(request: MessageStream, context: SessionContext) -> AsyncIterator[bytes]:
            async for message in handler(method.rpartition("/")[2], request, context):
                yield pack_batch([message])

        return grpc.stream_stream_rpc_method_handler(handle)

    async def _serve_health(
        self, _method: str, _request: MessageStream, _context: SessionContext
    ) -> MessageStream:
        yield _HEALTH_SERVING_RESPONSE  # checked every 5 s; two failures end the build

    async def _serve_files(
        self, request: MessageStream, context: SessionContext
    ) -> AsyncIterator[list[bytes]]:
        metadata = list(context.invocation_metadata())
        if ("dir-name", "dockerfile") in metadata:
            batches = send_dockerfile(self._job.context, request)
        else:
            sources = [value for key, value in metadata if key == "followpaths"]
            if ("followpaths-encoded", "1") in metadata:
                sources = [
                    os.fsdecode(unquote_to_bytes(path.replace("+", " "))) for path in sources
                ]
            batches = send_context(self._job.context, sources, self._job.file_salt, request)
        try:
            async for batch in batches:
                yield batch
        except FileNotKeptError as error:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, error.what)

    async def _serve_secret(
        self, _method: str, request: MessageStream, context: SessionContext
    ) -> MessageStream:
        name = pb.GetSecretRequest.FromString(await anext(request)).ID
        if name not in self._job.secrets:
            await context.abort(grpc.StatusCode.NOT_FOUND, f"build secret {name} not found")
        yield pb.BytesMessage(data=self._job.secrets[name].encode()).SerializeToString()

    async def _serve_content(
        self, method: str, request: MessageStream, context: SessionContext
    ) -> MessageStream:
        """Proxy containerd's content store, so that existing blobs are not written again.

        Only base images can be read, and their blobs are pulled on the first read.
        """
        bases = self._job.bases
        client = self._job.client
        try:
            if method == "Info":
                digest = content_pb2.InfoRequest.FromString(await anext(request)).digest
                info = content_pb2.Info(digest=digest, size=bases.blob_size(digest))
                yield content_pb2.InfoResponse(info=info).SerializeToString()
                return
            if method == "Read":
                read = content_pb2.ReadContentRequest.FromString(await anext(request))
                read.digest = await bases.ensure_blob(read.digest)
                request = single_chunk_stream(read.SerializeToString())
            async with contextlib.aclosing(
                client.proxy_raw_grpc_call(
                    f"{_CONTENT_SERVICE}/{method}", request, lease=self._job.lease
                )
            ) as responses:
                async for message in responses:
                    yield message
        except MillError as error:
            code = (
                grpc.StatusCode.NOT_FOUND
                if isinstance(error, RuntimeNotFoundError)
                else grpc.StatusCode.FAILED_PRECONDITION
            )
            await context.abort(code, error.what)
        except grpc.aio.AioRpcError as error:
            await context.abort(error.code(), error.details())

    async def _serve_ssh(
        self, method: str, request: MessageStream, context: SessionContext
    ) -> MessageStream:
        """Serve one SSH agent with all private keys among the secrets, for any requested
        agent ID.
        """
        keys = [value for value in self._job.secrets.values() if _PRIVATE_KEY_RE.search(value)]
        if not keys:
            await context.abort(
                grpc.StatusCode.NOT_FOUND, "none of the build secrets is an SSH key"
            )
        if self._ssh_agent_task is None:
            self._ssh_agent_task = asyncio.create_task(
                _start_ssh_agent(self._directory / "agent", keys, self._stack)
            )
        try:
            await asyncio.shield(self._ssh_agent_task)
        except MillError as error:
            await context.abort(grpc.StatusCode.FAILED_PRECONDITION, error.what)
        if method == "CheckAgent":
            yield b""
            return
        reader, writer = await asyncio.open_unix_connection(self._directory / "agent")

        async def forward_requests() -> None:
            async for message in request:
                writer.write(pb.BytesMessage.FromString(message).data)
            writer.write_eof()

        forward_task = asyncio.create_task(forward_requests())
        try:
            while data := await reader.read(CHUNK_BYTES):
                yield pb.BytesMessage(data=data).SerializeToString()
        finally:
            forward_task.cancel()
            writer.close()


async def single_chunk_stream(message: bytes) -> MessageStream:
    yield message


async def _start_ssh_agent(path: Path, keys: list[str], stack: contextlib.AsyncExitStack) -> None:
    """Run ssh-agent with these keys at `path` until `stack` is closed."""
    process = await start_disposable_process(
        "setpriv",
        "--pdeathsig=KILL",
        "ssh-agent",
        "-D",
        "-a",
        str(path),
        stdin=asyncio.subprocess.DEVNULL,
        stdout=asyncio.subprocess.DEVNULL,
    )

    async def stop_agent() -> None:
        with contextlib.suppress(ProcessLookupError):
            process.kill()
        await process.wait()

    stack.push_async_callback(stop_agent)
    async with asyncio.timeout(_SSH_AGENT_TIMEOUT_S):
        while not os.path.exists(path):  # noqa: ASYNC110, ASYNC240  # no event signals this
            await asyncio.sleep(0.01)
    for key in keys:
        ssh_add = await start_disposable_process(
            "ssh-add",
            "-q",
            "-",
            stdin=asyncio.subprocess.PIPE,
            stderr=asyncio.subprocess.PIPE,
            env={"PATH": os.environ["PATH"], "SSH_AUTH_SOCK": str(path)},
            start_new_session=True,
        )
        _, stderr = await ssh_add.communicate(f"{key.strip()}\n".encode())
        if ssh_add.returncode:
            raise MillError(
                "cannot load an SSH key from the build secrets: "
                f"{stderr.decode(errors='replace').strip()}"
            )


# -- base images -----------------------------------------------------------------------------------

PULL_NOTICE_THRESHOLD_BYTES = 4 << 20
"""A larger image takes over a second to pull on many connections."""

MAX_ANONYMOUS_WAIT_S = 2.0
"""The longest wait for a rate limit to pass if a login is available."""

BaseImageOpener = Callable[[str, str], contextlib.AbstractAsyncContextManager[ImageSource]]
"""Opens an image that is stored in the cluster, at a digest."""


MAX_INSPECTED_BASES = 1_000
_uses_commit_by_base: dict[str, bool] = {}
"""By digest. BuildKit caches a base image's config, so reading it again would need the registry."""


class _BuildTriggers(msgspec.Struct, rename="pascal"):
    on_build: list[str] | None = None


class _BaseImageConfig(msgspec.Struct):
    config: _BuildTriggers | None = None


class BaseImageResolver:
    """Resolves a build's base images, and pulls their blobs only when BuildKit reads them.

    BuildKit does not request blobs that it has cached. `known_images` resolves the cluster's own
    tags. `auth` is for registries that require a login, limited to `registries` if that is set.
    If `allowed_services` is set, a cluster image must be named after one, or be in `own_digests`.
    Blobs are written to the content store of `client`, under `lease`.
    """

    def __init__(
        self,
        client: ContainerdClient,
        lease: str,
        known_images: ImageCatalog,
        open_cluster_image: BaseImageOpener,
        auth: str | None,
        on_output: OutputCallback,
        allowed_services: tuple[str, ...] = (),
        registries: tuple[str, ...] = (),
        own_digests: tuple[str, ...] = (),
    ) -> None:
        self.authenticated_registries: set[str] = set()
        """The registries that accepted the login."""
        self.digests_by_reference: dict[str, str] = {}
        """The digest that BuildKit receives for each image, by its normalized reference."""
        self.resolved: dict[str, str] = {}
        """The digest that each image's tag named, by the image's short name."""
        self.failure: BuildError | None = None
        """The error of a blob that BuildKit requested and that could not be pulled."""
        self._client = client
        self._lease = lease
        self._known_images = known_images
        self._open_cluster_image = open_cluster_image
        self._auth = auth
        self._on_output = on_output
        self._allowed_services = allowed_services
        self._registries = registries
        self._own_digests = own_digests
        self._stack = contextlib.AsyncExitStack()
        self._origins: dict[str, ImageSource] = {}
        self._mirrors: dict[str, ImageMirrors] = {}
        self._logged_in: dict[str, ImageSource] = {}
        self._parts: dict[str, tuple[str, OciDescriptor]] = {}
        self._local_digests: dict[str, str] = {}
        self._announced: set[str] = set()
        self._manifests: dict[str, list[RawManifest]] = defaultdict(list)

    async def __aenter__(self) -> BaseImageResolver:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._stack.aclose()

    async def resolve(self, reference: str) -> None:
        """Resolve a normalized image reference. Raises BuildError."""
        image = shorten_image_reference(reference)
        try:
            if strip_cluster_registry_prefix(image):
                stored = self._known_images.ledger.state.images
                if self._allowed_services and not is_cluster_image_allowed(
                    stored, image, self._allowed_services, self._own_digests
                ):
                    raise PushRejectedError(
                        "the token or source of this deploy has no access to the image",
                        hint="run `mill push IMAGE NAME/base:TAG` and use that name in FROM; NAME "
                        f"must be one of: {', '.join(self._allowed_services)}",
                    )
                digest = await self._known_images.resolve_tag_to_digest(image, None)
                origin = await self._stack.enter_async_context(
                    self._open_cluster_image(image, digest)
                )
                self._origins[image] = origin
                root = await origin.fetch_manifest(digest)
            else:
                self._origins[image] = await self._stack.enter_async_context(
                    RegistryClient(image, None, retry_budget_s=MAX_ANONYMOUS_WAIT_S)
                    if self._may_log_in(image)
                    else RegistryClient(image, None)
                )
                self._mirrors[image] = self._known_images.find_mirrors(image, self._on_output)
                ref = ImageRef.parse(image)
                digest = ref.digest or await self._mirrors[image].resolve_tag(
                    lambda: self._request_origin(
                        image, lambda origin: origin.resolve_digest(ref.tag)
                    )
                )
                root = await self._request(image, lambda origin: origin.fetch_manifest(str(digest)))
            self.resolved[image] = root.digest
            selected = (
                root
                if _is_selectable_by_buildkit(root)
                else await self._select_platform(image, root)
            )
            await self._register_manifest(image, selected)
            self.digests_by_reference[reference] = selected.digest
        except (MillError, UnusableImageError) as error:
            raise self._to_build_error(image, error) from error

    async def may_use_commit(self) -> bool:
        """Return False if no base image has an `ONBUILD` line that mentions the commit."""
        if len(_uses_commit_by_base) > MAX_INSPECTED_BASES:
            _uses_commit_by_base.clear()
        for image, digest in self.resolved.items():
            if digest not in _uses_commit_by_base:
                try:
                    _uses_commit_by_base[digest] = COMMIT_ARG in await self._read_triggers(image)
                except MillError, UnusableImageError, msgspec.DecodeError, UnicodeError:
                    return True
            if _uses_commit_by_base[digest]:
                return True
        return False

    async def _read_triggers(self, image: str) -> str:
        """Return the `ONBUILD` lines of a base image."""
        lines = []
        for body in await self._read_configs(image):
            config = msgspec.json.decode(body, type=_BaseImageConfig).config
            if config and config.on_build:
                lines += config.on_build
        return "\n".join(lines)

    async def _read_configs(self, image: str) -> list[bytes]:
        """Return the config of a base image, for each platform that the build has used."""
        manifests = self._manifests[image]
        if all(manifest.media_type in INDEX_MEDIA_TYPES for manifest in manifests):
            await self._register_manifest(image, await self._select_platform(image, manifests[0]))
        configs = []
        for manifest in (item for item in manifests if item.media_type not in INDEX_MEDIA_TYPES):
            digest = parse_image_or_artifact_manifest(manifest.body).config.digest
            configs.append(await read_blob(self._client, await self.ensure_blob(digest)))
        return configs

    async def _select_platform(self, image: str, index: RawManifest) -> RawManifest:
        platform = detect_host_platform()
        return await self._request(
            image, lambda origin: PlatformManifestSelector(origin, platform).select_manifest(index)
        )

    def blob_size(self, digest: str) -> int:
        """Return the size of a base image's blob. Raises `RuntimeNotFoundError` for any other
        digest.
        """
        return self._find_blob(digest)[1].size

    async def ensure_blob(self, digest: str) -> str:
        """Ensure that a blob is in containerd, and return its digest there.

        Raises `RuntimeNotFoundError` if it belongs to no base image, and BuildError if the pull
        fails.
        """
        image, part = self._find_blob(digest)
        if digest not in self._local_digests:
            try:
                if part.media_type in (*INDEX_MEDIA_TYPES, *MANIFEST_MEDIA_TYPES):
                    await self._register_manifest(
                        image,
                        await self._request(image, lambda origin: origin.fetch_manifest(digest)),
                    )
                else:
                    self._announce_pull(image)
                    body = await self._request(
                        image,
                        lambda origin: fetch_image_blobs(
                            self._client,
                            self._lease,
                            origin,
                            ParsedImageManifest(part, []),
                            lambda *_: None,
                        ),
                    )
                    self._local_digests[digest] = body.config.digest
            except (MillError, UnusableImageError) as error:
                self.failure = self._to_build_error(image, error)
                raise self.failure from error
        return self._local_digests[digest]

    def _announce_pull(self, image: str) -> None:
        """Print a notice about pulling an image, once and only if it is large."""
        size = sum(part.size for owner, part in self._parts.values() if owner == image)
        if image not in self._announced and size > PULL_NOTICE_THRESHOLD_BYTES:
            self._announced.add(image)
            self._on_output(f"pulling {image}, {format_approximate_size(size)}")

    async def _request[T](self, image: str, call: Callable[[ImageSource], Awaitable[T]]) -> T:
        """Run `call` against the image's mirrors, if it has any, and then against its origin."""
        mirrors = self._mirrors.get(image) or ImageMirrors(image, {})
        return await mirrors.call_with_fallback(call, lambda: self._request_origin(image, call))

    async def _request_origin[T](
        self, image: str, call: Callable[[ImageSource], Awaitable[T]]
    ) -> T:
        """Run `call` against the image's registry: anonymously, and with the login if that is
        denied or rate-limited. Most base images are public, so their registries get no login."""
        if image not in self._logged_in:
            try:
                return await call(self._origins[image])
            except ImagePullError as error:
                if (
                    self._auth is None
                    or strip_cluster_registry_prefix(image)
                    or not (error.final or error.rate_limited or error.wait_s)
                ):
                    raise
                if not self._may_log_in(image):
                    host = ImageRef.parse(image).registry
                    raise ImagePullError(
                        image,
                        f"{error.reason}, and the secret in registry_auth is not allowed "
                        f"for {host}",
                        final=error.final,
                        rate_limited=error.rate_limited,
                        hint=f"ask an admin to run: mill secret set NAME --registry {host}",
                    ) from error
            self._logged_in[image] = await self._stack.enter_async_context(
                RegistryClient(image, self._auth)
            )
        result = await call(self._logged_in[image])
        self.authenticated_registries.add(ImageRef.parse(image).registry)
        return result

    def _may_log_in(self, image: str) -> bool:
        return self._auth is not None and (
            not self._registries or ImageRef.parse(image).registry in self._registries
        )

    async def _register_manifest(self, image: str, manifest: RawManifest) -> None:
        """Store a manifest or index, and allow requests for the blobs that it references."""
        await write_manifest(self._client, self._lease, manifest, {})
        self._manifests[image].append(manifest)
        parts = list_manifest_parts(manifest)
        descriptor = OciDescriptor(manifest.digest, len(manifest.body), manifest.media_type)
        for part in (descriptor, *parts.manifests, *parts.blobs):
            self._parts.setdefault(part.digest, (image, part))
        self._local_digests[manifest.digest] = manifest.digest

    def _find_blob(self, digest: str) -> tuple[str, OciDescriptor]:
        if digest not in self._parts:
            raise RuntimeNotFoundError(
                f"cannot send an image layer to the build: blob {digest} "
                "does not belong to any base image"
            )
        return self._parts[digest]

    def _to_build_error(self, image: str, error: Exception) -> BuildError:
        if isinstance(error, ImagePullError):
            return BuildError(
                f"cannot pull the base image {image}: {error.reason}",
                is_external=not error.final,
                is_over_limit=error.rate_limited or bool(error.wait_s),
                hint=error.hint,
            )
        return BuildError(
            f"cannot pull the base image {image}: {error}",
            hint=error.hint if isinstance(error, MillError) else "",
        )


def _is_selectable_by_buildkit(root: RawManifest) -> bool:
    """Return True if BuildKit can select the platform itself, which needs a flat,
    annotated index.
    """
    return root.media_type not in INDEX_MEDIA_TYPES or all(
        manifest.media_type not in INDEX_MEDIA_TYPES
        and manifest.platform is not None
        and manifest.platform.architecture
        for manifest in parse_image_index(root.body)
    )
