"""Recognize a revert by its commit message. Pure.

A false match costs another approval or a build, but a missed one deploys reverted code.
"""

from __future__ import annotations

import re

_SUBJECT_RE = re.compile(
    r"""
    (revert(s|ed|ing)?\b|reapply\ ")        # `Reapply` is git's revert of a revert
    | merge\ .*['"/]revert\b                # the merge of a revert's branch or pull request
    """,
    re.IGNORECASE | re.VERBOSE,
)
_LINE_RE = re.compile(
    r"""
    ^[ *-]*(                                # a squash lists the messages of its commits
        this\ reverts\b                     # git and GitLab
        | revert\ "                         # their subject
        | reverts\ [\w./-]*\#\d             # GitHub
        | revert\ [0-9a-f]{7,}\b            # Gitea
        | revert(\([^()\n]*\))?!?:          # Conventional Commits
    )
    """,
    re.IGNORECASE | re.MULTILINE | re.VERBOSE,
)


def is_revert_message(message: str) -> bool:
    """Return True if a commit's message, or only its subject, is that of a revert."""
    return bool(_SUBJECT_RE.match(message.lstrip()) or _LINE_RE.search(message))
