"""The options with which a user asks for a commit. Pure."""

from __future__ import annotations

import msgspec


class SyncOptions(msgspec.Struct, frozen=True):
    """A user's options for the next sync of a source.

    `forced` retries a commit that was rolled back. `allow_empty` allows removing all services.
    `discard_hotfix` discards all manual changes, and `discards` those of the listed services.
    `no_cache` builds every image again, without cached steps. `rollbacks` are the services whose
    rollback a resume has ended. `ends_hotfix` deploys the live commit again after a resolve.
    """

    forced: bool = False
    allow_empty: bool = False
    discard_hotfix: bool = False
    discards: tuple[str, ...] = ()
    no_cache: bool = False
    rollbacks: tuple[str, ...] = ()
    ends_hotfix: bool = False

    def __or__(self, other: SyncOptions) -> SyncOptions:
        """Combine two sets of options."""
        return SyncOptions(
            self.forced or other.forced,
            self.allow_empty or other.allow_empty,
            self.discard_hotfix or other.discard_hotfix,
            tuple(sorted({*self.discards, *other.discards})),
            self.no_cache or other.no_cache,
            tuple(sorted({*self.rollbacks, *other.rollbacks})),
            self.ends_hotfix or other.ends_hotfix,
        )

    @property
    def requires_redeploy(self) -> bool:
        """True if the branch must be deployed again even though it has not moved."""
        return any(
            (self.discard_hotfix, self.discards, self.rollbacks, self.no_cache, self.ends_hotfix)
        )
