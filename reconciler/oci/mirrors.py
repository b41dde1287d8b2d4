"""Read an image from its registry's mirrors, and fall back to the registry itself."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from typing import TypeVar

import structlog

from reconciler.oci.image import ImageRef, UnusableImageError
from reconciler.oci.registry import RegistryClient
from reconciler.oci.registry_session import ImagePullError, PullNoticeCallback

log = structlog.get_logger()

MIRROR_LOOKUP_TIMEOUT_S = 5.0
"""The time limit for one mirror to resolve a tag, so that the registry can still be reached before
the deploy's own limit.
"""

T = TypeVar("T")


class ImageMirrors:
    """The mirrors of one image. A mirror that has failed is not tried again by this object.

    A whole operation is repeated at the next source, because a mirror may also fail in the middle
    of a download, or send the wrong content. This class never sees a registry's credentials.
    """

    def __init__(
        self,
        image: str,
        mirrors_by_registry: Mapping[str, Sequence[str]],
        notify: PullNoticeCallback | None = None,
    ) -> None:
        self._image = image
        registry = ImageRef.parse(image).registry.lower() if mirrors_by_registry else ""
        self._urls = mirrors_by_registry.get(registry, ())
        self._notify = notify
        self._failures: dict[str, str] = {}

    async def call_with_fallback(
        self,
        call_mirror: Callable[[RegistryClient], Awaitable[T]],
        call_registry: Callable[[], Awaitable[T]],
        timeout_s: float | None = None,
    ) -> T:
        """Return the result of the first mirror that succeeds within `timeout_s`, or else that of
        the registry. The registry's `ImagePullError` also gives the mirrors' failures.
        """
        for url in self._urls:
            if url in self._failures:
                continue
            try:
                async with (
                    RegistryClient(self._image, None, retry_budget_s=0, mirror=url) as mirror,
                    asyncio.timeout(timeout_s),
                ):
                    return await call_mirror(mirror)
            except ImagePullError as error:
                self._record_failure(url, error.reason)
            except UnusableImageError as error:
                self._record_failure(url, str(error))
            except TimeoutError:
                self._record_failure(url, "timed out")
        try:
            return await call_registry()
        except ImagePullError as error:
            if not self._failures:
                raise
            raise ImagePullError(
                self._image,
                "; ".join((error.reason, *self._failures.values())),
                final=error.final,
                wait_s=error.wait_s,
                hint=error.hint,
                rate_limited=error.rate_limited,
            ) from error

    def _record_failure(self, url: str, reason: str) -> None:
        self._failures[url] = f"the mirror {url} failed: {reason}"
        log.warning("registry_mirror_failed", image=self._image, mirror=url, reason=reason)
        if self._notify:
            self._notify(self._failures[url])
