"""Assign a cache directory to each repository that sources follow."""

from __future__ import annotations

import hashlib
from collections.abc import Iterable
from pathlib import Path
from typing import NamedTuple

import msgspec

from reconciler.git.reader.reader_messages import GitCacheSettings, GitTarget
from reconciler.git.repository_url import TAG_REF_PREFIX


class FollowedBranch(NamedTuple):
    """The branch of a source or a preview. All tags count as the branch TAG_REF_PREFIX."""

    target: GitTarget
    is_preview: bool = False


class GitCacheDirectories:
    """A node's git caches: one in `root` for each combination of a URL and credentials."""

    def __init__(self, root: Path) -> None:
        self.root = root
        self._followed: dict[str, list[FollowedBranch]] = {}

    def set_followed_branches(self, branches: Iterable[FollowedBranch]) -> None:
        """Replace the list of branches whose commits the caches keep."""
        followed: dict[str, list[FollowedBranch]] = {}
        for branch in branches:
            followed.setdefault(_directory_name(branch.target), []).append(branch)
        self._followed = followed

    def get_settings(self, target: GitTarget) -> GitCacheSettings:
        """Return the cache that a query must use."""
        name = _directory_name(target)
        followed = self._followed.get(name, [])
        sources = {item.target.branch for item in followed if not item.is_preview}
        previews = {item.target.branch for item in followed} - sources
        branch = TAG_REF_PREFIX if target.branch.startswith(TAG_REF_PREFIX) else target.branch
        return GitCacheSettings(
            directory=str(self.root.absolute() / name),
            branch=branch if branch in sources | previews else "",
            source_branches=tuple(sorted(sources)),
            preview_branches=tuple(sorted(previews)),
        )

    def list_unused(self) -> list[Path]:
        """Return the caches that have no followed branch."""
        return [path for path in self.root.glob("*") if path.name not in self._followed]


def _directory_name(target: GitTarget) -> str:
    return hashlib.sha256(msgspec.msgpack.encode((target.location, target.credentials))).hexdigest()
