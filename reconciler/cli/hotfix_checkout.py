"""Fetch what a hotfix needs from its git sources, and compare the local checkout with them."""

from __future__ import annotations

import os
import subprocess
from collections.abc import Iterator, Mapping, Sequence
from pathlib import Path

import msgspec

from reconciler.api.calls.plans import FindHotfixBase
from reconciler.api.client.connection import RequestRejectedError
from reconciler.api.types.plans import HotfixBaseResponse
from reconciler.api.types.rows import ManifestFilesRequest
from reconciler.cli.api_requests import send_call
from reconciler.cli.settings import CliSettings
from reconciler.executor.requests import (
    MAX_NAMED_COMMITS,
    MAX_SUBJECT_CHARS,
    CheckoutComparison,
    NamedCommit,
)
from reconciler.language.source_text_and_errors import may_manifest_reference_other_files
from reconciler.util.git_program import run_git
lazy from reconciler.executor import checkout_listings
lazy from reconciler.git.hotfix_build_context import HotfixBuildContext
lazy from reconciler.git.local_build_context import LocalBuildContext, repository_root

MAX_COMPARED_SOURCES = 3
"""The comparisons must fit in one request header."""


def fetch_hotfix_base(
    settings: CliSettings,
    manifests: Mapping[str, bytes],
    variables: Mapping[str, str],
    environment: str | None,
) -> HotfixBaseResponse | None:
    """Return the variables and commits of the sources that own the manifests' workloads.

    The result is None if the client has no use for them, or if the node is too old to tell.
    """
    parents = Path(next(iter(manifests))).resolve().parents
    is_checkout = any(os.path.exists(parent / ".git") for parent in parents)
    if not is_checkout and not any(
        (b"var" in data or b"build" in data) and may_manifest_reference_other_files(data)
        for data in manifests.values()
    ):
        return None
    pairs = tuple(f"{name}={value}" for name, value in variables.items())
    texts = {name: data.decode(errors="replace") for name, data in manifests.items()}
    try:
        call = FindHotfixBase(ManifestFilesRequest(texts), pairs, environment)
        return send_call(settings, call).value
    except RequestRejectedError as error:
        if error.status == 404:
            return None
        raise


def compare_checkout(
    directory: str, deployed: Mapping[str, Sequence[str]], hotfixes: Mapping[str, tuple[str, ...]]
) -> Iterator[CheckoutComparison]:
    """Compare HEAD with the newest of each source's `deployed` commits that the repository has."""
    for source, commits in list(deployed.items())[:MAX_COMPARED_SOURCES]:
        try:
            (head,) = _list_commits(directory, ["HEAD"], "--max-count=1")
            known = _list_commits(directory, commits, "--no-walk=unsorted", "--ignore-missing")
            base = known[0].id if known else head.id
            added = _list_commits(directory, [f"{base}..HEAD"])
            lacking = _list_commits(directory, [f"HEAD..{base}"])
        except OSError, subprocess.SubprocessError:
            return  # there is no git, no repository or no commit
        yield CheckoutComparison(
            source=source,
            head=head,
            base=base,
            live=next(iter(commits), ""),
            hotfixes=hotfixes.get(source),
            added=tuple(added[:MAX_NAMED_COMMITS]),
            added_count=len(added),
            lacking=tuple(lacking[:MAX_NAMED_COMMITS]),
            lacking_count=len(lacking),
        )


def list_build_contexts(
    contexts: Mapping[str, LocalBuildContext], files: Mapping[str, str | bytes]
) -> dict[str, bytes]:
    """Return the packed listings of build contexts by content hash, as far as they fit a request.

    `contexts` are keyed by their directories, and `files` are the rest of the request.
    """
    if not contexts:
        return {}  # the common case, which avoids importing dulwich
    listings = {}
    remaining_bytes = checkout_listings.MAX_LISTING_BYTES - len(msgspec.json.encode(files))
    for directory, context in contexts.items():
        git_ids = {}
        untracked = []
        if isinstance(context, HotfixBuildContext) and repository_root(Path(directory)):
            git_ids = context.git_ids
            untracked = sorted(context.find_untracked_paths())
        entries = [(path, mode, git_ids.get(path, blob)) for path, mode, blob in context.entries]
        listing = checkout_listings.CheckoutListing(
            checkout_listings.index_files(entries),
            tuple(map(checkout_listings.escape_path, untracked)),
        )
        packed = checkout_listings.pack_listing(listing)
        markers = checkout_listings.index_files((path, 0, "") for path in context.markers)
        packed_markers = checkout_listings.pack_listing(checkout_listings.CheckoutListing(markers))
        if len(packed) + len(packed_markers) <= remaining_bytes:
            listings[context.content_hash] = packed
            listings[context.content_hash + checkout_listings.MARKERS_SUFFIX] = packed_markers
            remaining_bytes -= len(packed) + len(packed_markers)
    return listings


def _list_commits(directory: str, revisions: Sequence[str], *options: str) -> list[NamedCommit]:
    output = run_git(
        directory, ["rev-list", "--pretty=oneline", *options, "--end-of-options", *revisions, "--"]
    )
    lines = (line.partition(b" ") for line in output.split(b"\n") if line)
    return [
        NamedCommit(sha.decode(), subject[:MAX_SUBJECT_CHARS].decode(errors="ignore"))
        for sha, _, subject in lines
    ]
