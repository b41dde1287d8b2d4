"""Run the handlers of a cluster file's commands on a copy of the state."""

from __future__ import annotations

import asyncio
import dataclasses
import hmac
from collections.abc import Iterator, Mapping, Sequence
from typing import NamedTuple

from msgspec.structs import replace

from reconciler.api.calls import BaseCall, sources
from reconciler.api.calls import backups as backup_calls
from reconciler.api.server.auth import check_token_may_call_endpoint
from reconciler.api.server.cluster_file.block_calls import build_block_calls
from reconciler.api.server.endpoint_definitions import Endpoint, RequestContext
from reconciler.api.server.gate_permissions import list_unknown_approver_warnings
from reconciler.api.server.sign_on_sessions import OWN_TOKEN_ENDS_MESSAGE
from reconciler.api.types.sources import GitSourceResponse
from reconciler.api.types.tokens import WebUiSettingsResponse
from reconciler.api.types.volumes import SetBackupStoreResponse
from reconciler.errors import MillError, NotFound, Unprocessable
from reconciler.executor.leader.volumes.backup_operations import (
    BackupPasswordMismatchError,
    generate_backup_password,
)
from reconciler.fsm import commands as c
from reconciler.fsm.apply_placement import MAX_LABELS_PER_NODE
from reconciler.fsm.certificate_hosts import certificate_secret_names
from reconciler.fsm.cluster_file import ClusterSettings
from reconciler.fsm.source_passwords import list_password_settings
from reconciler.fsm.state import State
from reconciler.language.placement_settings import LABEL_HINT, LABEL_RE
from reconciler.ledger.draft_ledger import DraftLedger
from reconciler.plan.cluster_file.read import ClusterFileReadResult
from reconciler.plan.cluster_file.settings import (
    BlockPath,
    iter_named_secrets,
    omit_defaults,
    sort_blocks,
)


def find_blocks_to_run(current: ClusterSettings, stated: ClusterSettings) -> list[BlockPath]:
    """Return the blocks that the file states differently from the export.

    The others are not validated again, so that a broken setting blocks no change to another one.
    """
    paths = (
        BlockPath("source", path.name) if path.kind == "variables" else path
        for path in sort_blocks(current, stated)
        if omit_defaults(path.kind, stated.get(path.key, {})) != current.get(path.key, {})
        or (path.kind == "source" and (path.key in stated) != (path.key in current))
    )
    # Removing a source removes its gates and previews too.
    return [
        path
        for path in dict.fromkeys(paths)
        if path.kind not in ("gate", "previews") or BlockPath("source", path.name).key in stated
    ]


class MissingSecret(NamedTuple):
    """An attribute that names a secret which the cluster lacks."""

    path: BlockPath
    attribute: str
    name: str

    @property
    def is_certificate(self) -> bool:
        """True if the name may stand for two secrets. The command that sets the attribute does not
        require them to exist.
        """
        return self.attribute == "tls_secret"


def iter_missing_secrets(state: State, file: ClusterFileReadResult) -> Iterator[MissingSecret]:
    for path in sort_blocks(file.settings):
        for attribute, name in iter_named_secrets(path.kind, file.settings[path.key]):
            item = MissingSecret(path, attribute, name)
            is_pair = item.is_certificate and certificate_secret_names(state.secrets, name)
            if name not in state.secrets and not is_pair:
                yield item


class SettingsDraft:
    """The state after some blocks of a cluster file, and the commands that lead to it.

    With `is_dry_run`, no handler contacts another server, and nothing may be committed.
    """

    def __init__(
        self, ctx: RequestContext, state: State, file: ClusterFileReadResult, *, is_dry_run: bool
    ) -> None:
        backend = ctx.server_dependencies
        self.ledger = ledger = DraftLedger(backend.ledger, state)
        operations = backend.backups()
        backend = replace(
            backend,
            ledger=ledger,
            sources=replace(
                backend.sources,
                ledger=ledger,
                get_controller=lambda: None,
                get_preview_controller=lambda: None,
            ),
            backups=lambda: operations and replace(operations, ledger=ledger),
        )
        server_context = dataclasses.replace(ctx.server_context, backend=backend)
        self._ctx = replace(ctx, server_context=server_context, is_dry_run=is_dry_run)
        self._file = file
        self._before = state
        self.endpoints: list[Endpoint] = []
        """The endpoints of the calls so far, whose permissions the caller needs to commit them."""
        self.sources: dict[str, GitSourceResponse] = {}
        self.warnings: list[str] = []
        self.backup_password = ""

    @property
    def changes_access(self) -> bool:
        """Whether the passwords or the open paths of environments or previews differ."""
        return _list_access_settings(self._before) != _list_access_settings(self.ledger.state)

    def check_permissions(self) -> None:
        """Raise a 403 error unless the caller could run each command by hand."""
        assert self._ctx.token is not None, "the call is not public"
        for endpoint in self.endpoints:
            check_token_may_call_endpoint(endpoint, self._ctx.token)

    async def run_blocks_in_any_order(self, paths: Sequence[BlockPath]) -> list[BlockPath]:
        """Run all blocks, and return an order in which they succeed.

        A block may depend on a later one, as a gate does on its `after` source, so a failed block
        is repeated after the others. Once none of them succeeds, raises an error that names all
        missing secrets, or else the first error.
        """
        finished: list[BlockPath] = []
        while paths:
            errors: dict[BlockPath, MillError] = {}
            for path in paths:
                before = self.ledger.state, self.ledger.commands
                try:
                    await self.run_block(path)
                    finished.append(path)
                except MillError as error:
                    self.ledger.restore(*before)
                    errors[path] = error
                await asyncio.sleep(0)  # a large file must not stall the node
            if len(errors) == len(paths):
                raise self._explain_missing_secrets(paths) or errors[paths[0]]
            paths = list(errors)
        return finished

    async def run_block(self, path: BlockPath) -> None:
        """Give one block the settings of the file. An error gets the block's position."""
        values = self._file.settings.get(path.key, {})
        try:
            nodes = values.get("nodes") if path.kind == "folder" else None
            for node in nodes if isinstance(nodes, tuple) else ():
                if node not in self.ledger.state.absent_nodes:
                    await self._remember_absent_node(node, (), is_for_folder=True)
            if path.kind == "node" and path.name not in self.ledger.state.nodes:
                labels = values.get("labels")
                await self._remember_absent_node(
                    path.name, labels if isinstance(labels, tuple) else ()
                )
                return
            for call in build_block_calls(self.ledger.state, path, self._file.settings):
                await self._run_call(call)
        except MillError as error:
            error.at = error.at or self._file.locate(path, _guess_attribute(values, error))
            raise

    def _explain_missing_secrets(self, failed: Sequence[BlockPath]) -> NotFound | None:
        """Return an error with all missing secrets of the file, if a failed block needs one.

        Only the handlers decide what is refused, but each handler reports only its first missing
        secret.
        """
        state = self.ledger.state
        file = self._file
        missing = list(iter_missing_secrets(state, file))
        needed = [item for item in missing if item.path in failed and not item.is_certificate]
        if not needed:
            return None
        names = list(dict.fromkeys(item.name for item in missing))
        return NotFound(
            f"secret{'s' * (len(names) > 1)} {', '.join(names)} not found",
            at=file.locate(needed[0].path, needed[0].attribute),
            hint=f"create it with: mill secret set {names[0]}"
            if len(names) == 1
            else "create each with: mill secret set NAME",
        )

    async def _remember_absent_node(
        self, name: str, labels: tuple[str, ...], *, is_for_folder: bool = False
    ) -> None:
        if name in self.ledger.state.nodes:
            return
        for label in (name, *labels):
            if not LABEL_RE.fullmatch(label):
                raise Unprocessable(f"invalid node name or label {label[:70]!r}", hint=LABEL_HINT)
        if len(set(labels)) > MAX_LABELS_PER_NODE:
            raise Unprocessable(
                f"node {name} exceeds the limit of {MAX_LABELS_PER_NODE} labels", hint="remove some"
            )
        await self.ledger.propose_command(c.LabelAbsentNode(name, tuple(sorted(set(labels)))))
        if labels or is_for_folder:
            self.warnings.append(f"node {name} has not joined; it gets its settings when it does")

    async def _run_call(self, call: BaseCall) -> None:
        endpoint = self._ctx.server_context.endpoints[type(call)]
        self.endpoints.append(endpoint)
        if isinstance(call, backup_calls.SetBackupStore) and self.ledger.state.store is None:
            call = self._add_backup_password(call)
        try:
            response = await endpoint.binding.handler(self._ctx, call)
        except BackupPasswordMismatchError as error:
            error.hint = "first run: mill volume store LOCATION --password-file FILE"
            raise
        if isinstance(response, SetBackupStoreResponse):
            self.warnings += response.warnings
        elif isinstance(response, WebUiSettingsResponse):
            # The plan counts the ending sessions among its effects.
            if OWN_TOKEN_ENDS_MESSAGE in (response.warnings or ()):
                self.warnings.append(OWN_TOKEN_ENDS_MESSAGE)
        elif isinstance(call, sources.SetGates):
            state = self.ledger.state
            self.warnings += list_unknown_approver_warnings(state, state.sources[call.name].gates)
        elif isinstance(response, GitSourceResponse) and isinstance(
            call, sources.AddSource | sources.ChangeSource
        ):
            self.sources[response.name] = response

    def _add_backup_password(self, call: backup_calls.SetBackupStore) -> BaseCall:
        """Derive the password of a first store from the cluster key.

        The store is initialized before the log entry is written. With a random password, a failed
        apply would leave a store that no repeated one could open.
        """
        key = self._ctx.server_dependencies.cluster_key
        seed = hmac.digest(key, b"backup password " + call.body.location.encode(), "sha512")
        self.backup_password = generate_backup_password(seed)
        return replace(call, body=replace(call.body, password=self.backup_password))


def _list_access_settings(state: State) -> list[tuple[object, ...]]:
    previews = [(name, item.auth, item.auth_except) for name, item in state.previews.items()]
    return [*list_password_settings(state), *previews]


def _guess_attribute(values: Mapping[str, object], error: MillError) -> str:
    """Return the attribute whose value an error quotes, or "" unless exactly one fits."""
    quoted = [
        attribute
        for attribute, value in values.items()
        if any(
            repr(item) in error.what
            for item in (value if isinstance(value, tuple) else (value,))
            if isinstance(item, str)
        )
    ]
    return quoted[0] if len(quoted) == 1 else ""
