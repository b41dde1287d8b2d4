"""Warn of a backup command whose shell pipeline hides the failure of its dump."""

from __future__ import annotations

import contextlib
import posixpath
import re
import shlex
from collections.abc import Iterator, Sequence

from reconciler.language.spec import Volume

_SHELLS_WITH_PIPEFAIL = ("bash", "zsh", "ksh", "mksh", "ash")
_SHELLS = (*_SHELLS_WITH_PIPEFAIL, "sh", "dash", "su", "runuser")
_SCRIPT_OPTION_RE = re.compile(r"-[a-z]{0,8}c[a-z]{0,8}")
_INERT_TEXT_RE = re.compile(
    r"""\\.|'[^']*'|"(?:\\.|[^"\\])*"|(?<!\S)#[^\n]*|(?:\sin|;;)\s[^();]{1,200}\)""", re.DOTALL
)
"""Matches escapes, quoted text, comments and the patterns of `case`."""
_PIPE_RE = re.compile(r"(?<![|>])\|(?!\|)")
_PIPEFAIL_RE = re.compile(r"(?:-[A-Za-z]{0,8}o|setopt)\s+pipefail")
_MAX_NESTED_SHELLS = 3


def warn_about_unchecked_pipeline(volume: Volume) -> Iterator[str]:
    """Yield a warning if the volume's own backup command has a pipeline without `pipefail`."""
    if volume.backup is None or volume.backup.dump:
        return
    shell = _find_shell_with_unchecked_pipeline(volume.backup.command)
    if not shell:
        return
    remedy = "start its script with `set -o pipefail;`"
    if shell not in _SHELLS_WITH_PIPEFAIL:  # Debian's sh exits at that command
        remedy = "its shell may lack that option, so replace `A | B` with `A > FILE && B < FILE`"
    yield (
        f"the backup command of volume {volume.name} has a pipeline without `pipefail`, which "
        f"hides a failed dump; {remedy}"
    )


def _find_shell_with_unchecked_pipeline(words: Sequence[str], depth: int = 1) -> str:
    """Return the name of the shell that a command runs with such a pipeline, or ""."""
    shell = ""
    options: list[str] = []
    expects_script = False
    for word in words:
        if posixpath.basename(word) in _SHELLS:
            shell = posixpath.basename(word)
            options.clear()
        elif not expects_script or word.startswith("-") or word == "pipefail":
            options.append(word)
            expects_script |= bool(shell and _SCRIPT_OPTION_RE.fullmatch(word))
        else:
            code = _INERT_TEXT_RE.sub(" ", word)
            if _PIPE_RE.search(code) and not _PIPEFAIL_RE.search(" ".join([*options, code])):
                return shell
            if depth < _MAX_NESTED_SHELLS:
                with contextlib.suppress(ValueError):  # an unbalanced quote
                    return _find_shell_with_unchecked_pipeline(shlex.split(word), depth + 1)
            break
    return ""
