"""The JSON form of a commit's obstacles. Clients load it, so it imports no stored records."""

from __future__ import annotations

import msgspec


class ObstacleRow(msgspec.Struct, frozen=True):
    """A reason why a commit is not deployed. `command` is "" if only a push or time frees it.

    `fix` is the safe way on, if `command` is not. `effect` introduces the command, and says what it
    loses, as in `to deploy now, and skip every gate, run`.
    """

    kind: str
    text: str
    command: str
    workloads: tuple[str, ...] = ()
    deploy: str = ""
    fix: str = ""
    effect: str = ""

    def describe_choices(self) -> str:
        """Return the ways on, as in `push a fix. Or, to retry, run: …`, or "" without a command."""
        if not self.command:
            return ""
        choice = f"{self.effect or 'run'}: {self.command}"
        return f"{self.fix}. Or, {choice}" if self.fix else choice


class ReleaseSteps(msgspec.Struct, frozen=True, kw_only=True):
    """What a release of `commit` does. To confirm it, send `approve`, `hold` and `retry` back.

    `hold` identifies the hold that it ends, and `retry` the attempt that it repeats. `notes` say so
    in sentences. With `blockers`, it is refused. `deploy` is already deploying the commit.
    `left_out` are the later commits of the branch, which need their own approval.
    """

    commit: str
    approve: bool = False
    hold: str = ""
    retry: str = ""
    notes: tuple[str, ...] = ()
    blockers: tuple[ObstacleRow, ...] = ()
    deploy: str = ""
    is_live: bool = False
    is_rolled_back: bool = False
    left_out: tuple[str, ...] = ()

    @property
    def is_needed(self) -> bool:
        return bool(self.approve or self.hold or self.retry)
