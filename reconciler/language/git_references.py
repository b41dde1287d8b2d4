"""The references to a manifest's own commit and tag, such as `${git.commit}`. Pure.

They are variables whose names no manifest can declare. Most readers of a manifest need only its
names and files, so an unset one reads as a placeholder. Admission never deploys a placeholder.
"""

from __future__ import annotations

import re

GIT_TAG = "git.tag"
GIT_VERSION = "git.version"
GIT_COMMIT = "git.commit"
GIT_SHORT_COMMIT = "git.short_commit"
_SHORT_COMMIT_CHARS = 7
"""The length that git and the forges' CI systems use by default."""


def git_reference_values(commit: str, tag: str) -> dict[str, str]:
    """Return the values of the references. Those of an empty `commit` or `tag` are omitted."""
    values = {
        GIT_COMMIT: commit,
        GIT_SHORT_COMMIT: commit[:_SHORT_COMMIT_CHARS],
        GIT_TAG: tag,
        GIT_VERSION: re.sub(r"\A(?:.*-)??v(?=[0-9])", "", tag.rpartition("/")[2].partition("+")[0]),
    }
    return {name: value for name, value in values.items() if value}


GIT_PLACEHOLDERS = git_reference_values("0" * 40, "v0.0.0")
