"""A gRPC client for one containerd namespace: calls, deadlines, leases and error translation."""

from __future__ import annotations

import asyncio
import contextlib
import re
import secrets
import time
from collections.abc import AsyncGenerator, AsyncIterator, Awaitable, Callable, Coroutine, Iterable
from functools import cached_property
from pathlib import Path
from typing import Any, NoReturn
from weakref import WeakValueDictionary

import grpc
from google.protobuf.message import Message

from reconciler.errors import MillError
from reconciler.executor.containerd import grpc_methods
from reconciler.executor.containerd.daemon import InheritedProcessLimits, read_inherited_limits
from reconciler.executor.containerd.generated import leases_pb2, namespaces_pb2
from reconciler.executor.containerd.grpc_methods import ContainerdMethod
from reconciler.executor.containerd.rescue_record import Rescue
from reconciler.oci.image import ImageConfig

UNARY_TIMEOUT_S = 20.0
"""Without a timeout, a frozen daemon would hang a call forever. The slowest normal response
observed took under 3 s.
"""

SLOW_TIMEOUT_S = 120.0
"""For calls that start or remove processes and mounts, or unpack a layer, on a busy disk."""

LEASE_TTL_S = 3600
"""A lease left behind by a crash expires after this time. No pull or start takes longer."""

MAX_MESSAGE_BYTES = 16 << 20
"""Larger than containerd's largest response, the list of all containers with their specs."""

_CHANNEL_OPTIONS = [
    ("grpc.max_receive_message_length", MAX_MESSAGE_BYTES),
    ("grpc.max_send_message_length", MAX_MESSAGE_BYTES),
    ("grpc.default_authority", "localhost"),
    # gRPC's own backoff leaves a gap of 1 to 3 s after a restart of the daemon.
    ("grpc.initial_reconnect_backoff_ms", 50),
    ("grpc.min_reconnect_backoff_ms", 50),
    ("grpc.max_reconnect_backoff_ms", 500),
    # Use one connection per client: a shared one would outlive the client that closes first.
    ("grpc.use_local_subchannel_pool", 1),
]

Metadata = tuple[tuple[str, str], ...]


class ContainerRuntimeError(MillError):
    """The container runtime rejected or failed a call. The message is the runtime's own."""

    problem_type = "runtime-failed"
    status = 502


class RuntimeNotFoundError(ContainerRuntimeError):
    """The container, task, image, snapshot or blob does not exist."""

    problem_type = "absent"


class RuntimeAlreadyExistsError(ContainerRuntimeError):
    """The container, task, image, snapshot or blob already exists."""

    problem_type = "already-there"


class ShimDiedError(ContainerRuntimeError):
    """The container's shim died, and the container with it. The daemon has not noticed yet."""

    problem_type = "shim-gone"


class RuntimeUnavailableError(ContainerRuntimeError):
    """containerd is down or timed out.

    The call may or may not have taken effect, so check again.
    """

    problem_type = "silent"
    status = 503


class ContainerdClient:
    """A client for one namespace of the containerd daemon at `socket`.

    `runc_root` holds runc's state. Each daemon needs its own, because two daemons on a host would
    share the default. `orphaned_volumes_dir` receives the anonymous volumes of removed containers;
    None discards them. `rescues_dir` does the same for the other data that they wrote. Call `close`
    when done, or use `async with`.
    """

    snapshotter = "overlayfs"

    def __init__(
        self,
        socket: Path,
        namespace: str,
        *,
        runc_root: Path,
        orphaned_volumes_dir: Path | None = None,
        rescues_dir: Path | None = None,
    ) -> None:
        self.socket = socket
        self.namespace = namespace
        self.runc_root = runc_root
        self.orphaned_volumes_dir = orphaned_volumes_dir
        self.rescues_dir = rescues_dir
        self.limits_rescues = True
        self.on_volumes_orphaned: Callable[[], Awaitable[object]] | None = None
        self.on_files_rescued: Callable[[list[Rescue]], None] = lambda _rescues: None
        self._metadata: Metadata = (("containerd-namespace", namespace),)
        self._channel = grpc.aio.insecure_channel(f"unix:{socket}", options=_CHANNEL_OPTIONS)
        self._locks: WeakValueDictionary[str, asyncio.Lock] = WeakValueDictionary()
        self.shared_waits: dict[str, asyncio.Future[Any]] = {}
        """Pending Wait calls that several callers share, by container id."""
        self.on_image_removed: Callable[[str], None] = lambda _digest: None
        self.image_configs: dict[str, ImageConfig] = {}
        """The most recently read image configs, by the digest of their blob."""
        self._shielded_tasks: set[asyncio.Task[Any]] = set()

    async def __aenter__(self) -> ContainerdClient:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self.close()

    async def close(self) -> None:
        """Close the connection to containerd, after cancelling pending waits for container exits
        and letting uncancellable calls finish.
        """
        for task in self.shared_waits.values():
            task.cancel()
        if self._shielded_tasks:
            await asyncio.wait(self._shielded_tasks, timeout=SLOW_TIMEOUT_S)
        await self._channel.close()

    @cached_property
    def get_inherited_process_limits(self) -> InheritedProcessLimits:
        """Return the process resource limits that containers inherit from the containerd daemon.
        They are the same after a daemon restart.
        """
        return read_inherited_limits(self.socket)

    async def ensure_namespace(self) -> None:
        """Create the namespace if it does not exist."""
        namespace = namespaces_pb2.Namespace(name=self.namespace)
        request = namespaces_pb2.CreateNamespaceRequest(namespace=namespace)
        with contextlib.suppress(RuntimeAlreadyExistsError):
            await self.call(grpc_methods.NAMESPACE_CREATE, request)

    async def call[RequestT: Message, ResponseT: Message](
        self,
        method: ContainerdMethod[RequestT, ResponseT],
        request: RequestT,
        *,
        lease: str = "",
        timeout_s: float | None = UNARY_TIMEOUT_S,
    ) -> ResponseT:
        """Make a unary call and return its response. `timeout_s=None`, meant only for Wait,
        disables the timeout.

        If the daemon is down, wait for it until the timeout, because it is usually just restarting.
        """
        stub: grpc.aio.UnaryUnaryMultiCallable[RequestT, ResponseT] = self._channel.unary_unary(
            method.path,
            request_serializer=method.request_type.SerializeToString,
            response_deserializer=method.response_type.FromString,
        )
        try:
            return await stub(
                request, metadata=self._call_metadata(lease), timeout=timeout_s, wait_for_ready=True
            )
        except grpc.aio.AioRpcError as error:
            raise_runtime_error_from_grpc(error, method)

    async def call_ignoring_cancellation[RequestT: Message, ResponseT: Message](
        self, method: ContainerdMethod[RequestT, ResponseT], request: RequestT, *, lease: str = ""
    ) -> ResponseT:
        """Make a unary call that runs to completion even if the caller is cancelled.

        containerd loses track of a task whose Create or Delete call is interrupted: its shim and
        mount remain, unlisted, until the daemon happens to clean up.
        """
        return await self.await_ignoring_cancellation(
            self.call(method, request, lease=lease, timeout_s=SLOW_TIMEOUT_S)
        )

    async def await_ignoring_cancellation[T](self, coroutine: Coroutine[Any, Any, T]) -> T:
        """Await `coroutine`, which runs to completion even if the caller is cancelled."""
        task = asyncio.ensure_future(coroutine)
        self._shielded_tasks.add(task)
        task.add_done_callback(self._on_shielded_task_done)
        return await asyncio.shield(task)

    async def call_streaming[RequestT: Message, ResponseT: Message](
        self, method: ContainerdMethod[RequestT, ResponseT], request: RequestT
    ) -> AsyncGenerator[ResponseT]:
        """Make a server-streaming call, and yield each response until the daemon ends
        the stream.
        """
        stub: grpc.aio.UnaryStreamMultiCallable[RequestT, ResponseT] = self._channel.unary_stream(
            method.path,
            request_serializer=method.request_type.SerializeToString,
            response_deserializer=method.response_type.FromString,
        )
        call = stub(request, metadata=self._call_metadata(""), wait_for_ready=True)
        try:
            async for response in call:
                yield response
        except grpc.aio.AioRpcError as error:
            raise_runtime_error_from_grpc(error, method)
        finally:
            call.cancel()

    def open_duplex_stream[RequestT: Message, ResponseT: Message](
        self, method: ContainerdMethod[RequestT, ResponseT], *, lease: str = ""
    ) -> grpc.aio.StreamStreamCall[RequestT, ResponseT]:
        """Open a bidirectional stream. Requests that are already bytes are sent unchanged.

        The caller must cancel the stream, and translate its errors with
        `raise_runtime_error_from_grpc`.
        """
        stub: grpc.aio.StreamStreamMultiCallable[RequestT, ResponseT] = self._channel.stream_stream(
            method.path,
            request_serializer=_serialize_request,
            response_deserializer=method.response_type.FromString,
        )
        return stub(metadata=self._call_metadata(lease), wait_for_ready=True)

    async def proxy_raw_grpc_call(
        self, path: str, requests: AsyncIterator[bytes], *, lease: str
    ) -> AsyncGenerator[bytes]:
        """Forward another client's gRPC call as raw messages. gRPC errors are not translated."""
        stub: grpc.aio.StreamStreamMultiCallable[bytes, bytes] = self._channel.stream_stream(path)
        call = stub(requests, metadata=self._call_metadata(lease), wait_for_ready=True)
        try:
            async for message in call:
                yield message
        finally:
            call.cancel()

    def get_named_lock(self, name: str) -> asyncio.Lock:
        """Return the lock called `name`.

        Locks ensure one writer per blob and one pull per image.
        """
        return self._locks.setdefault(name, asyncio.Lock())

    @contextlib.asynccontextmanager
    async def hold_gc_lease(self, prefix: str) -> AsyncIterator[str]:
        """Create a lease and yield its id. Resources created under it are safe from garbage
        collection until the block exits.
        """
        expires = time.strftime("%Y-%m-%dT%H:%M:%SZ", time.gmtime(time.time() + LEASE_TTL_S))
        lease = f"{prefix}-{secrets.token_hex(6)}"
        labels = {"containerd.io/gc.expire": expires}
        await self.call(
            grpc_methods.LEASE_CREATE, leases_pb2.CreateRequest(id=lease, labels=labels)
        )
        try:
            yield lease
        finally:
            with contextlib.suppress(RuntimeNotFoundError):
                await self.call_ignoring_cancellation(
                    grpc_methods.LEASE_DELETE, leases_pb2.DeleteRequest(id=lease)
                )

    def _call_metadata(self, lease: str) -> Metadata:
        return (*self._metadata, ("containerd-lease", lease)) if lease else self._metadata

    def _on_shielded_task_done(self, task: asyncio.Task[Any]) -> None:
        self._shielded_tasks.discard(task)
        if not task.cancelled():
            task.exception()  # retrieve it, or asyncio logs it if the caller was cancelled


def _serialize_request(request: Message | bytes) -> bytes:
    return request if isinstance(request, bytes) else request.SerializeToString()


def raise_runtime_error_from_grpc[RequestT: Message, ResponseT: Message](
    error: grpc.aio.AioRpcError, method: ContainerdMethod[RequestT, ResponseT]
) -> NoReturn:
    """Raise the `ContainerRuntimeError` that corresponds to a gRPC error from containerd."""
    message = error.details() or error.code().name
    match error.code():
        case grpc.StatusCode.NOT_FOUND:
            raise RuntimeNotFoundError(message, at=method.path) from error
        case grpc.StatusCode.ALREADY_EXISTS:
            raise RuntimeAlreadyExistsError(message, at=method.path) from error
        case grpc.StatusCode.UNAVAILABLE | grpc.StatusCode.DEADLINE_EXCEEDED:
            hint = "check that containerd is running, and read its log"
            raise RuntimeUnavailableError(message, at=method.path, hint=hint) from error
        case _ if "ttrpc: closed" in message:
            raise ShimDiedError(message, at=method.path) from error
        case _:
            raise ContainerRuntimeError(message, at=method.path) from error


# -- translating runc's errors into the terms of the manifest --------------------------------------

_WRAPPER_PREFIX_RE = re.compile(
    r"^.*unable to start container process: |^error during container init: ", re.DOTALL
)
"""The prefixes that containerd, the shim and runc add in front of the actual reason."""

_MISSING_FILE_PREFIX = "the image has no file "
_ERROR_TRANSLATIONS = (
    (
        r'exec: "(\S+)": executable file not found in \$PATH',
        r"executable \1 not found in the "
        r"image",
    ),
    (r'exec: "(/[^"]*)": stat .*: no such file or directory', _MISSING_FILE_PREFIX + r"\1"),
    (
        r'exec: "([^"]+)": (?:permission denied|is a directory)',
        r"\1 is not executable: it is a directory, or lacks execute permission (chmod +x)",
    ),
    (
        r'chdir to cwd \("(.+)"\) .*: permission denied',
        r"the container's user has no permission to "
        r"enter `workdir` \1",
    ),
    (r"mkdir (\S+): not a directory", r"\1 is a file in the image, not a directory"),
    (
        r"container init was OOM-killed.*",
        "its `memory` limit is too low for the container to start",
    ),
    (r".*no space left on device.*", "the machine's disk is full"),
)
_UNSPLIT_COMMAND_RE = re.compile(r'exec: "(\S+ [^"]*)": (?:executable file not found|stat )')


def translate_runc_error(message: str) -> str:
    """Strip the wrapping from a runc error message, and reword known errors for the user."""
    reason = message
    while (stripped := _WRAPPER_PREFIX_RE.sub("", reason)) != reason:
        reason = stripped
    reason = reason.removesuffix(": unknown")
    unsplit_match = _UNSPLIT_COMMAND_RE.match(reason)
    if unsplit_match:
        quoted_args = ", ".join(f'"{arg}"' for arg in unsplit_match[1].split())
        return (
            f'executable "{unsplit_match[1]}" not found in the image: write each argument as a '
            f"separate string, [{quoted_args}]"
        )
    for pattern, template in _ERROR_TRANSLATIONS:
        match = re.fullmatch(pattern, reason, re.DOTALL | re.IGNORECASE)
        if match:
            return match.expand(template)
    return reason


def format_start_error(error: MillError | OSError, volumes: Iterable[str] = ()) -> str:
    """Return one line that explains why a container could not start, and how to fix it.

    `volumes` are the container's mount paths. They hide the image's files, which can explain a
    missing file.
    """
    if not isinstance(error, MillError):
        return translate_runc_error(str(error))
    translated = translate_runc_error(error.what)
    file = translated.removeprefix(_MISSING_FILE_PREFIX)
    hiding_volume = next(
        (path for path in volumes if translated != file and file.startswith(f"{path}/")), ""
    )
    if hiding_volume:
        return (
            f"the volume at {hiding_volume} has no file {file}, and hides the image's files at "
            "that path"
        )
    return f"{translated}; {error.hint}" if error.hint else translated
