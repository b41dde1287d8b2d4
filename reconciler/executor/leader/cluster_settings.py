"""Export the cluster's settings in the terms of the cluster file, and find its drift. Pure."""

from __future__ import annotations

from collections.abc import Iterator, Mapping

from reconciler.errors import Unprocessable
from reconciler.executor.leader.certificates.acme_configuration import ACME_DIRECTORY_ALIASES
from reconciler.fsm.cluster_file import ClusterSettings, SettingValue
from reconciler.fsm.state import State
from reconciler.fsm.state_records import (
    UI_ROLES,
    AccessRule,
    AcmeAccount,
    PreviewSettings,
    ReleaseGates,
    Source,
    UiSettings,
)
from reconciler.git.forges.commit_status_reporter import detect_forge
from reconciler.language.value_formatting import format_duration
from reconciler.plan.cluster_file.changes import SettingChange, diff_settings
from reconciler.plan.cluster_file.settings import (
    SOURCE_FIELD_BY_ATTRIBUTE,
    BlockPath,
    omit_defaults,
    sort_blocks,
)

_Values = Mapping[str, SettingValue]
_BLOCKS_THAT_MAY_BE_EMPTY = ("cluster", "source")


def export_settings(state: State) -> ClusterSettings:
    """Return every setting that differs from its default. None of them is a secret."""
    return {
        path.key: values
        for path, all_values in _iter_blocks(state)
        if (values := omit_defaults(path.kind, all_values))
        or path.kind in _BLOCKS_THAT_MAY_BE_EMPTY
    }


def find_drift(state: State) -> list[SettingChange]:
    """Return the changes to the settings since the last cluster file was applied, if one was."""
    file = state.cluster_file
    if file is None:
        return []
    # A value that the file had to state may have become the default since.
    applied = {
        path.key: omit_defaults(path.kind, file.settings[path.key])
        for path in sort_blocks(file.settings)
    }
    return list(diff_settings(applied, export_settings(state)))


def format_hosted_url(source: str) -> str:
    return f"mill://{source}"


def _iter_blocks(state: State) -> Iterator[tuple[BlockPath, _Values]]:
    yield BlockPath("cluster"), {"store": state.store.location if state.store else ""}
    if state.acme:
        yield BlockPath("certificates"), _export_certificates(state.acme)
    yield BlockPath("ui"), _export_ui(state.ui_settings)
    for rule in state.ui_settings.access:
        yield BlockPath("access", rule.grant.rule), _export_access_rule(rule)
    labels = state.absent_nodes | {name: node.labels for name, node in state.nodes.items()}
    for name in labels:
        yield BlockPath("node", name), {"labels": labels[name]}
    for name, folder in state.folders.items():
        yield (
            BlockPath("folder", name),
            {
                "path": folder.path,
                "mount": folder.mount,
                "nodes": folder.nodes,
                "for": folder.workloads,
            },
        )
    for name, mirrors in state.registry_mirrors.items():
        yield BlockPath("registry", name), {"mirrors": mirrors}
    for name, source in state.sources.items():
        if name in state.preview_sources:
            continue
        yield BlockPath("source", name), _export_source(state, source)
        yield BlockPath("variables", name), dict(source.variables)
        if source.gates:
            yield BlockPath("gate", name), _export_gates(source.gates)
        if name in state.previews:
            yield BlockPath("previews", name), _export_previews(state.previews[name])


def _export_certificates(account: AcmeAccount) -> _Values:
    aliases = {url: alias for alias, url in ACME_DIRECTORY_ALIASES.items()}
    return {
        "authority": aliases.get(account.directory, account.directory),
        "email": account.contact,
        "agree_tos": True,  # no account is registered without it
        "public_ip": account.addresses,
        "dns_task": account.dns_task,
        "ca_file": account.root,
        "profile": account.profile,
    }


def _export_ui(pages: UiSettings) -> _Values:
    values: dict[str, SettingValue] = {"host": pages.host}
    if provider := pages.sign_in:
        values |= {
            "issuer": provider.issuer,
            "client_id": provider.client,
            "secret": provider.secret,
            "claim": provider.claim,
            "scope": provider.scopes,
        }
        for role in UI_ROLES:
            values[role] = tuple(value for granted, value in provider.roles if granted == role)
    return values


def _export_access_rule(rule: AccessRule) -> _Values:
    return {
        "group": rule.groups,
        "project": rule.grant.projects,
        "environment": rule.grant.environments,
        "no_exec": rule.grant.no_exec,
        "approve": rule.grant.approves,
    }


def _export_source(state: State, source: Source) -> _Values:
    values: dict[str, SettingValue] = {
        attribute: getattr(source, field) for attribute, field in SOURCE_FIELD_BY_ATTRIBUTE.items()
    }
    values["poll"] = format_duration(source.poll_ms)
    if source.url == format_hosted_url(source.name):
        values["url"] = ""
        if repository := state.repositories.get(source.name):
            values["object_format"] = repository.object_format
    if source.forge_kind and _is_forge_detected(source, source.forge_kind):
        values["forge_url"] = ""
        if _is_forge_detected(source, ""):
            values["forge"] = ""
    return values


def _is_forge_detected(source: Source, kind: str) -> bool:
    """Return True if the source's URL, and `kind` if given, imply its forge settings."""
    try:
        return detect_forge(source.url, kind, "") == (source.forge_kind, source.forge_url)
    except Unprocessable:
        return False


def _export_gates(gates: ReleaseGates) -> _Values:
    return {
        "checks": gates.checks,
        "after": gates.after,
        "after_requests": gates.after_requests,
        "window": (gates.window, *gates.more_windows) if gates.window else (),
        "timezone": gates.timezone,
        "approval": gates.approval,
        "approvers": gates.approvers,
        "protected": gates.protected,
    }


def _export_previews(previews: PreviewSettings) -> _Values:
    return {
        "host": f"*.{previews.host}",
        "branches": previews.branches,
        "max": previews.max_previews,
        "lifetime": format_duration(previews.lifetime_ms),
        "secrets": previews.secrets,
        "volumes": "backup" if previews.copies_data else "empty",
        "max_capacity": previews.room_percent,
        "tls_secret": previews.tls_secret,
        "auth": previews.auth,
        "auth_except": previews.auth_except,
    }
