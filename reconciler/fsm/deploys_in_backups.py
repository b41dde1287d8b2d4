"""Carry the deploys of git sources through a backup, because their releases are derived from them.

Without these records, a rolled-back version would deploy again, a commit would pass a watch that it
never completed, and a rollback would have no target.
"""

from __future__ import annotations

from collections.abc import Callable, Container

from msgspec.structs import replace

from reconciler.fsm.deploy_ids import make_restored_id
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, EncryptedText, Service, SourceDeployHold

RELEASE_HISTORY_FORMAT = 12
"""The first data format whose backups have the deploys of sources."""


def list_sources_of_deploy(deploy: Deploy) -> set[str]:
    """Return the sources whose history includes a deploy."""
    owners = {deploy.origin.source, deploy.hold.source if deploy.hold else ""}
    return (owners | {change.owner for change in deploy.changes + deploy.tasks}) - {"", "manual"}


def select_deploys_to_carry(state: State) -> dict[str, Deploy]:
    """Return the deploys of sources that have switched, failed or ended, by their present ids."""
    sources = state.sources.keys() - state.preview_sources.keys()
    return {
        key: deploy
        for key, deploy in state.deploys.items()
        if (deploy.is_finished or deploy.committed or deploy.failure)
        and not sources.isdisjoint(list_sources_of_deploy(deploy))
    }


def extract_deploys(state: State) -> dict[str, Deploy]:
    """Return the deploys for a backup: with new ids, ended, and no longer watched."""
    carried = select_deploys_to_carry(state)
    deploys = (
        replace(
            _end_deploy(_interrupt_watch(deploy)),
            id=make_restored_id(deploy.id),
            reverts=make_restored_id(deploy.reverts),
            reverted_by=make_restored_id(deploy.reverted_by),
            hold=with_restored_release_id(deploy.hold),
            removed=tuple(with_restored_deploy_ids(item, carried) for item in deploy.removed),
            key="",
            replaced_versions=None,
            inherited={name: make_restored_id(key) for name, key in deploy.inherited.items()},
        )
        for deploy in carried.values()
    )
    return {deploy.id: deploy for deploy in deploys}


def _interrupt_watch(deploy: Deploy) -> Deploy:
    if deploy.handover:
        return replace(deploy, handover=replace(deploy.handover, until_ms=0, heir=""))
    if not deploy.watch_until_ms:
        return deploy
    return replace(
        deploy,
        watch_until_ms=0,
        before=(),
        before_tasks=(),
        watch_ended_early=True,
        watch_interruption=""
        if deploy.has_default_watch
        else "the cluster was restored from a backup",
        resumed_watch=None,
    )


def _end_deploy(deploy: Deploy) -> Deploy:
    if deploy.is_finished:
        return deploy
    deploy = replace(deploy, ended_ms=deploy.started_ms, stack=None)
    if deploy.committed:
        return replace(deploy, outcome="deployed")
    is_cancelled = deploy.failure is not None and deploy.failure.cancelled
    return replace(deploy, outcome="cancelled" if is_cancelled else "rolled_back")


def find_restored_id(deploy_id: str, carried: Container[str]) -> str:
    """Return a deploy's id after a restore, or "" if the backup does not hold that deploy."""
    return make_restored_id(deploy_id) if deploy_id in carried else ""


def with_restored_deploy_ids(service: Service, carried: Container[str]) -> Service:
    """Return a service whose revisions name their deploys as a restored cluster does."""
    revisions = (replace(r, deploy=find_restored_id(r.deploy, carried)) for r in service.revisions)
    return replace(service, revisions=tuple(revisions))


def with_restored_release_id(hold: SourceDeployHold | None) -> SourceDeployHold | None:
    """Return a hold that names its target as a restored cluster does."""
    return hold and replace(
        hold, release=make_restored_id(hold.release), deploy=make_restored_id(hold.deploy)
    )


def reencrypt_deploys(
    deploys: dict[str, Deploy], reencrypt: Callable[[str, EncryptedText], EncryptedText]
) -> dict[str, Deploy]:
    """Re-encrypt the secret values that failed deploys keep in order to be recognized again."""
    return {
        key: replace(
            deploy,
            secrets=tuple(
                replace(change, value=change.value and reencrypt(change.name, change.value))
                for change in deploy.secrets
            ),
        )
        for key, deploy in deploys.items()
    }
