"""Authorize changes to log exports, which can send every service's logs and a secret to any URL."""

from __future__ import annotations

from collections.abc import Iterator
from fnmatch import fnmatchcase

from reconciler.errors import Conflict, MillError, NotFound
from reconciler.executor.leader.admission.authorization import ManifestForbiddenError
from reconciler.executor.requests import DeployRequest
from reconciler.fsm.secret_encryption import generated_secret_names
from reconciler.fsm.state import State
from reconciler.fsm.token_scopes import UNLIMITED, Scopes
from reconciler.language.read import ManifestReadResult
from reconciler.language.source_text_and_errors import Problem
from reconciler.language.spec import LOG_EXPORT_PREFIX, LogExportSpec, Manifest
from reconciler.plan.diff import MANUAL_OWNER


class LogExportForbiddenError(MillError):
    """A token that is limited to services or to a project tried to remove a log export (403)."""

    problem_type = "log-export-forbidden"
    status = 403

    def __init__(self, name: str) -> None:
        super().__init__(
            f"cannot remove log export {name}: it covers services outside the scope of this token",
            hint="ask an admin to remove it; to keep it, deploy without --prune",
        )


def find_invalid_log_exports(
    reading: ManifestReadResult, state: State, request: DeployRequest
) -> Iterator[Problem]:
    """Yield problems for log exports that a limited token or source defines, or whose secret is
    missing or internal.
    """
    source = state.sources.get(request.owner)
    for spec in reading.manifest.log_exports:
        if request.scopes != UNLIMITED or (source and source.services):
            yield reading.field_position(spec.qualified_name).to_problem(
                f"log export {spec.name} covers services outside the scope of this token or source",
                "move it to another manifest, and ask an admin to deploy that",
            )
            continue
        for header, name in spec.secret_uses:
            position = reading.field_position(spec.qualified_name, _name_field(spec, header))
            if name not in state.secrets:
                yield position.to_problem(
                    f"secret {name} not found", f"set it first: mill secret set {name}"
                )
            elif name in generated_secret_names(state):
                yield position.to_problem(
                    f"secret `{name}` is an internal key and cannot be used by a log export",
                    "create a secret with a different name and use that instead",
                )


def _name_field(spec: LogExportSpec, header: str) -> str:
    return "auth" if spec.auth and header == "authorization" else f"headers.{header}"


def check_log_export_secrets(
    reading: ManifestReadResult, state: State, request: DeployRequest
) -> None:
    """Raise a 403 error if a manual deploy by a non-admin would send a secret to a new URL.

    A git source may send it, because only an admin can add one that is not limited to services.
    """
    if request.privileged or request.owner in state.sources:
        return
    # The header counts too, because a receiver or a proxy may log other headers.
    approved = {
        (export.spec.url, *use)
        for export in state.log_exports.values()
        for use in export.spec.secret_uses
    }
    problems = [
        reading.field_position(spec.qualified_name, _name_field(spec, header)).to_problem(
            f"log export {spec.name} would send secret {name} to a new URL: this requires a "
            "token with the admin role, as does moving the secret to another header",
            "ask an admin to deploy it first",
        )
        for spec in reading.manifest.log_exports
        for header, name in spec.secret_uses
        if (spec.url, header, name) not in approved
    ]
    if problems:
        raise ManifestForbiddenError(problems)


def qualify_log_export_name(name: str, state: State) -> str:
    """Return the qualified name if `name` belongs to a log export and to nothing else."""
    is_shared = name in state.services or name in state.tasks or name in state.alarms
    return LOG_EXPORT_PREFIX + name if name in state.log_exports and not is_shared else name


def check_log_export_removable(qualified_name: str, state: State, scopes: Scopes) -> None:
    """Raise NotFound, LogExportForbiddenError or Conflict unless the caller may delete it."""
    name = qualified_name.removeprefix(LOG_EXPORT_PREFIX)
    export = state.log_exports.get(name)
    if export is None:
        raise NotFound(f"log export {name} not found", hint="list them with: mill status")
    if scopes != UNLIMITED:
        raise LogExportForbiddenError(name)
    if export.owner != MANUAL_OWNER:
        raise Conflict(
            f"cannot delete log export {name}: it is managed by source {export.owner}",
            hint="remove it from the repository",
        )


def list_log_export_warnings(manifest: Manifest, state: State) -> Iterator[str]:
    """Yield a warning for each receiver and selected service that does not exist."""
    services = {*state.services, *(spec.name for spec in manifest.services)}
    workloads = {*services, *state.tasks, *(spec.name for spec in manifest.tasks)}
    for spec in manifest.log_exports:
        if spec.receiver_service and spec.receiver_service not in services:
            yield (
                f"log export {spec.name} sends to service {spec.receiver_service}, "
                "which does not exist"
            )
        for pattern in spec.services:
            if pattern != "*" and not any(fnmatchcase(name, pattern) for name in workloads):
                yield f"log export {spec.name} selects {pattern}, which matches no service or task"
