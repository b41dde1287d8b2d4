"""Read an image from its registry's mirrors first, but resolve its tag at the registry first."""

from __future__ import annotations

import asyncio
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial

import structlog

from reconciler.errors import printable
from reconciler.oci.image import ImageRef, UnusableImageError
from reconciler.oci.registry import RegistryClient
from reconciler.oci.registry_session import ImagePullError, PullNoticeCallback

log = structlog.get_logger()

MIRROR_LOOKUP_TIMEOUT_S = 5.0
"""The time that the registry and each mirror get to resolve a tag before the next is tried, so
that all can be reached within the deploy's own limit.
"""


class MirroredDigest(str):
    """A digest that a mirror gave for a tag. `notice` tells the user which mirror, and why."""

    __slots__ = ("notice",)
    notice: str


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

    async def resolve_tag(
        self,
        call_registry: Callable[[], Awaitable[str]],
        timeout_s: float = MIRROR_LOOKUP_TIMEOUT_S,
    ) -> str:
        """Return the digest that the registry gives for the tag, or else a `MirroredDigest`.

        A mirror may be outdated, so it is tried only if the registry fails, or is silent for
        `timeout_s`. The registry's request continues meanwhile, in case the mirrors fail too.
        """
        if not self._urls:
            return await call_registry()
        lookup = asyncio.ensure_future(call_registry())
        try:
            await asyncio.wait([lookup], timeout=timeout_s)
            reason = f"no result within {timeout_s:g} s"
            if lookup.done():
                try:
                    return lookup.result()
                except ImagePullError as error:
                    reason = printable(error.reason)
            call_mirror = partial(self._resolve_at_mirror, reason)
            return await self.call_with_fallback(call_mirror, lambda: lookup, timeout_s)
        finally:
            lookup.cancel()
            await asyncio.gather(lookup, return_exceptions=True)

    async def _resolve_at_mirror(self, reason: str, mirror: RegistryClient) -> str:
        digest = MirroredDigest(await mirror.resolve_digest(mirror.image_reference.tag))
        url = next(url for url in self._urls if url not in self._failures)
        digest.notice = (
            f"cannot resolve image {self._image} at its registry ({reason}): using "
            f"{digest[:19]} from the mirror {url}, which may be outdated"
        )
        if self._notify:
            self._notify(digest.notice)
        return digest

    async def call_with_fallback[T](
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
                is_denied=error.is_denied,
            ) from error

    def _record_failure(self, url: str, reason: str) -> None:
        self._failures[url] = f"the mirror {url} failed: {reason}"
        log.warning("registry_mirror_failed", image=self._image, mirror=url, reason=reason)
        if self._notify:
            self._notify(self._failures[url])
