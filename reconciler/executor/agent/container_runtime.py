"""Run this node's containers for the supervisor, with their images, networks and logs."""

from __future__ import annotations

import asyncio
import contextlib
import os
import posixpath
import re
import shlex
import shutil
import socket
import time
from collections.abc import AsyncGenerator, Awaitable, Callable, Sequence, Set
from functools import partial
from pathlib import Path
from typing import TYPE_CHECKING

import structlog
from msgspec.structs import replace

from reconciler.errors import MillError, Unprocessable, printable
from reconciler.executor.agent.container_runtime_interface import (
    ContainerExit,
    ContainerNotRemovedError,
    ContainerStartError,
    ExistingContainer,
)
from reconciler.executor.agent.container_secrets import ContainerSecrets
from reconciler.executor.agent.exec import ExecSessionManager
from reconciler.executor.agent.health_probes import (
    ProbeTarget,
    ProbeUnavailableError,
    ResourceLimitViolationCounts,
)
from reconciler.executor.agent.host_directory_mounts import HostDirectoryChecker
from reconciler.executor.agent.logs import LogStore
from reconciler.executor.agent.volumes import (
    VOLUMES_LABEL,
    VolumeMissingError,
    VolumeMounts,
    ephemeral_volume_mount_paths,
)
from reconciler.executor.containerd import containers, grpc_methods
from reconciler.executor.containerd.cgroups import (
    container_memory_budget,
    count_denied_forks,
    count_oom_kills,
    diagnose_memory_controller,
    has_stayed_below_memory_limit,
    limit_total_memory,
)
from reconciler.executor.containerd.client import (
    ContainerdClient,
    ContainerRuntimeError,
    RuntimeNotFoundError,
    RuntimeUnavailableError,
    format_start_error,
    translate_runc_error,
)
from reconciler.executor.containerd.containers import (
    OomKillEvent,
    stream_task_events,
    wait_for_container,
)
from reconciler.executor.containerd.exec import (
    KILLED_EXIT_CODE,
    list_tcp_listeners,
    list_udp_listeners,
    read_spec_for_probe,
    run_probe_command,
)
from reconciler.executor.containerd.file_rescue import record_health_change
from reconciler.executor.containerd.oci_runtime_spec import (
    MAX_HOSTNAME_LENGTH,
    BindMount,
    ContainerSpec,
    MountedFile,
    TmpfsMount,
    resolve_container_argv,
)
from reconciler.executor.containerd.process_tree import POSTGRES_PROGRAMS
from reconciler.executor.containerd.pull import (
    PulledImage,
    get_declared_volumes,
    list_images,
    remove_image,
)
from reconciler.executor.containerd.sent_signals import get_bundle_dir
from reconciler.executor.rpc.messages import (
    MAX_TAIL_LINES,
    ContainerFile,
    EncryptedSecret,
    LogRequest,
    PlainTextValue,
    PullReport,
    PullRequest,
    StartRequest,
    ValuePart,
)
from reconciler.fsm.secret_encryption import decrypt_secret_value
from reconciler.language.docker_health_check import DockerHealthCheck
from reconciler.language.spec import ExtraHostsEntry
from reconciler.net import network_namespace_setup
from reconciler.net.netns import NodeNetworkLayout
from reconciler.net.preview_isolation import isolate_preview_container
from reconciler.net.probe_sockets import open_health_check_socket, open_probe_socket
from reconciler.oci.image import ImageConfig
from reconciler.oci.registry_session import ImagePullError
from reconciler.util.containment import contain
from reconciler.util.processes import pids_in_cgroup, process_age_s
from reconciler.versioned_structs import copy_shared_fields

if TYPE_CHECKING:
    from reconciler.executor.storage.image_push import ClusterImageRegistry

log = structlog.get_logger()

_EXPLICIT_SPEC_FIELDS = ("image", "env", "user", "workdir", "hostname", "tmpfs", "files", "init")
"""The container spec fields that need conversion. Other fields are copied from the request by name.
"""
LOOPBACK = "127.0.0.1"
OOM_EVENT_WAIT_S = 0.3
"""How long to wait for an OOM event, which may arrive just after the exit."""
PROBE_COMMAND_START_S = 10.0
"""How long containerd may take to start a health command, which is not the container's time."""
JUST_PULLED_S = 0.5
"""A start that follows a pull this closely does not ask containerd for the image again."""
PROGRESS_INTERVAL_S = 0.2
TMPFS_BYTES = 64 << 20
WORKLOAD_ERROR_MESSAGES = (
    "executable file not found",
    "no such file or directory",
    "permission denied",
    "not a directory",
    "unable to find user",
    "is a directory",
    "/proc/sys/",
)
"""Parts of runc errors that are caused by the image or the manifest, and would recur on any node.
"""


class UnusedResourceTracker:
    """Finds resources, such as logs and images, that were unused in two consecutive checks and so
    are safe to delete.

    One check is not enough: this node's state may lag behind the leader's requests, so a new item
    can look like a leftover.
    """

    def __init__(self) -> None:
        self._previous: set[str] = set()

    def filter_unused_for_long_enough(self, unneeded: set[str]) -> list[str]:
        """Return the items that are unused now and were also unused at the previous check."""
        confirmed = sorted(unneeded & self._previous)
        self._previous = unneeded
        return confirmed


class NodeContainerRuntime:
    """Runs the containers of one node with containerd.

    `directory` holds the files mounted into containers, and `secrets_dir` those that must never
    reach a disk. `cgroup_prefix` starts their cgroup paths, such as `/mill-ab12cd34`. `lease_path`
    is the node's lease file for singletons. `wait_for_network_policy` returns once the node's rules
    admit a container to its private network. `images` pulls from registries and other nodes.
    """

    def __init__(
        self,
        client: ContainerdClient,
        layout: NodeNetworkLayout,
        logs: LogStore,
        directory: Path,
        volumes: VolumeMounts,
        cgroup_prefix: str,
        cluster_key: bytes,
        exec_sessions: ExecSessionManager,
        images: ClusterImageRegistry,
        secrets_dir: Path | None,
        lease_path: Path,
        wait_for_network_policy: Callable[[str], Awaitable[None]],
        folders: HostDirectoryChecker,
        isolate_for_drill: Callable[[], Awaitable[None]],
        get_name_server: Callable[[], str],
        secrets: ContainerSecrets,
    ) -> None:
        self._secrets = secrets
        self._client = client
        self._folders = folders
        self._isolate_for_drill = isolate_for_drill
        self._get_name_server = get_name_server
        self._layout = layout
        self._logs = logs
        self._files_dir = directory
        self._secrets_dir = secrets_dir
        self._lease_path = lease_path
        self._wait_for_network_policy = wait_for_network_policy
        self._images = images
        self.volumes = volumes
        self._cgroup_prefix = cgroup_prefix
        self._key = cluster_key
        self._exec_sessions = exec_sessions
        self._oom_killed: set[str] = set()
        self._just_pulled: dict[tuple[str, str], PulledImage] = {}
        self._exited: set[str] = set()
        self._unused_logs = UnusedResourceTracker()
        self._unused_images = UnusedResourceTracker()

    async def watch_oom_events(self) -> None:
        """Record which containers run out of memory. Run this as a background task."""
        while True:
            try:
                async for event in stream_task_events(self._client):
                    if isinstance(event, OomKillEvent):
                        self._oom_killed.add(event.id)
            except ContainerRuntimeError as error:
                log.warning("containerd_away", reason=error.what)
            await asyncio.sleep(OOM_EVENT_WAIT_S)

    # -- for the supervisor ------------------------------------------------------------------

    async def start(self, request: StartRequest) -> tuple[str, ...]:
        """Prepare the image, network and logs and start the container, stopping any earlier
        incarnation. Raises ContainerStartError, whose message has none of the container's secrets.
        """
        self._secrets.add_container(request)
        try:
            return await self._prepare_and_start(request)
        except ContainerStartError as error:
            reason = self._secrets.get_mask(request.alloc)(error.what)
            raise ContainerStartError(reason, node_fault=error.node_fault) from None

    async def _prepare_and_start(self, request: StartRequest) -> tuple[str, ...]:
        setup: list[asyncio.Task[object]] = []
        try:
            if request.restarts or request.local_restarts:
                await containers.stop_container(
                    self._client, request.alloc, request.stop_timeout_ms / 1000
                )
                if request.fresh_root:
                    await containers.reset_root_file_system(self._client, request.alloc)
            record_health_change(self._client, request.alloc, is_healthy=False)
            folder_binds = await self._folders.build_bind_mounts(
                request.host_mounts, self._files_dir.with_name("empty")
            )
            # Only the shim and runc need these, so containerd prepares the container meanwhile.
            network = asyncio.create_task(self._ensure_network(request))
            logging = asyncio.create_task(self._start_logging(request))
            setup += network, logging
            just_pulled = self._just_pulled.get((request.image, request.digest))
            image = just_pulled or await self._images.ensure_pulled(
                request.image, request.digest, self._decrypt_auth(request.auth), lambda *_: None
            )
            fifos = self._logs.output_fifo_paths(request.alloc)
            self._oom_killed.discard(request.alloc)
            self._exited.discard(request.alloc)
            volume_label = await self.volumes.reserve_for_container(request.alloc, request.mounts)
            await self._start_container(
                request,
                ContainerSpec(
                    id=request.alloc,
                    image=image,
                    cgroup=f"{self._cgroup_prefix}/{request.alloc}",
                    stdout=fifos[0],
                    stderr=fifos[1],
                    env=self._resolve_env(request),
                    user=request.user or None,
                    workdir=request.workdir or None,
                    hostname=request.hostname or request.alloc,
                    tmpfs=tuple(TmpfsMount(path, TMPFS_BYTES) for path in request.tmpfs),
                    binds=(
                        *write_resolver_files(
                            self._files_dir / request.alloc,
                            self._get_name_server(),
                            (request.hostname or request.alloc, request.alloc),
                            request.address or LOOPBACK,
                            request.hosts,
                            read_only=request.read_only,
                        ),
                        *self.volumes.build_bind_mounts(request.mounts),
                        *folder_binds,
                    ),
                    scratch=ephemeral_volume_mount_paths(request.mounts),
                    netns=self._layout.container_netns_path(request.alloc),
                    labels={"mill.service": request.service, VOLUMES_LABEL: volume_label},
                    # Not for task runs, which are meant to exit, backup checks, which have no
                    # address, or previews, whose data must not outlast them.
                    leaves=bool(request.address) and not (request.once or request.is_preview),
                    is_disposable=not request.address,
                    files=resolve_container_files(
                        request.files,
                        self._files_dir / request.alloc,
                        self._secrets_dir and self._secrets_dir / request.alloc,
                        self._resolve_value_part,
                    ),
                    init=select_init_program(
                        resolve_container_argv(image.config, request.entrypoint, request.command),
                        required=request.init,
                        can_forward_signals=_can_init_forward_signals(request),
                    ),
                    confined=request.seccomp == "default",
                    **copy_shared_fields(request, ContainerSpec, *_EXPLICIT_SPEC_FIELDS),
                ),
                setup,
            )
            if request.memory_max_bytes > request.memory_bytes:
                self._limit_total_memory()
            return image.config.volumes
        except ContainerStartError:
            raise
        except ImagePullError as error:
            may_move = not (error.final or error.wait_s or error.rate_limited)
            raise ContainerStartError(format_start_error(error), node_fault=may_move) from error
        except (VolumeMissingError, Unprocessable) as error:
            raise ContainerStartError(format_start_error(error), node_fault=False) from error
        except (MillError, OSError) as error:
            if request.memory_bytes and (memory_error := diagnose_memory_controller()):
                # runc reports a missing kernel file, which looks like a file missing from the
                # image.
                raise ContainerStartError(
                    ": ".join(filter(None, memory_error)), node_fault=True
                ) from error
            is_node_fault = not any(text in str(error).lower() for text in WORKLOAD_ERROR_MESSAGES)
            if request.once and isinstance(error, RuntimeUnavailableError):
                # The start may have taken effect, so another node must not repeat the run.
                is_node_fault = error.at != grpc_methods.TASK_START.path
            raise ContainerStartError(
                format_start_error(error, (mount.path for mount in request.mounts)),
                node_fault=is_node_fault,
            ) from error
        finally:
            # The cleanup after a failure must not overtake the setup.
            await asyncio.gather(*setup, return_exceptions=True)

    async def _start_logging(self, request: StartRequest) -> None:
        """Start capturing a container's output."""
        await self._logs.start_capturing_output(request.alloc)
        if request.leased:
            self._logs.kill_alloc_on_lease_expiry(
                request.alloc, self._lease_path, f"{self._cgroup_prefix}/{request.alloc}"
            )
        elif request.once and request.timeout_ms:
            self._logs.kill_alloc_after(
                request.alloc,
                (request.timeout_ms + request.stop_timeout_ms) / 1000,
                f"{self._cgroup_prefix}/{request.alloc}",
            )
        await self._logs.mark_container_restart(request.alloc)

    def _limit_total_memory(self) -> None:
        """Keep containers that exceed their reservations from taking all of the machine's memory.

        The cgroup exists only once a container has started, and is lost in a reboot.
        """
        host_bytes = os.sysconf("SC_PAGE_SIZE") * os.sysconf("SC_PHYS_PAGES")
        try:
            limit_total_memory(self._cgroup_prefix, container_memory_budget(host_bytes))
        except OSError as error:  # the OOM scores still protect mill's own processes
            log.warning("total_memory_limit_failed", cgroup=self._cgroup_prefix, reason=str(error))

    async def _start_container(
        self, request: StartRequest, spec: ContainerSpec, setup: Sequence[Awaitable[object]]
    ) -> None:
        """Create the container, and start it once each step of `setup` has finished.

        With a terminal, output goes only to the client. With pipes, it goes to the client and the
        log.
        """
        if not (request.terminal or request.piped):
            await containers.create_and_start(self._client, spec, setup)
            return
        for step in setup:
            await step
        fifos = self._exec_sessions.create_fifos(request.alloc, terminal=request.terminal)
        spec = replace(spec, stdin=str(fifos.stdin))
        flush = None
        try:
            if request.terminal:
                spec = replace(spec, stdout=str(fifos.stdout), stderr="")
            else:
                await self._logs.copy_output_to_fifos(request.alloc, fifos.stdout, fifos.stderr)
                flush = partial(self._logs.flush_output_to_attached_client, request.alloc)
            pid = await containers.create_and_start(self._client, spec)
            await self._exec_sessions.make_container_attachable(
                request.alloc,
                fifos,
                pid,
                flush,
                _describe_entrypoint(spec) if request.terminal else "",
            )
        except BaseException:
            fifos.close()
            raise

    async def _ensure_network(self, request: StartRequest) -> str:
        if request.drill and request.address:
            await self._isolate_for_drill()
        if request.network:
            await self._wait_for_network_policy(request.alloc)
        if not request.address:
            return await network_namespace_setup.ensure_isolated_network(
                self._layout, request.alloc
            )
        path = await network_namespace_setup.ensure_container_network(
            self._layout, request.alloc, request.address
        )
        if request.is_preview:
            await isolate_preview_container(self._layout, request.alloc)
        return path

    async def wait_for_exit(self, alloc: str) -> ContainerExit:
        """Wait for the container to exit. A missing container counts as killed."""
        try:
            process_exit = await wait_for_container(self._client, alloc)
            code, time_left_s = process_exit.code, self._measure_time_left(alloc, process_exit)
        except RuntimeNotFoundError:
            code = KILLED_EXIT_CODE
            time_left_s = None
        self._exited.add(alloc)
        if code != KILLED_EXIT_CODE:
            # The main process may have exited because a child was OOM-killed.
            oom = code != 0 and count_oom_kills(f"{self._cgroup_prefix}/{alloc}") > 0
            return ContainerExit(code, oom, time_left_s)
        if alloc not in self._oom_killed and not count_oom_kills(f"{self._cgroup_prefix}/{alloc}"):
            await asyncio.sleep(OOM_EVENT_WAIT_S)
        oom = alloc in self._oom_killed or count_oom_kills(f"{self._cgroup_prefix}/{alloc}") > 0
        return ContainerExit(code, oom, time_left_s)

    def _measure_time_left(self, alloc: str, process_exit: containers.ProcessExit) -> float | None:
        """Return how long before its deadline a run exited, which may have been long ago."""
        deadline = self._logs.read_deadline(alloc)
        if deadline is None or process_exit.at_ms <= 0:
            return None
        return deadline - time.monotonic() + time.time() - process_exit.at_ms / 1000

    async def terminate(self, alloc: str, grace_s: float) -> None:
        """Stop the container's processes, but keep its record and exit code."""
        await containers.stop_container(self._client, alloc, grace_s)

    async def stop(self, alloc: str, grace_s: float) -> ContainerExit | None:
        """Stop and remove the container, but not its log; return its exit if it had a process.

        Raises ContainerNotRemovedError if only its record remains. Its volumes and its address are
        free even then.
        """
        exit_status = await containers.stop_container(self._client, alloc, grace_s)
        try:
            await containers.delete_stopped_container(self._client, alloc)
        except RuntimeUnavailableError:
            raise
        except (MillError, OSError) as error:
            self.volumes.release_for_container(alloc)
            await network_namespace_setup.remove_container_network(self._layout, alloc)
            raise ContainerNotRemovedError(f"cannot remove container {alloc}: {error}") from error
        self.volumes.release_for_container(alloc)
        await self._logs.stop_capturing_output(alloc)
        await network_namespace_setup.remove_container_network(self._layout, alloc)
        shutil.rmtree(self._files_dir / alloc, ignore_errors=True)
        if self._secrets_dir is not None:
            shutil.rmtree(self._secrets_dir / alloc, ignore_errors=True)
        self._oom_killed.discard(alloc)
        self._exited.discard(alloc)
        self._secrets.remove_container(alloc)
        if exit_status is None:
            return None
        return ContainerExit(exit_status.code, oom=False, stop_verdict=exit_status.stop_verdict)

    async def recover_containers(self) -> list[ExistingContainer]:
        """Return the existing containers, after removing half-created ones and reattaching logs."""
        await containers.clean_up_after_crash(self._client)
        states = await containers.list_containers(self._client)
        for state in states:
            make_resolver_files_readable(self._files_dir / state.id)
            containers.fix_running_container_root_permissions(state)
            containers.reapply_cpu_limit(state)
            self.volumes.register_existing_container(state.id, state.labels.get(VOLUMES_LABEL, ""))
            await self._logs.start_capturing_output(state.id)
        alive = {state.id for state in states}
        if self._secrets_dir is not None:
            remove_stale_secrets(self._secrets_dir, alive)
        for alloc in await network_namespace_setup.list_container_networks(self._layout):
            if alloc not in alive:
                await network_namespace_setup.remove_container_network(self._layout, alloc)
        images = {state.image for state in states if state.status in ("running", "paused")}
        volumes = {image: await get_declared_volumes(self._client, image) for image in images}
        return [self._describe_container(state, volumes.get(state.image, ())) for state in states]

    async def list_containers(self) -> dict[str, bool]:
        """Return every container in this node's namespace, mapped to whether it is paused."""
        return {
            state.id: state.status == "paused"
            for state in await containers.list_containers(self._client)
        }

    async def resume(self, alloc: str) -> None:
        await containers.resume_container(self._client, alloc)

    def _describe_container(
        self, state: containers.ContainerState, volumes: tuple[str, ...]
    ) -> ExistingContainer:
        if state.status in ("running", "paused"):
            return ExistingContainer(
                state.id, running=True, age_s=process_age_s(state.pid), volumes=volumes
            )
        if state.exit is None:
            return ExistingContainer(state.id, running=False)
        oom = state.exit.code != 0 and count_oom_kills(f"{self._cgroup_prefix}/{state.id}") > 0
        time_left_s = self._measure_time_left(state.id, state.exit)
        return ExistingContainer(
            state.id, running=False, exit=ContainerExit(state.exit.code, oom, time_left_s)
        )

    def get_health_probe_target(self, request: StartRequest) -> ProbeTarget:
        """Return the address and callbacks for health-checking an allocation.

        Probes run from the node's network namespace, or from the container's if it has no address.
        """
        mask = self._secrets.get_mask(request.alloc)

        async def make_socket() -> socket.socket:
            if request.address:
                return await open_health_check_socket(self._layout)
            return await open_probe_socket(self._layout.container_netns_path(request.alloc))

        async def run(argv: tuple[str, ...], timeout_s: float) -> tuple[int, str]:
            try:
                code, output = await run_probe_command(
                    self._client,
                    request.alloc,
                    argv,
                    timeout_s,
                    self._exec_sessions.directory,
                    mask,
                )
            except RuntimeUnavailableError as error:
                raise ProbeUnavailableError(error.what) from None
            except ContainerRuntimeError as error:
                raise OSError(translate_runc_error(mask(error.what))) from None
            if code is None:
                raise TimeoutError
            return code, output

        async def listeners() -> tuple[tuple[str, int], ...] | None:
            with contextlib.suppress(ContainerRuntimeError, OSError):
                pid = await containers.find_running_pid(self._client, request.alloc)
                return list_tcp_listeners(pid) if pid else None
            return None

        def udp_listeners() -> tuple[tuple[str, int], ...]:
            with contextlib.suppress(OSError):
                if request.probe.may_be_udp and (pids := pids_in_cgroup(cgroup)):
                    return list_udp_listeners(pids[0])
            return ()

        async def has_exited_unseen() -> bool:
            if not pids_in_cgroup(cgroup):
                try:
                    await read_spec_for_probe(self._client, request.alloc)
                except ContainerRuntimeError as error:
                    return isinstance(error, RuntimeUnavailableError)
            return False

        def on_healthy(ago_s: float) -> None:
            if request.address and not request.once and not request.is_preview:
                record_health_change(self._client, request.alloc, is_healthy=True, ago_s=ago_s)

        cgroup = f"{self._cgroup_prefix}/{request.alloc}"
        return ProbeTarget(
            request.address or LOOPBACK,
            request.port,
            make_socket,
            run,
            listeners,
            was_oom_killed=lambda: count_oom_kills(cgroup) > 0,
            limit_hits=lambda: _read_limit_hits(cgroup),
            can_poll_port=True,
            command_start_s=PROBE_COMMAND_START_S,
            has_exited_unseen=has_exited_unseen,
            udp_listeners=udp_listeners,
            on_healthy=on_healthy,
            startup_record=get_bundle_dir(self._client, request.alloc) / "mill-startup-passed",
            mask=mask,
        )

    async def read_last_log_lines(self, alloc: str, lines: int) -> tuple[str, ...]:
        """Return the last lines of an allocation's stdout and stderr, always including the last
        lines of stderr. Its secrets are masked.
        """
        mask = self._secrets.get_mask(alloc)
        if alloc in self._exited:
            await self._logs.wait_until_output_logged(alloc)
        tail = await self._logs.tail_including_stderr(alloc, lines)
        return tuple(mask(line.line) for line in tail)

    # -- for the agent server ----------------------------------------------------------------------

    async def list_images(self) -> tuple[tuple[str, str], ...]:
        """Return (image, digest) for every image that is unpacked on this node."""
        return tuple((i.image, i.digest) for i in await list_images(self._client))

    async def pull_image(
        self, request: PullRequest, send_report: Callable[[PullReport], None]
    ) -> None:
        """Ensure that the image is present, and report the progress and result."""
        image = request.image
        digest = request.digest
        loop = asyncio.get_running_loop()
        reported_at = loop.time() - PROGRESS_INTERVAL_S

        def progress(received: int, total: int | None) -> None:
            nonlocal reported_at
            if received == total or loop.time() - reported_at >= PROGRESS_INTERVAL_S:
                if total is not None:  # the first size is always sent, in case the pull stalls
                    reported_at = loop.time()
                send_report(
                    PullReport(
                        image=image,
                        digest=digest,
                        state="pulling",
                        received_bytes=received,
                        total_bytes=total if total is not None else -1,
                    )
                )

        def on_wait(reason: str) -> None:
            log.info("pull_waits", image=image, why=reason)
            send_report(PullReport(image=image, digest=digest, state="pulling", error=reason))

        try:
            pulled = await self._images.ensure_pulled(
                image, digest, self._decrypt_auth(request.auth), progress, on_wait
            )
        except ImagePullError as error:
            reason = error.reason if error.wait_s else f"{error.reason}; {error.hint}"
            send_report(
                PullReport(
                    image=image,
                    digest=digest,
                    state="failed",
                    error=reason,
                    final=error.final,
                    wait_s=error.wait_s,
                    rate_limited=error.rate_limited,
                )
            )
        except (MillError, OSError) as error:
            send_report(
                PullReport(
                    image=image,
                    digest=digest,
                    state="failed",
                    error=format_start_error(error),
                    node_fault=True,
                )
            )
        else:
            self._just_pulled[image, digest] = pulled
            loop.call_later(JUST_PULLED_S, self._just_pulled.pop, (image, digest), None)
            send_report(
                PullReport(
                    image=image,
                    digest=digest,
                    state="done",
                    cached=pulled.cached,
                    health_block=_format_health_block(pulled.config),
                    volumes=pulled.config.volumes,
                )
            )

    async def read_logs(self, request: LogRequest) -> AsyncGenerator[bytes]:
        """Yield the requested tail of an allocation's log in blocks, then new lines
        if following.
        """
        alloc = request.alloc
        since = request.since
        until = request.until or "~"
        if request.previous:
            begin, end = await self._previous_run_range(request)
            since = max(since, begin)
            until = min(until, end)
        has_tail = not request.since or request.tail < MAX_TAIL_LINES
        if has_tail and request.grep:
            since = await self._logs.find_start_of_last_matching_lines(
                alloc, request.tail, since, until, request.grep
            )
        elif has_tail:
            since = await self._logs.find_start_of_last_lines(
                alloc, request.tail, since, until, request.containing
            )
        follow = request.follow and not request.previous
        async with contextlib.aclosing(
            self._logs.read(
                alloc,
                since,
                until,
                request.containing,
                follow=follow,
                grep=request.grep,
                lines_before=request.lines_before,
                lines_after=request.lines_after,
            )
        ) as blocks:
            async for block in blocks:
                yield block

    async def _previous_run_range(self, request: LogRequest) -> tuple[str, str]:
        """Return the start and end timestamps of the most recent run that has ended."""
        runs = ["", *await self._logs.read_container_restart_times(request.alloc)]
        if await containers.find_running_pid(self._client, request.alloc) is None:
            return runs[-1], "~"
        return (runs[-2], runs[-1]) if len(runs) > 1 else ("", request.previous.removesuffix("Z"))

    async def prune_logs_and_images(self, keep_logs: set[str], keep_images: set[str]) -> None:
        """Delete the logs of allocations that have left the state, and images that no revision
        needs.
        """
        for alloc in self._unused_logs.filter_unused_for_long_enough(
            set(self._logs.list_allocs()) - keep_logs
        ):
            with contain("log", alloc):
                await self._logs.remove(alloc)
        images = await list_images(self._client)
        unused = self._unused_images.filter_unused_for_long_enough(
            {i.digest for i in images} - keep_images
        )
        for image in images:
            if image.digest in unused:
                with contain("image", image.image):
                    await remove_image(self._client, image.image, image.digest)

    # -- secrets -----------------------------------------------------------------------------------

    def _decrypt_auth(self, auth: EncryptedSecret | None) -> str | None:
        return decrypt_secret_value(self._key, auth.name, auth) if auth else None

    def _resolve_env(self, request: StartRequest) -> tuple[str, ...]:
        """Raise Unprocessable for a NUL, which runc would refuse by quoting the whole variable."""
        for variable in request.env:
            for part in variable.value:
                if isinstance(part, EncryptedSecret) and "\0" in self._resolve_value_part(part):
                    raise Unprocessable(
                        f"cannot set the variable {variable.key}: secret {part.name} contains a "
                        "NUL byte, as UTF-16 text does",
                        hint=f"store it as UTF-8 with: mill secret set {part.name}",
                    )
        return tuple(
            f"{variable.key}={''.join(self._resolve_value_part(p) for p in variable.value)}"
            for variable in request.env
        )

    def _resolve_value_part(self, part: ValuePart) -> str:
        if isinstance(part, PlainTextValue):
            return part.text
        return decrypt_secret_value(self._key, part.name, part)


# -- mounted files and the init program ------------------------------------------------------------

MOUNTINFO_PATH = Path("/proc/self/mountinfo")
RUN_DIR = Path("/run")
SHM_DIR = Path("/dev/shm")  # noqa: S108  # in memory; mill's directory in it is root-only
_MEMORY_FILESYSTEMS = ("tmpfs", "ramfs")
_INIT_PROGRAM = "tini-static"
_NODEJS_PROGRAMS = frozenset({"node", "nodejs", "npm", "npx", "pnpm", "yarn"})


def resolve_container_files(
    files: tuple[ContainerFile, ...],
    files_dir: Path,
    secrets_dir: Path | None,
    resolve_part: Callable[[ValuePart], str],
) -> tuple[MountedFile, ...]:
    """Return the files with decrypted content. Files with secrets are placed only in `secrets_dir`.

    Raises `ContainerRuntimeError` if a file has a secret and there is no such directory.
    """
    resolved = []
    for number, file in enumerate(files):
        directory = files_dir
        if any(isinstance(part, EncryptedSecret) for part in file.content):
            if secrets_dir is None:
                raise ContainerRuntimeError(
                    f"cannot mount {file.path}: it contains a secret, and this machine has no "
                    "tmpfs to store it in",
                    at="file",
                    hint="mount a tmpfs at /run or /dev/shm",
                )
            directory = secrets_dir
        data = file.data or "".join(map(resolve_part, file.content)).encode(
            "utf-8", "surrogatepass"
        )
        resolved.append(
            MountedFile(
                source=str(directory / f"file-{number}"),
                target=file.path,
                data=data,
                mode=int(file.mode, 8),
                owner=file.owner,
            )
        )
    return tuple(resolved)


def find_tmpfs_directory(tag: str) -> Path | None:
    """Return an in-memory directory, named after `tag`, for files that must not reach a disk.

    It is below /run or else /dev/shm. Returns None if neither can be used.
    """
    mount_types = _read_mount_types()
    return next(
        (
            directory
            for directory in _runtime_dirs(tag)
            if _filesystem_type(directory, mount_types) in _MEMORY_FILESYSTEMS
        ),
        None,
    )


def remove_runtime_dirs(tag: str) -> None:
    """Delete the runtime directories named after `tag` in /run and /dev/shm, including their
    sockets.
    """
    for directory in _runtime_dirs(tag):
        shutil.rmtree(directory, ignore_errors=True)


def remove_stale_secrets(secrets_dir: Path, alive: Set[str]) -> None:
    """Delete the secrets of removed containers, which survive a simulated power cut in
    `mill dev`.
    """
    for directory in secrets_dir.glob("*"):
        if directory.name not in alive:
            shutil.rmtree(directory, ignore_errors=True)


def _runtime_dirs(tag: str) -> tuple[Path, Path]:
    return RUN_DIR / f"mill-{tag}", SHM_DIR / f"mill-{tag}"


def _read_mount_types() -> dict[str, str]:
    """Return the file system type of each mount point.

    A later mount hides earlier ones (proc(5)).
    """
    rows = [line.split() for line in MOUNTINFO_PATH.read_text(errors="replace").splitlines()]
    return {row[4]: row[row.index("-") + 1] for row in rows}


def _filesystem_type(directory: Path, mount_types: dict[str, str]) -> str:
    ancestors = [str(path) for path in (directory, *directory.parents)]
    return next((mount_types[path] for path in ancestors if path in mount_types), "")


def _can_init_forward_signals(request: StartRequest) -> bool:
    """Return False if the program may switch to a user whom an init process may not signal."""
    dropped = (
        {"KILL", "SETUID"} if "ALL" in request.drop_capabilities else request.drop_capabilities
    )
    missing = set(dropped).difference(request.capabilities)
    return "KILL" not in missing or "SETUID" in missing


def select_init_program(
    args: Sequence[str], *, required: bool, can_forward_signals: bool = True
) -> str:
    """Return the path of the init program for a container that runs `args`, or "" for none.

    Node.js gets one by default. It catches SIGTERM and re-raises it to exit, which the kernel
    ignores for PID 1, so every stop would last until its timeout. PostgreSQL gets an init program
    if `can_forward_signals` is set, because as PID 1 it mistakes a killed orphan for a crashed
    backend.
    """
    programs = _NODEJS_PROGRAMS | POSTGRES_PROGRAMS if can_forward_signals else _NODEJS_PROGRAMS
    tokens = [word for arg in args[:4] for word in arg.split()[:2]]
    if not required and programs.isdisjoint(posixpath.basename(word) for word in tokens):
        return ""
    init_path = shutil.which(_INIT_PROGRAM)
    if init_path is None and required:
        raise ContainerRuntimeError(
            f"`init = true` requires {_INIT_PROGRAM}, which is not installed on this machine",
            at="init",
            hint="install it with: apt-get install tini",
        )
    return init_path or ""


# -- name resolution: resolv.conf, hosts and hostname ----------------------------------------------

RESOLV_CONF = Path("/etc/resolv.conf")
RESOLVER_FILE_MODE = 0o644
"""Set regardless of the umask, because non-root programs also resolve names."""

_RESOLVER_TIMEOUT_OPTIONS = ("timeout:5", "attempts:3")
"""glibc applies the timeout to each attempt; musl applies it to all and retries within it. The
node's DNS server responds sooner (`reconciler/edge/dns/zone_resolver.py`).
"""

_INHERITED_OPTION_RE = re.compile(
    r"ndots:\d+|edns0|trust-ad|no-aaaa|use-vc|single-request(-reopen)?"
)
"""Matches the host's options that affect how names resolve. The others concern its own servers."""

SERVICE_DOMAIN = "mill"
"""The domain of all services. It is searched first, so `db` resolves to db.mill even if the host's
DNS servers are down, as between the services of a compose file.
"""


def write_resolver_files(
    directory: Path,
    name_server: str,
    names: tuple[str, ...],
    address: str,
    hosts: tuple[ExtraHostsEntry, ...] = (),
    *,
    read_only: bool,
) -> tuple[BindMount, ...]:
    """Write a container's resolv.conf, hosts and hostname files, and return their bind mounts.

    The files are written in place, because a bind mount follows the inode. As with Docker, they are
    writable unless the root is read-only, because entrypoints append to /etc/hosts; changes last
    until the next start. `names` are the container's own names, with its host name first.
    """
    for private in (directory.parent, directory):
        private.mkdir(mode=0o700, exist_ok=True)
    settings = build_resolv_conf_search_line(RESOLV_CONF) + build_resolv_conf_options_line(
        RESOLV_CONF
    )
    own_names = dict.fromkeys((names[0], names[0].partition(".")[0], *names))
    texts = {
        "resolv.conf": f"nameserver {name_server}\n{settings}",
        "hosts": f"127.0.0.1 localhost\n::1 localhost ip6-localhost\n{address} "
        f"{' '.join(own_names)}\n" + "".join(f"{host.address} {host.name}\n" for host in hosts),
        "hostname": f"{names[0][:MAX_HOSTNAME_LENGTH]}\n",
    }
    for name, text in texts.items():
        (directory / name).write_text(text)
    make_resolver_files_readable(directory)
    return tuple(BindMount(str(directory / name), f"/etc/{name}", read_only) for name in texts)


def make_resolver_files_readable(directory: Path) -> None:
    """Make the resolver files world-readable. An earlier version left their mode to the umask."""
    for name in ("resolv.conf", "hosts", "hostname"):
        with contextlib.suppress(FileNotFoundError):
            (directory / name).chmod(RESOLVER_FILE_MODE)


def build_resolv_conf_search_line(resolv_conf: Path) -> str:
    """Return a `search` line with the service domain followed by the host's search domains.

    So `http://wiki` means the same in a container. `domain` is the older keyword for a single
    domain, and the last line of either kind applies (resolv.conf(5)).
    """
    rows = _read_resolv_conf(resolv_conf)
    search_lists = [row[1:] for row in rows if len(row) > 1 and row[0] in ("search", "domain")]
    names = [name for name in search_lists[-1] if name != "."] if search_lists else []
    return f"search {' '.join(dict.fromkeys((SERVICE_DOMAIN, *names)))}\n"


def build_resolv_conf_options_line(resolv_conf: Path) -> str:
    """Return an `options` line with mill's timeouts and the host's name resolution options."""
    options = [
        option
        for row in _read_resolv_conf(resolv_conf)
        if row and row[0] == "options"
        for option in row[1:]
        if _INHERITED_OPTION_RE.fullmatch(option)
    ]
    return f"options {' '.join((*_RESOLVER_TIMEOUT_OPTIONS, *dict.fromkeys(options)))}\n"


def _read_resolv_conf(resolv_conf: Path) -> list[list[str]]:
    try:
        return [line.split() for line in resolv_conf.read_text(errors="replace").splitlines()]
    except OSError:
        return []


def _describe_entrypoint(spec: ContainerSpec) -> str:
    """Return a line for a terminal that names the entrypoint, which may ignore the command."""
    entrypoint = spec.image.config.entrypoint if spec.entrypoint is None else spec.entrypoint
    if not (entrypoint and spec.command):
        return ""
    return (
        f"the entrypoint `{printable(shlex.join(entrypoint))[:200]}` receives the command; "
        "to run it directly, use --entrypoint ''\r\n"
    )


def _read_limit_hits(cgroup: str) -> ResourceLimitViolationCounts:
    oom_kills = count_oom_kills(cgroup)
    was_node_full = oom_kills > 0 and has_stayed_below_memory_limit(cgroup)
    return ResourceLimitViolationCounts(oom_kills, count_denied_forks(cgroup), was_node_full)


def _format_health_block(config: ImageConfig) -> str:
    check = config.health_check
    return DockerHealthCheck(
        test=check.test,
        interval_s=check.interval / 1e9,
        timeout_s=check.timeout / 1e9,
        start_period_s=check.start_period / 1e9,
        retries=check.retries,
        shell=config.shell,
    ).format_block()
