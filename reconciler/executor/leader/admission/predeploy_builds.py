"""Builds that run before their deploy exists, so that they delay no other deploy.

Such a build lasts only as long as its request to the leader, which also answers all reads. So it is
tracked in the leader's memory, not in the log, and is shown as a deploy with the id `b-…`.
"""

from __future__ import annotations

import asyncio
import secrets
from collections.abc import AsyncGenerator, Awaitable, Callable, Iterator
from contextlib import contextmanager

from msgspec.structs import replace

from reconciler.errors import Conflict, MillError
from reconciler.executor.leader.admission.deploy_commands import AdmittedDeploy
from reconciler.executor.requests import PreDeployBuildFailedError, PreDeployMessage
from reconciler.fsm.events import BuildOutputEvent
from reconciler.fsm.state_records import Deploy, DeployFailure, DeployTrigger
from reconciler.language.spec import Workload

MAX_FINISHED_BUILDS = 50
"""Finished builds that the leader remembers."""
MAX_MESSAGES = 2_000
"""Output lines of a build that are kept for `mill deploy-show -f`."""

ProgressCallback = Callable[[PreDeployMessage], None]
BuildImageFunction = Callable[[Workload, DeployTrigger, ProgressCallback, str], Awaitable[str]]
"""Builds an image under a build id, and returns its digest. Raises PreDeployBuildFailedError."""


class PreDeployBuildRegistry:
    """The leader's in-memory list of running and recently finished image builds that precede their
    deploys.
    """

    def __init__(self) -> None:
        self._builds: dict[str, PreDeployBuild] = {}

    def add(self, build: PreDeployBuild) -> None:
        self._builds[build.id] = build
        finished = [old.id for old in self._builds.values() if old.is_finished]
        for build_id in finished[:-MAX_FINISHED_BUILDS]:
            del self._builds[build_id]

    def get(self, build_id: str) -> PreDeployBuild | None:
        return self._builds.get(build_id)

    def list_as_deploy_records(self) -> list[Deploy]:
        """Return the builds that have not become a deploy, newest first."""
        return [build.record for build in reversed(self._builds.values()) if not build.deploy_id]

    def build_ids_by_deploy(self) -> dict[str, str]:
        """Map each deploy that began as one of these builds to the id of that build."""
        return {build.deploy_id: build.id for build in self._builds.values() if build.deploy_id}


class PreDeployBuild:
    """Tracks the image builds of one deploy request, until its deploy is recorded in the Raft log.

    `digests` maps the images built so far to their digests.
    """

    def __init__(
        self,
        builds: PreDeployBuildRegistry,
        build: BuildImageFunction,
        on_progress: ProgressCallback,
        now_ms: Callable[[], int],
    ) -> None:
        self.id = f"b-{secrets.token_hex(3)}"
        self.record = Deploy(
            id=self.id, changes=(), origin=DeployTrigger(), started_ms=0, deadline_ms=0
        )
        self.digests: dict[str, str] = {}
        self.deploy_id = ""
        self._is_starting = False
        self._builds = builds
        self._build = build
        self._on_progress = on_progress
        self._now_ms = now_ms
        self._messages: list[PreDeployMessage] = []
        self._changed = asyncio.Event()
        self._request: asyncio.Future[str]

    @property
    def is_finished(self) -> bool:
        return bool(self.deploy_id) or self.record.is_finished

    def report_progress(self, message: PreDeployMessage) -> None:
        """Send a progress message to the client, and to everyone who follows the build."""
        self._on_progress(message)
        if len(self._messages) < MAX_MESSAGES or not isinstance(message, BuildOutputEvent):
            self._messages.append(message)
            self._notify()

    async def run(self, request: Awaitable[str]) -> str:
        """Wait for the deploy request to finish its builds and start, and return the deploy's id.

        Raises PreDeployBuildFailedError if a build fails or is cancelled.
        """
        self._request = asyncio.ensure_future(request)
        try:
            self.deploy_id = await self._request
        except asyncio.CancelledError:
            task = asyncio.current_task()
            if self.record.failure is None or (task is not None and task.cancelling()):
                raise
            raise PreDeployBuildFailedError(self.record.failure) from None
        except PreDeployBuildFailedError as error:
            self._fail(error.failure)
            raise
        except MillError as error:
            self._fail(DeployFailure(reason=error.what, has_external_cause=True))
            raise
        finally:
            self._fail(DeployFailure(reason="its request was interrupted", cancelled=True))
            self._notify()
        return self.deploy_id

    async def build_images(self, admitted: AdmittedDeploy) -> None:
        """Build all images that the deploy lacks, concurrently."""
        self.update_planned_changes(admitted)
        self._builds.add(self)
        specs = {spec.image: spec for spec in reversed(admitted.unbuilt_specs)}
        tasks = [
            asyncio.ensure_future(
                self._build(spec, admitted.start.origin, self.report_progress, self.id)
            )
            for spec in specs.values()
        ]
        try:
            self.digests.update(zip(specs, await asyncio.gather(*tasks), strict=True))
        finally:
            for task in tasks:
                task.cancel()
            await asyncio.gather(*tasks, return_exceptions=True)

    def update_planned_changes(self, admitted: AdmittedDeploy) -> None:
        """Copy the request's latest planned changes into the deploy record that users see for this
        build.
        """
        start = admitted.start
        self.record = replace(
            self.record,
            changes=start.changes,
            tasks=start.tasks,
            alarms=start.alarms,
            log_exports=start.log_exports,
            origin=start.origin,
            stack=start.stack,
            started_ms=self.record.started_ms or self._now_ms(),
        )

    @contextmanager
    def prevent_cancellation(self) -> Iterator[None]:
        """Reject cancellation while the deploy is written to the log, which cannot be undone."""
        self._is_starting = True
        try:
            yield
        finally:
            self._is_starting = False

    def cancel(self) -> None:
        """Stop the build and fail its request. Raises Conflict if it is too late for that."""
        if self.is_finished or self._is_starting or self._request.done():
            raise Conflict(
                f"cannot cancel {self.id}: the build has finished",
                hint="find its deploy with: mill deploys",
            )
        self._fail(DeployFailure(reason="cancelled", cancelled=True))
        self._request.cancel()

    async def stream_progress(self) -> AsyncGenerator[PreDeployMessage | str]:
        """Yield all progress messages, then the deploy's id. Raises PreDeployBuildFailedError on
        failure.
        """
        position = 0
        while position < len(self._messages) or not self.is_finished:
            if position < len(self._messages):
                yield self._messages[position]
                position += 1
            else:
                await self._changed.wait()
        if self.record.failure is not None:
            raise PreDeployBuildFailedError(self.record.failure)
        yield self.deploy_id

    def _fail(self, failure: DeployFailure) -> None:
        """Record the failure, unless the build has finished already."""
        if not self.is_finished:
            self.record = replace(
                self.record,
                failure=failure,
                ended_ms=self._now_ms(),
                outcome="cancelled" if failure.cancelled else "rolled_back",
            )

    def _notify(self) -> None:
        self._changed.set()
        self._changed = asyncio.Event()
