"""Create and remove previews: seed their volumes from backups, deploy them, and clean them up."""

from __future__ import annotations

import asyncio
from collections.abc import Callable, Mapping

import msgspec
import structlog
from msgspec.structs import replace

from reconciler.errors import Unavailable, Unprocessable
from reconciler.executor.leader.admission.deploy_operations import DeployOperations
from reconciler.executor.leader.admission.manifest_parser_pool import ParserPool
from reconciler.executor.leader.admission.preview_removal import remove_preview
from reconciler.executor.leader.admission.source_resources import can_seed_preview_from
from reconciler.executor.requests import DeployRequest
from reconciler.fsm import commands as c
from reconciler.fsm.apply_sources import git_ref_display_name
from reconciler.fsm.state import State
from reconciler.fsm.state_records import VolumeBackups
from reconciler.language.preview_rewriting import PreviewNamespace, rewrite_for_preview
from reconciler.language.project_rewriting import rewrite_for_project
from reconciler.language.spec import Manifest
from reconciler.ledger.replicated_state import Ledger
from reconciler.plan.capacity import choose_preview_volume_node

log = structlog.get_logger()


def preview_namespace(state: State, name: str) -> PreviewNamespace:
    """Return the settings that isolate a preview environment from production: its names, domain,
    secrets and share of capacity.
    """
    preview = state.preview_sources[name]
    previews = state.previews[preview.parent_source]
    parent = state.sources[preview.parent_source]
    return PreviewNamespace(
        name=name,
        parent_source=preview.parent_source,
        slug=preview.slug,
        ref=git_ref_display_name(preview.ref),
        domain=previews.host,
        secrets=previews.secrets,
        tls_secret=previews.tls_secret,
        capacity_percent=previews.room_percent,
        environment=parent.environment,
        shared_secrets=parent.shared_secrets,
    )


def preview_variables(namespace: PreviewNamespace, commit: str) -> dict[str, str]:
    """Return the preview variables that a manifest can use by declaring them."""
    return {
        "preview": namespace.slug,
        "preview_branch": namespace.ref,
        "preview_host": namespace.host,
        "preview_commit": commit,
    }


class PreviewOperations(msgspec.Struct, frozen=True):
    """Deploys and removes previews (temporary environments for git branches), on the leader.

    `free_disk_bytes` returns the free disk space of each connected node.
    """

    ledger: Ledger
    deploys: DeployOperations
    parser_pool: ParserPool
    new_id: Callable[[], str]
    free_disk_bytes: Callable[[], Mapping[str, int]]

    async def start(self, request: DeployRequest) -> str:
        """Seed the preview's volumes if configured, then deploy the commit and return the deploy's
        id.
        """
        name = request.owner
        state = self.ledger.state
        namespace = preview_namespace(state, name)
        request = replace(
            request,
            preview=namespace,
            variables={**request.variables, **preview_variables(namespace, request.origin.commit)},
        )
        if state.previews[namespace.parent_source].copies_data:
            reading = await self.parser_pool.parse_manifest(request.files, request.variables, name)
            if not reading.problems:
                reading = await asyncio.to_thread(rewrite_for_project, reading)
                rewritten = await asyncio.to_thread(rewrite_for_preview, reading, namespace)
                if not rewritten.problems:
                    await self._seed_volumes(request, rewritten.reading.manifest, rewritten.volumes)
        return await self.deploys.start(request)

    async def _seed_volumes(
        self, request: DeployRequest, manifest: Manifest, volumes: Mapping[str, str]
    ) -> None:
        """Restore each new preview volume from the backup of its production volume, if there is
        one.
        """
        state = self.ledger.state
        name = request.owner
        parent = state.sources[state.preview_sources[name].parent_source]
        new = {
            volume: original
            for volume, original in volumes.items()
            if volume not in state.volumes
            and state.backups.get(original, VolumeBackups()).newest_snapshot
            and can_seed_preview_from(state, parent, original)
        }
        if not new or state.store is None:
            return
        for volume in () if request.retry else new:
            self._check_not_cancelled(name, volume)
        # Avoid a restore for a deploy that would be refused. A plan would only list its obstacles.
        await self.deploys.admission.admit(state, request)
        node = choose_preview_volume_node(
            state,
            name,
            manifest,
            sum(
                newest.bytes
                for original in new.values()
                if (newest := state.backups[original].newest_snapshot)
            ),
            self.free_disk_bytes(),
            self.deploys.admission.find_suspects(),
        )
        for volume, original in new.items():
            await self._restore_volume(request, volume, original, node)

    def _check_not_cancelled(self, preview: str, volume: str) -> None:
        """Raise Unprocessable if a user has cancelled the last seeding of a volume."""
        backups = self.ledger.state.backups.get(volume, VolumeBackups())
        last = backups.last
        if backups.job is None and last and last.kind == "restore" and last.cancellation:
            raise Unprocessable(
                f"cannot initialize volume {volume}: its restore was {last.cancellation.reason}",
                hint=f"start it again with: mill git sync {preview} --retry",
            )

    async def _restore_volume(
        self, request: DeployRequest, volume: str, original: str, node: str
    ) -> None:
        """Restore a preview volume from the backup of `original`.

        Raises Unavailable on failure, so that the source retries with backoff.
        """
        name = request.owner
        running_job = self.ledger.state.backups.get(volume, VolumeBackups()).job
        source = self.ledger.state.backups[original]
        job = running_job.id if running_job else self.new_id()
        if running_job is None:
            log.info("preview_filled", preview=name, volume=volume, like=original)
            await self.ledger.propose_command(
                c.BeginBackupJob(
                    job=job,
                    kind="restore",
                    volume=volume,
                    node=node,
                    location=source.location,
                    secret=source.secret,
                    like=original,
                    preview=name,
                )
            )
        state = await self.ledger.wait_until(
            lambda current: (backups := current.backups.get(volume)) is None or backups.job is None
        )
        last = state.backups.get(volume, VolumeBackups()).last
        if last is None or last.error:
            self._check_not_cancelled(name, volume)
            raise Unavailable(
                f"cannot initialize volume {volume} from the backup of {original}: "
                f"{last.error if last else 'the restore was abandoned'}",
                hint="use empty volumes instead: mill git previews "
                f"{request.preview.parent_source if request.preview else 'NAME'} --volumes empty",
            )

    async def remove(self, name: str) -> None:
        """Remove a preview's services, then its volumes and its record. Raises MillError if
        blocked.
        """
        await remove_preview(self.ledger, self.deploys.start, name)
