"""Receipts: the permanent record of each deploy, its requester and the manual actions before it.

Each receipt is a line of JSON with the SHA-256 of the previous line, so changing, dropping or
moving one invalidates all that follow. `apply` creates receipts but has no keys; the node that
exports them signs the last one.
"""

from __future__ import annotations

import hashlib
import hmac
import re
from collections.abc import Collection
from itertools import chain

import msgspec
from cryptography.exceptions import InvalidSignature
from cryptography.hazmat.primitives.asymmetric.ed25519 import Ed25519PrivateKey, Ed25519PublicKey
from msgspec.structs import replace

from reconciler.errors import MillError, NotFound
from reconciler.fsm.apply_helpers import append_to_chunked_history, copy_mapping_with_key
from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import (
    Deploy,
    DeployTrigger,
    ManualAction,
    PinnedSecretVersion,
    ServiceChange,
    TaskChange,
)
from reconciler.language.spec import Workload
from reconciler.util.clock import format_rfc3339
from reconciler.versioned_structs import DECODE_ERRORS

RECEIPTS_FORMAT = 5
"""The first data format in which every node records receipts."""
MAX_MANUAL_ACTIONS = 50
"""The maximum number of manual actions recorded between two deploys, so that a script that runs
`exec` every minute cannot fill the log.
"""
MAX_TEXT_CHARS = 200
_TIME_QUERY_PATTERN = re.compile(r"now|\d{4}[-\dT:.Z]*", re.ASCII)
"""Matches a time query. Times are compared as strings, and `now` sorts after all of them."""
ReceiptChunks = tuple[tuple[bytes, ...], ...]


class DeployReceiptChange(msgspec.Struct, frozen=True, omit_defaults=True):
    """One service's or task's entry in a deploy receipt (audit record), which says what the deploy
    left running.

    `spec` is a hash of all its settings, `source` the source that owns it or "", and `containers`
    lists each container with its node.
    """

    name: str
    action: str
    revision: int = 0
    image: str = ""
    spec: str = ""
    source: str = ""
    containers: tuple[str, ...] = ()


class ReceiptHashChainLink(msgspec.Struct, frozen=True, kw_only=True, omit_defaults=True):
    """The fields of a receipt that every version of mill can read. `before` is the previous
    receipt's hash, or "" for the first.
    """

    number: int = 0
    before: str = ""
    ended: str


class DeployReceipt(ReceiptHashChainLink, frozen=True, kw_only=True, omit_defaults=True):
    """The permanent record of a deploy, linked into a hash chain.

    A new field requires a new format version, like any change to `apply`."""

    cluster: str
    deploy: str
    outcome: str
    began: str
    reason: str = ""
    origin: DeployTrigger
    changed: tuple[DeployReceiptChange, ...] = ()
    by_hand: tuple[ManualAction, ...] = ()
    secrets: tuple[PinnedSecretVersion, ...] = ()
    """The declared secrets that the deploy changes, and their new versions (format 7)."""


def append_deploy_receipt(state: State, deploy: Deploy) -> State:
    """Append a finished deploy's receipt (permanent audit record) to the cluster's hash chain of
    receipts.
    """
    if state.format < RECEIPTS_FORMAT:
        return state
    kept_alloc_ids = {slot.keep for change in deploy.changes for slot in change.slots}
    containers: dict[str, list[str]] = {}
    allocs_and_runs: tuple[AllocOrRun, ...] = (*state.allocations.values(), *state.runs.values())
    for entry in allocs_and_runs:
        if entry.deploy == deploy.id or entry.id in kept_alloc_ids:
            containers.setdefault(entry.service, []).append(f"{entry.id} {entry.node}")

    def summarize_change(
        name: str, change: ServiceChange | TaskChange, spec: Workload | None
    ) -> DeployReceiptChange:
        return DeployReceiptChange(
            name,
            change.action,
            change.to_revision,
            f"{spec.image}@{change.digest}" if spec else "",
            change.spec_hash,
            "" if change.owner == "manual" else change.owner,
            tuple(sorted(containers.get(name, ()))),
        )

    changed = (
        *(
            summarize_change(entry.service, entry, state.specs.get(entry.spec_hash))
            for entry in deploy.changes
        ),
        *(
            summarize_change(entry.task, entry, state.task_specs.get(entry.spec_hash))
            for entry in deploy.tasks
        ),
    )
    return replace(
        state,
        manual_actions={},
        receipts=_append_to_chain(
            state.receipts,
            DeployReceipt(
                cluster=state.cluster,
                deploy=deploy.id,
                outcome=deploy.outcome,
                began=format_rfc3339(deploy.started_ms),
                ended=format_rfc3339(deploy.ended_ms),
                reason=deploy.failure.reason[:MAX_TEXT_CHARS] if deploy.failure else "",
                # Older nodes drop these fields, and every node must sign the same bytes.
                origin=msgspec.structs.replace(
                    deploy.origin, requested_by="", is_unexplained_stop=False
                ),
                changed=tuple(entry for entry in changed if entry.action != "unchanged"),
                by_hand=tuple(state.manual_actions.values()),
                secrets=tuple(
                    PinnedSecretVersion(s.name, s.version)
                    for s in deploy.secrets
                    if s.changes_value
                ),
            ),
        ),
    )


def record_manual_action(state: State, container: str, description: str, by: str = "") -> State:
    """Record a user's manual action, to be included in the next deploy receipt (audit record).

    There is one entry per day, user, action and service.
    """
    if state.format < RECEIPTS_FORMAT:
        return state
    at = format_rfc3339(state.time_ms)
    alloc_or_run = state.find_alloc_or_run(container)
    action = ManualAction(
        at, alloc_or_run.service if alloc_or_run else container, description[:MAX_TEXT_CHARS], by
    )
    key = f"{at[:10]} {action.name} {by} {action.what}"
    if key not in state.manual_actions and len(state.manual_actions) >= MAX_MANUAL_ACTIONS:
        key = ""
        action = ManualAction(at, "", "more, which mill audit may have")
    times = state.manual_actions[key].times + 1 if key in state.manual_actions else 1
    return replace(
        state,
        manual_actions=copy_mapping_with_key(
            state.manual_actions, key, replace(action, times=times)
        ),
    )


def merge_restored_receipts(restored: ReceiptChunks, local: ReceiptChunks) -> ReceiptChunks:
    """Return a backup's receipts, followed by the receipts that the cluster had before
    the restore.
    """
    for receipt in decode_receipts(local):
        restored = _append_to_chain(restored, receipt)
    return restored


def latest_receipt_chain_hash(lines: ReceiptChunks) -> str:
    """Return the hash of the last receipt, which covers the whole chain, or "" if there is none."""
    return _hash_line(lines[-1][-1]) if lines else ""


def query_receipts(
    state: State, query: str
) -> tuple[tuple[DeployReceipt, ...], tuple[ManualAction, ...]]:
    """Return the receipts and manual actions that match a deploy id or a time.

    For a deploy id, return its receipt and the later manual deploys and actions that affected its
    workloads. For a time or a prefix of one (`2026-12-03`), return the receipts of everything that
    was running then, and the manual actions of that time. Raises a not-found error if the deploy
    has no receipt.
    """
    receipts = decode_receipts(state.receipts)
    matches = list[DeployReceipt]()
    actions = [
        *(action for receipt in receipts for action in receipt.by_hand),
        *state.manual_actions.values(),
    ]
    if _TIME_QUERY_PATTERN.fullmatch(query):
        newer: set[str] = set()
        for receipt in reversed(receipts):
            ran = receipt.ended < query and receipt.outcome == "deployed"
            if receipt.ended.startswith(query) or (
                ran
                and any(
                    part.name not in newer and part.action != "remove" for part in receipt.changed
                )
            ):
                matches.append(receipt)
            newer.update(
                part.name for part in receipt.changed if ran and _supersedes_history(receipt, part)
            )
        return tuple(reversed(matches)), tuple(
            action for action in actions if action.at.startswith(query)
        )
    first = next((receipt for receipt in reversed(receipts) if receipt.deploy == query), None)
    if first is None:
        raise NotFound(
            f"no deploy receipt found for {query[:64]}",
            hint="specify a finished deploy, or a "
            "date such as 2026-01-31; list deploys with: mill deploys",
        )
    # When each workload was superseded; "~" if it never was. Unnamed actions may concern any.
    until = {part.name: "~" for part in first.changed} | {"": "~"}
    for receipt in receipts[first.number :]:
        relevant = [part for part in receipt.changed if until.get(part.name) == "~"]
        if relevant and receipt.origin.kind != "git":
            matches.append(receipt)
        until |= {
            part.name: receipt.ended
            for part in relevant
            if receipt.outcome == "deployed" and _supersedes_history(receipt, part)
        }
    return (first, *matches), tuple(
        action for action in actions if first.ended <= action.at < until.get(action.name, "")
    )


def revision_history(state: State, name: str) -> list[tuple[DeployReceipt, DeployReceiptChange]]:
    """Return the deploys that changed a service or task since it was created, newest first."""
    history: list[tuple[DeployReceipt, DeployReceiptChange]] = []
    for receipt in reversed(decode_receipts(state.receipts)):
        part = next((part for part in receipt.changed if part.name == name), None)
        if part is not None and receipt.outcome == "deployed":
            if part.action == "remove":
                break
            history.append((receipt, part))
    return history


def _supersedes_history(receipt: DeployReceipt, part: DeployReceiptChange) -> bool:
    """Return True if a deploy's change to a workload makes the workload's earlier deploy receipts
    irrelevant. A hotfix does not.
    """
    return (
        receipt.origin.kind == "git"
        or part.action == "remove"
        or (receipt.origin.kind == "manual" and not part.source)
    )


def decode_receipts(lines: ReceiptChunks) -> list[DeployReceipt]:
    return [_receipt_decoder.decode(line) for line in chain.from_iterable(lines)]


def _append_to_chain(lines: ReceiptChunks, receipt: DeployReceipt) -> ReceiptChunks:
    return append_to_chunked_history(
        lines,
        msgspec.json.encode(
            replace(
                receipt, number=sum(map(len, lines)) + 1, before=latest_receipt_chain_hash(lines)
            )
        ),
    )


def _hash_line(line: bytes) -> str:
    return hashlib.sha256(line).hexdigest()


_receipt_decoder = msgspec.json.Decoder(DeployReceipt)
_link_decoder = msgspec.json.Decoder(ReceiptHashChainLink)


# Export and verify receipts as a file, which can be checked without a cluster.


class ReceiptsSignature(msgspec.Struct, frozen=True):
    """The signature line that ends an exported file of deploy receipts.

    It holds the number of receipts, the last receipt's hash, and the Ed25519 public key and
    signature in hex.
    """

    receipts: int
    head: str
    key: str
    signature: str


class InvalidReceiptsError(MillError):
    """Raised if a receipts file is incomplete or does not match its signature."""

    problem_type = "broken"


def export_signed_receipts(lines: ReceiptChunks, cluster_key: bytes) -> bytes:
    """Return all receipts as a signed file. Every node of a cluster signs with the same key."""
    key = Ed25519PrivateKey.from_private_bytes(hmac.digest(cluster_key, b"receipts", "sha256"))
    count = sum(map(len, lines))
    last = latest_receipt_chain_hash(lines)
    seal = ReceiptsSignature(
        count,
        last,
        key.public_key().public_bytes_raw().hex(),
        key.sign(_signed_message(count, last)).hex(),
    )
    return b"\n".join((*chain.from_iterable(lines), msgspec.json.encode(seal), b""))


def verify_receipts(
    data: bytes, trusted: Collection[str] = ()
) -> tuple[ReceiptsSignature, tuple[ReceiptHashChainLink, ...]]:
    """Verify an exported file of deploy receipts, and return its signature and the links of its
    hash chain.

    `trusted` holds receipt hashes or a signing key from another channel, which the file must
    contain. Raises InvalidReceiptsError, naming the last receipt that does not match the signature.
    """
    *lines, last = data.removesuffix(b"\n").split(b"\n")
    try:
        seal = msgspec.json.decode(last, type=ReceiptsSignature)
        Ed25519PublicKey.from_public_bytes(bytes.fromhex(seal.key)).verify(
            bytes.fromhex(seal.signature), _signed_message(seal.receipts, seal.head)
        )
    except DECODE_ERRORS:
        raise InvalidReceiptsError(
            "cannot verify the deploy receipts: the file is truncated: its last line is not the "
            "signature",
            at=f"line {len(lines) + 1}",
        ) from None
    except InvalidSignature, ValueError:
        raise InvalidReceiptsError(
            "cannot verify the deploy receipts file: the signature is invalid",
            at=f"line {len(lines) + 1}",
        ) from None
    hashes = [_hash_line(line) for line in lines]
    links: list[ReceiptHashChainLink] = []
    expected = seal.head
    for number in range(seal.receipts, 0, -1):
        position = len(lines) - len(links) - 1
        if position < 0 or hashes[position] != expected:
            raise InvalidReceiptsError(
                _describe_mismatch(lines[: position + 1], number, expected in hashes),
                at=f"receipt {number}",
                hint="get a new copy of the file; only the receipts after this one match "
                "the signature",
            )
        links.append(_link_decoder.decode(lines[position]))
        expected = links[-1].before
    if len(links) < len(lines):
        raise InvalidReceiptsError(
            "cannot verify the deploy receipts file: unexpected content before the first receipt",
            at="line 1",
        )
    for trusted_value in trusted:
        if trusted_value.lower() not in (seal.key, *hashes):
            raise InvalidReceiptsError(
                f"{trusted_value[:64]} matches neither a receipt hash nor the signing key in this "
                "file",
                hint="export the receipts again; this file is older than that receipt or "
                "has a different history",
            )
    return seal, tuple(reversed(links))


def _describe_mismatch(lines: list[bytes], number: int, is_misplaced: bool) -> str:
    if is_misplaced:
        return "a receipt is out of order"
    try:
        missing = not lines or _link_decoder.decode(lines[-1]).number != number
    except DECODE_ERRORS:
        missing = False
    return "a receipt is missing" if missing else "a receipt was changed"


def _signed_message(count: int, last: str) -> bytes:
    return f"{count} receipts, the last {last}".encode()
