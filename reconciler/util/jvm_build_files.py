"""Tell the build files of the JVM build tool Mill, which also end in `.mill`, from manifests."""

from __future__ import annotations

import re

JVM_BUILD_FILE_NAMES = frozenset({"build.mill", "package.mill"})
_SCALA_START_RE = re.compile(
    rb"(?:\xef\xbb\xbf|\s|//[^\n]*|/\*.*?\*/)*+"
    rb"(?:package|import|object|trait|class|def|val)[ \t]+[\w`$]",
    re.DOTALL,
)
_MANIFEST_BLOCK_RE = re.compile(
    rb'^[ \t]*+(?:\w++[ \t]*+"[^"\n]*+"|(?:service|task)[ \t]++[\w-]++)[ \t]*+\{', re.MULTILINE
)


def has_jvm_build_file_name(path: str) -> bool:
    return path.rpartition("/")[2] in JVM_BUILD_FILE_NAMES


def is_jvm_build_file(path: str, data: bytes) -> bool:
    """Return True if the file has one of Mill's names, starts with a Scala statement, and has no
    line that opens a manifest's block.

    A failure to parse is not enough: if a manifest with a syntax error were skipped, a deploy
    would remove its services.
    """
    return (
        has_jvm_build_file_name(path)
        and _SCALA_START_RE.match(data) is not None
        and _MANIFEST_BLOCK_RE.search(data) is None
    )
