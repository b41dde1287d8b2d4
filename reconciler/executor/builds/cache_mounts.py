"""Keep each stack's cache mounts (`RUN --mount=type=cache`) apart from the others'. Pure.

Tools such as make and cargo reuse any result in a mount that is newer than its source file. So a
build must get neither another stack's results nor another stack's file times.
"""

from __future__ import annotations

import hashlib
import re
from collections.abc import Mapping

from reconciler.executor.builds.concurrency_limit import BuildKind
from reconciler.executor.builds.received_context import ReceivedContext

NAMESPACE_ARG = "BUILDKIT_CACHE_MOUNT_NS"
"""BuildKit names a mount `NAMESPACE/ID` and never treats that as a path, so `..` has no effect.
It takes the namespace from the request only, not from an `ARG` line.
"""
_CACHE_MOUNT_RE = re.compile(rb"(?im)^(?![ \t]*#).*type=[\"']?cache")


def compute_mount_namespace(stack: str, service: str, args: Mapping[str, str]) -> str:
    """Return the cache mount namespace of `stack` or, if that is "", of a service's manual builds.

    A namespace in the manifest's `args` only subdivides this namespace.
    """
    parts = (stack, "" if stack else service, args.get(NAMESPACE_ARG, ""))
    return hashlib.sha256("\0".join(parts).encode()).hexdigest()[:32]


def mentions_cache_mount(dockerfile: bytes | None) -> bool:
    return _CACHE_MOUNT_RE.search(dockerfile or b"") is not None


def choose_file_salt(
    context: ReceivedContext, namespace: str, deploy: str, kind: BuildKind
) -> bytes:
    """Return the value to add to the cache key of each transferred file, or b"" for none.

    BuildKit's key ignores modification times. Without a salt, a `COPY` cached by another stack, or
    before a revert, would make a changed file look older than the results in a cache mount.
    """
    if not mentions_cache_mount(context.dockerfile):
        return b""
    if kind == "source" and not context.copy.files:
        # All files are transferred again after a superseded build. A constant salt lets a busy
        # branch keep its cached steps.
        return namespace.encode()
    return f"{namespace} {deploy}".encode()
