"""Every node's loop that keeps a git cache only as long as a source uses it."""

from __future__ import annotations

import asyncio
import shutil
from collections.abc import Iterator
from contextlib import suppress
from functools import partial
from operator import attrgetter

from reconciler.errors import MillError
from reconciler.fsm.state import State
from reconciler.git.reader.cache_directories import FollowedBranch, GitCacheDirectories
from reconciler.git.reader.reader_messages import GitTarget
from reconciler.git.repository_url import TAG_REF_PREFIX, parse_location
from reconciler.git.sources.source_repositories import ReadSecret, load_source_credentials
from reconciler.ledger.replicated_state import Ledger

CLEANUP_INTERVAL_S = 60.0
"""A read that was in progress when its source was removed may create the cache again."""
_get_inputs = attrgetter("name", "url", "secret_ref", "known_hosts", "branch", "tags")


async def retain_git_caches(
    ledger: Ledger, caches: GitCacheDirectories, read_secret: ReadSecret
) -> None:
    """Pass the sources' branches to `caches` and delete the unused caches, until cancelled."""
    # The empty state of a node that has just started cannot show what is still needed.
    await ledger.wait_until(lambda now: bool(now.cluster or now.sources))
    while True:
        state = ledger.state
        caches.set_followed_branches(_list_followed_branches(state, read_secret))
        have_inputs_changed = partial(_have_inputs_changed, state)
        while True:
            for path in caches.list_unused():
                await asyncio.to_thread(shutil.rmtree, path, ignore_errors=True)
            if await ledger.wait_until_or_timeout(CLEANUP_INTERVAL_S, have_inputs_changed):
                break


def _list_followed_branches(state: State, read_secret: ReadSecret) -> Iterator[FollowedBranch]:
    for name, source in state.sources.items():
        with suppress(MillError):  # the source's own poll reports this
            location = parse_location(source.url)
            target = GitTarget(
                location=location,
                credentials=load_source_credentials(source, location, read_secret),
                branch=TAG_REF_PREFIX if source.tags else source.branch,
            )
            yield FollowedBranch(target, is_preview=name in state.preview_sources)


def _have_inputs_changed(before: State, after: State) -> bool:
    """Ignore a source's status, which changes with every deploy."""
    if before.secrets is not after.secrets:
        return True
    if before.sources is after.sources:
        return False
    return [*map(_get_inputs, before.sources.values())] != [
        *map(_get_inputs, after.sources.values())
    ]
