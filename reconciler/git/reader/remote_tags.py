"""Find a repository's highest matching tag, inside a git reader process.

The choice is made here, so that the reply stays small however many tags there are.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping

from dulwich.objects import ObjectID
from dulwich.refs import Ref

from reconciler.git.reader.reader_messages import FindHighestTag, RefListing
from reconciler.git.reader.reftable import read_refs
from reconciler.git.reader.remote_fetch import (
    PEELED_SUFFIX,
    list_remote_refs,
    open_local_repo,
    peel_tag,
)
from reconciler.git.repository_url import TAG_REF_PREFIX
from reconciler.language.image_tags import newest_matching_tag

MAX_EXAMPLE_TAG_CHARS = 80


def read_highest_tag(target: FindHighestTag, refs: Mapping[Ref, ObjectID]) -> RefListing:
    """Return the highest tag that matches `target.pattern` with its commit, or an empty listing.

    `refs` has the tags of a remote repository.
    """
    if target.location.kind == "local":
        with open_local_repo(target) as repo:
            local_refs = read_refs(repo)
            names = list(local_refs.allkeys())
            ref = _find_highest_ref(target.pattern, names)
            commit = peel_tag(repo.object_store.__getitem__, local_refs[ref]) if ref else None
    else:
        ref = _find_highest_ref(target.pattern, refs)
        commit = refs.get(Ref(ref + PEELED_SUFFIX), refs[ref]) if ref else None
        names = list(refs)
        if not ref and not _find_example_tag(names) and not target.pattern.startswith("*"):
            names = list(list_remote_refs(target, TAG_REF_PREFIX.encode()))
    if ref and commit:
        return RefListing({ref.decode(): commit.decode()})
    return RefListing({}, _find_example_tag(names))


def _find_example_tag(refs: Iterable[Ref]) -> str:
    """Return the tag with the highest numbers, or ""."""
    tags = (
        ref.decode(errors="replace").removeprefix(TAG_REF_PREFIX)[:MAX_EXAMPLE_TAG_CHARS]
        for ref in refs
        if ref.startswith(TAG_REF_PREFIX.encode()) and not ref.endswith(PEELED_SUFFIX)
    )
    return max(tags, key=lambda tag: ([*map(int, re.findall("[0-9]+", tag))], tag), default="")


def _find_highest_ref(pattern: str, refs: Iterable[Ref]) -> Ref | None:
    names = (ref.decode(errors="replace") for ref in refs)
    name = newest_matching_tag(TAG_REF_PREFIX + pattern, names)
    return Ref(name.encode()) if name else None
