"""Reject the API calls that would let a recovery drill affect anything outside its cluster."""

from __future__ import annotations

from reconciler.api.calls import alarms, backups, certificates, cluster_file, sources, web_ui
from reconciler.errors import Conflict
from reconciler.fsm.state import State

_FORBIDDEN_ACTIONS: dict[tuple[str, str], str] = {
    (call.route.method, call.route.path): action
    for call, action in (
        (backups.FinishRestore, "finish the restore"),
        (backups.RestoreClusterFromFile, "restore a file"),
        (backups.RestoreClusterFromStore, "restore without --from and --drill"),
        (backups.SetBackupStore, "set the backup store"),
        (backups.UnsetBackupStore, "unset the backup store"),
        (backups.BackUpVolume, "back up a volume"),
        (alarms.SendTestNotification, "send a notification"),
        (certificates.ConfigureAcme, "contact an ACME server"),
        (certificates.RenewCertificate, "order a certificate"),
        (cluster_file.ApplyClusterFile, "apply a cluster file"),
        (sources.AddSource, "add a source"),
        (sources.ReleaseCommit, "release a commit"),
        (sources.ResumeSource, "resume a source"),
        (sources.SyncSource, "sync a source"),
        (web_ui.SetUiSettings, "change the sign-on"),
    )
}


def check_call_is_allowed_in_drill(method: str, path: str, state: State) -> None:
    """Raise Conflict if the cluster is a drill and the call reaches beyond it."""
    if action := _FORBIDDEN_ACTIONS.get((method, path)):
        check_is_no_drill(state, action)


def check_is_no_drill(state: State, action: str) -> None:
    """Raise Conflict if the cluster is a drill. `action` is a verb phrase."""
    if state.drill:
        raise Conflict(
            f"cannot {action}: this cluster is a drill, which affects nothing outside itself",
            hint="for a real recovery, create a new cluster and restore it without --drill",
        )
