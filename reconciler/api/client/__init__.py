"""A typed Python client for the HTTP API, with one method per endpoint."""

from __future__ import annotations

import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable, Mapping, Sequence
from contextlib import AbstractAsyncContextManager, aclosing
from dataclasses import dataclass
from functools import partial
from http import HTTPStatus
from typing import TYPE_CHECKING, Generic, TypeVar
from urllib.parse import quote

import msgspec
from msgspec import UNSET

from reconciler.api.address import QueryParams
from reconciler.api.calls import BaseCall, Call, Stream
from reconciler.api.calls.deploys import DeployCall
from reconciler.api.calls.exec_sessions import OpenExecSession
from reconciler.api.client.connection import (
    STREAM_RECONNECT_TIMEOUT_S,
    WAIT_PARAM,
    ApiConnection,
    JsonApiConnection,
    NoResponseError,
    RequestRejectedError,
    StallDiagnoser,
    build_api_path,
    decode_deploy_event,
    iter_sse_batches,
    iter_sse_messages,
    read_response_body,
)
from reconciler.api.client.image_push import ImagePush
from reconciler.api.sse import DeployEvent, ProgressEventData
from reconciler.api.types.alarms import SilenceAlarmResponse, TestNotificationResponse
from reconciler.api.types.answers import DeletedResourceResponse
from reconciler.api.types.declared_secrets import AssignSecretToSourceResponse, SourceAgeKey
from reconciler.api.types.folders import HostFolderList, HostFolderResponse
from reconciler.api.types.images import PruneImagesResponse
from reconciler.api.types.rows import (
    CertificatesResponse,
    ClusterStatusResponse,
    DeployList,
    DeployPlanResponse,
    DeployResponse,
    DetachedDeployResponse,
    EventList,
    EventRow,
    ImageList,
    LogRow,
    ManifestFilesRequest,
    NodeList,
    NodeResponse,
    NodeTrafficEncryptionResponse,
    RollbackServiceRequest,
    RouteList,
    ScaleServiceRequest,
    SecretList,
    SecretValueResponse,
    ServiceList,
    ServiceResponse,
    SetSecretRequest,
    SetSecretResponse,
    TaskRunResponse,
)
from reconciler.api.types.sources import (
    GitSourceResponse,
    RollbackSourceRequest,
    SourceList,
    WebhookSecretResponse,
)
from reconciler.api.types.tokens import (
    CreateTokenResponse,
    LoginLinkResponse,
    TokenList,
    WebUiSettingsResponse,
)
from reconciler.api.types.volumes import (
    AdoptedVolumeResponse,
    BackupPasswordResponse,
    BackupStoreResponse,
    ClusterRestoreResponse,
    SetBackupStoreResponse,
    VolumeList,
    VolumeResponse,
)
from reconciler.executor.leader.rehearsal.simulation_report import RehearsalReport

if TYPE_CHECKING:
    from reconciler.api.client.exec_session import ExecClientSession

A = TypeVar("A", bound=msgspec.Struct)


@dataclass(frozen=True)
class DeployOptions:
    """Options for deploying or planning a manifest.

    An empty `strategy` or `timeout` selects the default. `wait`: queue behind conflicting deploys
    instead of failing; plans never wait. `no_cache`: rebuild every image without cached steps.
    `environment`: deploy to this environment, such as staging; None means production.
    """

    prune: bool = False
    strategy: str = ""
    timeout: str = ""
    variables: Mapping[str, str] | None = None
    wait: bool = False
    no_cache: bool = False
    environment: str | None = None

    def to_query_params(self) -> list[tuple[str, str]]:
        """Return the options as query parameters."""
        params = [("prune", "true")] if self.prune else []
        params += [("strategy", self.strategy)] if self.strategy else []
        params += [("no_cache", "true")] if self.no_cache else []
        params += [] if self.environment is None else [("environment", self.environment)]
        params += [("timeout", self.timeout)] if self.timeout else []
        params += [("var", f"{name}={value}") for name, value in (self.variables or {}).items()]
        return params

    # Earlier names, which scripts may use.
    params = to_query_params


class EndpointMethod(Generic[A]):
    """A descriptor that exposes an API endpoint as a method of `Client`.

    String arguments fill in the path, a struct is the body, and keyword arguments are the query.
    With `idempotent`, the request has an idempotency key and is retried across a failover.
    """

    def __init__(
        self, method: str, path: str, response_type: type[A], *, idempotent: bool = False
    ) -> None:
        self._method, self._path, self._response_type, self._idempotent = (
            method,
            path,
            response_type,
            idempotent,
        )

    def __get__(self, client: Client, _owner: type[Client]) -> Callable[..., Awaitable[A]]:
        return partial(self._call, client._api)

    async def _call(
        self, api: JsonApiConnection, *args: str | msgspec.Struct, **query: object
    ) -> A:
        names = iter([item for item in args if isinstance(item, str)])
        body = next((item for item in args if isinstance(item, msgspec.Struct)), None)
        path = build_api_path(
            *(next(names) if item == "{}" else item for item in self._path.split("/"))
        )
        assert not [*names], "what is no part of the path goes by its name"
        values = {
            name.rstrip("_"): value
            for name, value in query.items()
            if value is not False and value not in ("", None)
        }
        params = [
            (name, "ok" if name == "stale" else "true" if value is True else str(value))
            for name, value in values.items()
        ]
        return await (api.send_idempotent if self._idempotent else api.send)(
            self._method, path, self._response_type, body, params
        )


class Client:
    """An API client for one cluster, given some node addresses and a token. Use it with `async
    with`.

    Methods raise RequestRejectedError (with the problem details), ClusterUnreachableError or
    NoResponseError; `exit_code_for_error` maps these to the CLI's exit codes.
    """

    status = EndpointMethod("GET", "status", ClusterStatusResponse)
    events = EndpointMethod("GET", "events", EventList)
    services = EndpointMethod("GET", "services", ServiceList)
    service = EndpointMethod("GET", "services/{}", ServiceResponse)
    nodes = EndpointMethod("GET", "nodes", NodeList)
    silence_alarm = EndpointMethod("PUT", "alarms/{}/silence", SilenceAlarmResponse)
    test_alarm = EndpointMethod("POST", "alarms/{}/test", TestNotificationResponse)
    undrain = EndpointMethod("POST", "nodes/{}/undrain", NodeResponse)
    label_node = EndpointMethod("PUT", "nodes/{}/labels/{}", NodeResponse)
    unlabel_node = EndpointMethod("DELETE", "nodes/{}/labels/{}", NodeResponse)
    folders = EndpointMethod("GET", "folders", HostFolderList)
    set_folder = EndpointMethod("PUT", "folders/{}", HostFolderResponse)
    remove_folder = EndpointMethod("DELETE", "folders/{}", DeletedResourceResponse)
    encrypt = EndpointMethod("POST", "encryption", NodeTrafficEncryptionResponse)
    remove_node = EndpointMethod("DELETE", "nodes/{}", DeletedResourceResponse)
    volumes = EndpointMethod("GET", "volumes", VolumeList)
    volume = EndpointMethod("GET", "volumes/{}", VolumeResponse)
    keep_volume = EndpointMethod("POST", "volumes/{}/keep", AdoptedVolumeResponse)
    delete_volume = EndpointMethod("DELETE", "volumes/{}", DeletedResourceResponse, idempotent=True)
    tokens = EndpointMethod("GET", "tokens", TokenList)
    begin_session = EndpointMethod("POST", "session", LoginLinkResponse)
    create_token = EndpointMethod("POST", "tokens", CreateTokenResponse)
    revoke_token = EndpointMethod("DELETE", "tokens/{}", DeletedResourceResponse)
    routes = EndpointMethod("GET", "routes", RouteList)
    deploys = EndpointMethod("GET", "deploys", DeployList)
    deploy_record = EndpointMethod("GET", "deploys/{}", DeployResponse)
    cancel = EndpointMethod("POST", "deploys/{}/cancel", DeployResponse)
    spawn = EndpointMethod("POST", "tasks/spawn", TaskRunResponse, idempotent=True)
    run = EndpointMethod("GET", "tasks/{}", TaskRunResponse)
    kill = EndpointMethod("DELETE", "tasks/{}", TaskRunResponse)
    images = EndpointMethod("GET", "images", ImageList)
    prune_images = EndpointMethod("POST", "images/prune", PruneImagesResponse)
    secrets = EndpointMethod("GET", "secrets", SecretList)
    secret = EndpointMethod("GET", "secrets/{}", SecretValueResponse)
    delete_secret = EndpointMethod("DELETE", "secrets/{}", DeletedResourceResponse, idempotent=True)
    sources = EndpointMethod("GET", "sources", SourceList)
    source = EndpointMethod("GET", "sources/{}", GitSourceResponse)
    add_source = EndpointMethod("POST", "sources", GitSourceResponse)
    change_source = EndpointMethod("PUT", "sources/{}", GitSourceResponse)
    sync_source = EndpointMethod("POST", "sources/{}/sync", GitSourceResponse)
    set_gates = EndpointMethod("PUT", "sources/{}/gates", GitSourceResponse)
    remove_gates = EndpointMethod("DELETE", "sources/{}/gates", GitSourceResponse)
    approve_commit = EndpointMethod("POST", "sources/{}/approve", GitSourceResponse)
    plan_source = EndpointMethod("POST", "sources/{}/plan", DeployPlanResponse)
    allow_preview = EndpointMethod("POST", "sources/{}/allow", GitSourceResponse)
    set_previews = EndpointMethod("PUT", "sources/{}/previews", GitSourceResponse)
    end_previews = EndpointMethod("DELETE", "sources/{}/previews", GitSourceResponse)
    suspend_source = EndpointMethod("POST", "sources/{}/suspend", GitSourceResponse)
    resume_source = EndpointMethod("POST", "sources/{}/resume", GitSourceResponse)
    source_age_key = EndpointMethod("GET", "sources/{}/key", SourceAgeKey)
    assign_secret = EndpointMethod("PUT", "secrets/{}/source", AssignSecretToSourceResponse)
    make_webhook = EndpointMethod("POST", "sources/{}/webhook", WebhookSecretResponse)
    discard_hotfix = EndpointMethod("POST", "hotfixes/{}/discard", DeletedResourceResponse)
    remove_source = EndpointMethod("DELETE", "sources/{}", DeletedResourceResponse)
    store = EndpointMethod("GET", "store", BackupStoreResponse)
    set_store = EndpointMethod("PUT", "store", SetBackupStoreResponse)
    store_password = EndpointMethod("GET", "store/password", BackupPasswordResponse)
    restore_from_store = EndpointMethod("POST", "store/restore", ClusterRestoreResponse)
    forget_store = EndpointMethod("DELETE", "store", DeletedResourceResponse)
    show_pages = EndpointMethod("GET", "pages", WebUiSettingsResponse)
    set_pages = EndpointMethod("PUT", "pages", WebUiSettingsResponse)
    set_certificates = EndpointMethod("PUT", "certificates", CertificatesResponse)
    forget_certificates = EndpointMethod("DELETE", "certificates", DeletedResourceResponse)
    renew_certificate = EndpointMethod("POST", "certificates/{}/renew", CertificatesResponse)

    def __init__(
        self,
        addresses: Sequence[str],
        token: str,
        ca: bytes | None = None,
        lost: StallDiagnoser | None = None,
        why: str = "",
    ) -> None:
        """Create a client. `ca` is the cluster's CA in PEM format, which verifies non-loopback
        addresses. `lost` explains a stalled read, and `why` is a reason for the audit log; see
        `ApiConnection`.
        """
        self._connection = ApiConnection(addresses, token, ca, lost, why)
        self._api = JsonApiConnection(self._connection)

    async def __aenter__(self) -> Client:
        return self

    async def __aexit__(self, *_: object) -> None:
        await self._connection.close()

    @property
    def response_wait_seconds(self) -> float:
        """Return the seconds spent waiting for the current response to start, or 0 if there is
        none.
        """
        return self._connection.response_wait_seconds

    async def call(self, call: Call[A], *, stale: bool = False) -> A:
        """Send a call and return its response. `stale` accepts a node's local state."""
        return call.decode(await self.download(call, stale=stale))

    async def download(self, call: BaseCall, *, stale: bool = False) -> bytes:
        """Send a call and return the body of its response, without decoding it."""
        return await read_response_body(await self._api.open_call(call, stale=stale))

    def stream(self, call: Stream[A]) -> AsyncGenerator[A, None]:
        """Send a call and yield the data of its events. Raises NoResponseError if it breaks."""
        return _flatten_batches(self.stream_batches(call))

    async def stream_batches(self, call: Stream[A]) -> AsyncGenerator[list[A], None]:
        """Yield events like `stream`, but in batches, which takes far less CPU time."""
        async with aclosing(iter_sse_batches(await self._api.open_call(call))) as batches:
            async for batch in batches:
                yield call.decode_events([message.data for message in batch])

    def start_deploy(self, call: DeployCall, key: str = "") -> AsyncGenerator[DeployEvent, None]:
        """Start a deploy and yield its events until the terminal one, reconnecting after a
        failover.

        `key` is the idempotency key; by default a random one is used.
        """
        request = call.to_http()
        body: msgspec.Struct | None = getattr(call, "body", None)
        return self._api.start_deploy_and_stream_events(
            request.path, body, request.query, key, request.method
        )

    def follow_job(
        self, call: Stream[ProgressEventData]
    ) -> AsyncGenerator[ProgressEventData, None]:
        """Start a drain, a volume move or a backup job, and yield its progress steps, reconnecting
        after a failover.

        The last step's phase is `done` or `failed`.
        """
        key = secrets.token_hex(16)  # retries reuse the key, so they attach to the same job
        return self._api.follow_job_progress(
            lambda: self._api.open_call(call, key=key, retry_timeout_s=STREAM_RECONNECT_TIMEOUT_S)
        )

    def open_session(self, call: OpenExecSession) -> AbstractAsyncContextManager[ExecClientSession]:
        """Open an exec session, to run a command, copy files or forward a port."""
        request = call.to_http()
        return self._connection.open_exec_session(request.path, request.query)

    async def get_raw_response(self, *path: str, params: QueryParams = ()) -> bytes:
        """Send a GET request and return the raw response body. `path` is the segments after /v1."""
        return await self._connection.request("GET", build_api_path(*path), params=params)

    def drain(self, node: str, timeout: str = "") -> AsyncGenerator[ProgressEventData, None]:
        """Drain a node and yield progress steps, reconnecting after a failover.

        The last step's phase is `done` or `failed`. After a reconnect, the steps restart at
        `draining`.
        """
        return self._api.follow_job_progress(
            lambda: self._connection.send_streaming_request_with_retry(
                "POST",
                build_api_path("nodes", node, "drain"),
                params=[("timeout", timeout)] if timeout else [],
                retry_timeout_s=STREAM_RECONNECT_TIMEOUT_S,
            )
        )

    async def move_volume(self, name: str, to: str = "") -> AsyncGenerator[ProgressEventData, None]:
        """Move a volume to another node and yield progress steps, reconnecting after a failover.

        The last step's phase is `done` or `failed`.
        """
        moving = self._api.follow_job_progress(
            lambda: self._connection.send_streaming_request_with_retry(
                "POST",
                build_api_path("volumes", name, "move"),
                params=[("to", to)] if to else [],
                retry_timeout_s=STREAM_RECONNECT_TIMEOUT_S,
            )
        )
        async with aclosing(moving) as steps:
            async for step in steps:
                to = to or step.node  # a retry must name the same target node
                yield step

    async def plan(
        self, files: Mapping[str, str | bytes], options: DeployOptions | None = None
    ) -> DeployPlanResponse:
        """Return the changes that deploying these manifest files would make."""
        return await self._api.send(
            "POST",
            "/v1/plan",
            DeployPlanResponse,
            _build_files_body(files),
            (options or DeployOptions()).to_query_params(),
        )

    async def rehearse(
        self,
        files: Mapping[str, str | bytes],
        options: DeployOptions | None = None,
        told: Callable[[RehearsalReport], None] = lambda _so_far: None,
    ) -> RehearsalReport:
        """Rehearse (simulate) a deploy of these manifest files and return the report.

        The callback `told` receives intermediate results.
        """
        response = await self._api.send_idempotent_streaming_request(
            "/v1/rehearse", _build_files_body(files), (options or DeployOptions()).to_query_params()
        )
        async with aclosing(iter_sse_messages(response)) as stream:
            async for message in stream:
                rehearsal = msgspec.json.decode(message.data, type=RehearsalReport)
                if message.event == "done":
                    return rehearsal
                told(rehearsal)
        raise NoResponseError(
            "the rehearsal was interrupted: the response ended before its result",
            hint="try again, or list the changes with: mill plan",
        )

    def deploy(
        self, files: Mapping[str, str | bytes], options: DeployOptions | None = None, key: str = ""
    ) -> AsyncGenerator[DeployEvent, None]:
        """Deploy manifest files and yield events until the terminal one, reconnecting after a
        failover.

        `key` is the idempotency key; by default a random one is used.
        """
        options = options or DeployOptions()
        return self._api.start_deploy_and_stream_events(
            "/v1/deploy",
            _build_files_body(files),
            [*options.to_query_params(), *([WAIT_PARAM] if options.wait else [])],
            key,
        )

    async def deploy_detached(
        self,
        files: Mapping[str, str | bytes],
        options: DeployOptions | None = None,
        key: str = "",
        told: Callable[[DeployEvent], None] = lambda _event: None,
    ) -> DetachedDeployResponse:
        """Start a deploy and return without waiting for it to finish.

        While the deploy is queued, the callback `told` receives events that name the blocking
        deploys.
        """
        options, key = options or DeployOptions(), key or secrets.token_hex(16)
        try:
            response = await self._api.send_idempotent_streaming_request(
                "/v1/deploy",
                _build_files_body(files),
                [*options.to_query_params(), ("detach", "true")],
                key,
            )
        except RequestRejectedError as refused:
            if not options.wait or refused.status != HTTPStatus.CONFLICT:
                raise
        else:
            try:
                return msgspec.json.decode(await response.aread(), type=DetachedDeployResponse)
            finally:
                await response.aclose()
        async with aclosing(self.deploy(files, options, key)) as events:
            async for event in events:
                if event.step.phase == "started" and event.id is not None:
                    name = event.step.deploy
                    return DetachedDeployResponse(
                        index=event.id, id=name, events=build_api_path("deploys", name, "events")
                    )
                told(event)
        raise AssertionError("internal error: the event stream ended without a final event")

    def restart(self, service: str, *more: str, key: str = "") -> AsyncGenerator[DeployEvent, None]:
        """Replace the containers of one or more services in a single deploy, and yield
        its events.
        """
        return self._api.start_deploy_and_stream_events(
            build_api_path("services", service, "restart"),
            None,
            [*(("also", name) for name in more), WAIT_PARAM],
            key,
        )

    def rollback(
        self,
        service: str,
        to: int | None = None,
        key: str = "",
        *,
        also: Sequence[str] = (),
        hold: bool = False,
        reason: str = "",
    ) -> AsyncGenerator[DeployEvent, None]:
        """Roll back `service` and the services in `also` in a single deploy, and yield its events.

        `hold` also pauses the automatic deploys of their git source.
        """
        body = RollbackServiceRequest(to, hold or msgspec.UNSET, reason or msgspec.UNSET)
        return self._api.start_deploy_and_stream_events(
            build_api_path("services", service, "rollback"),
            body,
            [*(("also", name) for name in also), WAIT_PARAM],
            key,
        )

    def rollback_source(
        self, name: str, to: str = "", key: str = "", *, reason: str = ""
    ) -> AsyncGenerator[DeployEvent, None]:
        """Roll a git source back to an earlier commit, pause its automatic deploys, and yield the
        events.

        `to` is the commit, by default the previous one.
        """
        return self._api.start_deploy_and_stream_events(
            build_api_path("sources", name, "rollback"),
            RollbackSourceRequest(to=to, reason=reason),
            [WAIT_PARAM],
            key,
        )

    def scale(
        self, service: str, replicas: int, key: str = ""
    ) -> AsyncGenerator[DeployEvent, None]:
        """Change a service's replica count with a deploy, and yield its events."""
        return self._api.start_deploy_and_stream_events(
            build_api_path("services", service, "scale"),
            ScaleServiceRequest(replicas),
            [WAIT_PARAM],
            key,
        )

    def remove_services(
        self, services: Sequence[str], key: str = ""
    ) -> AsyncGenerator[DeployEvent, None]:
        """Remove services permanently in a single deploy, and yield its events."""
        first, *more = services
        return self._api.start_deploy_and_stream_events(
            build_api_path("services", first),
            None,
            [*(("also", name) for name in more), WAIT_PARAM],
            key,
            method="DELETE",
        )

    def follow_deploy(self, deploy_id: str, after: int = 0) -> AsyncGenerator[DeployEvent, None]:
        """Yield a deploy's events from log index `after` until it ends, reconnecting after a
        failover.
        """
        return self._api.follow_deploy(deploy_id, after)

    def follow_events(self, after: int | None = None) -> AsyncGenerator[EventRow, None]:
        """Yield cluster events after log index `after`, then new events indefinitely."""
        return self._api.follow_events(after)

    def logs(
        self,
        name: str | Sequence[str],
        *,
        follow: bool = False,
        tail: int = 100,
        previous: bool = False,
        since: str = "",
        until: str = "",
        grep: str = "",
    ) -> AsyncGenerator[LogRow, None]:
        """Stream the log lines of one or more services, tasks, allocations or runs.

        `grep` is a regular expression. With `since` or `until`, ended containers are included.
        Raises NoResponseError if the stream breaks.
        """
        return _flatten_batches(
            self.stream_log_batches(
                name,
                follow=follow,
                tail=tail,
                previous=previous,
                since=since,
                until=until,
                grep=grep,
            )
        )

    def stream_log_batches(
        self,
        name: str | Sequence[str],
        *,
        follow: bool = False,
        tail: int = 100,
        previous: bool = False,
        since: str = "",
        until: str = "",
        grep: str = "",
    ) -> AsyncGenerator[list[LogRow], None]:
        """Stream log lines like `logs`, but in batches, which takes a tenth of the CPU time for
        large logs.
        """
        names = [name] if isinstance(name, str) else name
        params = [("previous", "true")] if previous else []
        params += [(key, value) for key, value in (("until", until), ("grep", grep)) if value]
        if len(names) == 1:
            return self._stream_log_batches(
                build_api_path("logs", names[0]), params, follow, tail, since
            )
        params += [("name", log_name) for log_name in names]
        return self._stream_log_batches("/v1/logs", params, follow, tail, since)

    def stream_access_log(
        self, service: str = "", *, follow: bool = False, tail: int = 100, since: str = ""
    ) -> AsyncGenerator[LogRow, None]:
        """Stream the ingress access log, one row per HTTP request."""
        return _flatten_batches(
            self.stream_access_log_batches(service, follow=follow, tail=tail, since=since)
        )

    def stream_access_log_batches(
        self, service: str = "", *, follow: bool = False, tail: int = 100, since: str = ""
    ) -> AsyncGenerator[list[LogRow], None]:
        """Stream the ingress access log in batches of rows."""
        params = [("service", service)] if service else []
        return self._stream_log_batches("/v1/access", params, follow, tail, since)

    async def _stream_log_batches(
        self, path: str, params: QueryParams, follow: bool, tail: int, since: str
    ) -> AsyncGenerator[list[LogRow], None]:
        params = [*params, ("tail", str(tail))]
        params += [("since", since)] if since else []
        params += [("follow", "true")] if follow else []
        response = await self._connection.send_streaming_request("GET", path, params=params)
        async with aclosing(iter_sse_batches(response)) as batches:
            async for batch in batches:
                yield [_log_row_decoder.decode(message.data) for message in batch]

    def open_exec_session(
        self, alloc: str, params: QueryParams
    ) -> AbstractAsyncContextManager[ExecClientSession]:
        """Open an exec session in an allocation's container, to run a command or copy files.

        `params` are the query parameters of `/v1/exec`.
        """
        return self._connection.open_exec_session(build_api_path("exec", alloc), params)

    def create_image_uploader(self, repository: str, sent: Callable[[int], None]) -> ImagePush:
        """Return an uploader for an image repository in the cluster's registry.

        The callback `sent` receives the size of each uploaded chunk.
        """
        return ImagePush(self._connection, repository, sent)

    async def set_secret(
        self, name: str, value: str | None, registries: Sequence[str] = ()
    ) -> SetSecretResponse:
        """Set a secret. If `value` is None, only set the additional registries that may use it."""
        body = SetSecretRequest(UNSET if value is None else value, tuple(registries))
        return await self._api.send_idempotent(
            "PUT", build_api_path("secrets", name), SetSecretResponse, body
        )

    async def deploy_commit_preview(
        self, source: str, commit: str
    ) -> AsyncGenerator[DeployEvent, None]:
        """Deploy a temporary preview of a commit, and yield its events.

        Closing the generator removes the preview, and removing the preview ends the generator.
        """
        response = await self._connection.send_streaming_request_with_retry(
            "POST",
            build_api_path("sources", source, "try"),
            params=[("commit", commit)],
            retry_timeout_s=STREAM_RECONNECT_TIMEOUT_S,
        )
        async with aclosing(iter_sse_messages(response)) as stream:
            async for message in stream:
                yield decode_deploy_event(message)

    async def backup(self, passphrase: str, *, stale: bool = False) -> bytes:
        """Return a cluster backup, encrypted with the passphrase."""
        params = [("stale", "ok")] if stale else []
        return await self._connection.request(
            "GET", "/v1/backup", params=params, headers=_passphrase_header(passphrase)
        )

    async def restore(self, data: bytes, passphrase: str) -> ClusterRestoreResponse:
        """Restore a cluster backup. The cluster must be empty."""
        headers = {"content-type": "application/octet-stream", **_passphrase_header(passphrase)}
        response = await self._connection.request("POST", "/v1/restore", body=data, headers=headers)
        return msgspec.json.decode(response, type=ClusterRestoreResponse)

    def run_volume_backup_job(
        self, volume: str, work: str, snapshot: str = "", *, from_volume: str | None = None
    ) -> AsyncGenerator[ProgressEventData, None]:
        """Back up, restore or verify a volume, and yield progress steps, reconnecting after a
        failover.

        `work` is `backup`, `restore` or `verify`. The last step's phase is `done` or `failed`.
        With `from_volume`, a restore reads a backup of that volume instead.
        """
        params = [("at", snapshot)] if snapshot else []
        params += [] if from_volume is None else [("from", from_volume)]
        key = secrets.token_hex(16)  # retries reuse the key, so they attach to the same job
        return self._api.follow_job_progress(
            lambda: self._api.send_idempotent_streaming_request(
                build_api_path("volumes", volume, work), None, params, key
            )
        )

    # Earlier names, which scripts may use.
    waiting_s = response_wait_seconds
    read = get_raw_response
    log_blocks = stream_log_batches
    requests = stream_access_log
    request_blocks = stream_access_log_batches
    visit = open_exec_session
    pushing = create_image_uploader
    try_commit = deploy_commit_preview
    volume_job = run_volume_backup_job
    remove = remove_services


def _build_files_body(files: Mapping[str, str | bytes]) -> ManifestFilesRequest:
    return ManifestFilesRequest(
        {name: text for name, text in files.items() if isinstance(text, str)},
        {name: data for name, data in files.items() if isinstance(data, bytes)},
    )


def _passphrase_header(passphrase: str) -> dict[str, str]:
    return {"mill-passphrase": quote(passphrase, safe="")}


async def _flatten_batches(
    blocks: AsyncGenerator[list[A], None],
) -> AsyncGenerator[A, None]:
    async with aclosing(blocks):
        async for rows in blocks:
            for row in rows:
                yield row


_log_row_decoder = msgspec.json.Decoder(LogRow)


# Earlier names, which scripts may import.
Refused = RequestRejectedError
NoAnswer = NoResponseError
