"""Compare cluster settings, and decide which changes need `--prune` or `--overwrite`."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Literal, NamedTuple

from reconciler.fsm.cluster_file import ClusterSettings, SettingValue
from reconciler.language.cron import expand_schedule
from reconciler.plan.cluster_file.settings import BLOCK_KINDS, BlockPath, sort_blocks
from reconciler.plan.cluster_file.text import format_value

MAX_SHOWN_VALUE_CHARS = 120
_LISTS_THAT_GUARD_OR_PLACE = frozenset({("gate", "checks"), ("node", "labels")})
"""Each item of these lists is a setting of its own, so dropping one is a removal."""


class SettingChange(NamedTuple):
    """A difference in one attribute, or a named block that is added or removed (`attribute` is "").

    A value is None if the attribute has its default, or its block is absent. If a limit is removed
    from a block that stays, `now_allowed` says what is allowed without it.
    """

    path: BlockPath
    attribute: str
    before: SettingValue | None
    after: SettingValue | None
    now_allowed: str = ""

    @property
    def setting(self) -> str:
        return self.path.name_setting(self.attribute)

    @property
    def action(self) -> Literal["add", "change", "remove"]:
        return "add" if self.before is None else "remove" if self.after is None else "change"

    def format_values(self) -> tuple[str, str]:
        """Return the old and the new value for display; each is "" if there is none."""
        before, after = (
            "" if value is None or not self.attribute else _shorten(format_value(value))
            for value in (self.before, self.after)
        )
        return before, after or self.now_allowed

    def describe(self) -> str:
        """Return the change in one line, such as `change source.prod.branch "v1" → "v2"`."""
        values = " → ".join(filter(None, self.format_values()))
        return f"{self.action} {self.setting} {values}".rstrip()


def _shorten(text: str) -> str:
    return text if len(text) <= MAX_SHOWN_VALUE_CHARS else f"{text[: MAX_SHOWN_VALUE_CHARS - 1]}…"


def diff_settings(before: ClusterSettings, after: ClusterSettings) -> Iterator[SettingChange]:
    """Yield the differences between two exports, in the order of the file."""
    for path in sort_blocks(before, after):
        old, new = before.get(path.key), after.get(path.key)
        if (old is None) != (new is None) and path.kind in ("source", "folder", "access"):
            yield SettingChange(path, "", None if old is None else "", None if new is None else "")
        settings = BLOCK_KINDS[path.kind].attributes
        is_block_kept = new is not None
        old, new = old or {}, new or {}
        for attribute in dict.fromkeys((*settings, *old, *new)):
            if old.get(attribute) == new.get(attribute):
                continue
            is_lifted = is_block_kept and attribute in settings and attribute not in new
            allowed = settings[attribute].unlimited if is_lifted else ""
            yield SettingChange(path, attribute, old.get(attribute), new.get(attribute), allowed)


def is_removal(change: SettingChange, stated: ClusterSettings) -> bool:
    """Return True if a change removes something or turns a gate off. `stated` is the file.

    A value that the file sets back to its default in so many words, such as `branch = "main"`, is
    not removed, unless that default is empty or false.
    """
    before = change.before
    after = change.after
    if after is None:
        return not stated.get(change.path.key, {}).get(change.attribute)
    if not isinstance(before, tuple) or not isinstance(after, tuple):
        return False
    if (change.path.kind, change.attribute) == ("gate", "window"):
        return any(map(_is_always_open, after)) and not any(map(_is_always_open, before))
    is_itemized = (change.path.kind, change.attribute) in _LISTS_THAT_GUARD_OR_PLACE
    return is_itemized and not set(before) <= set(after)


def _is_always_open(window: str) -> bool:
    return expand_schedule(window, last_weekday=7) == expand_schedule("* * * * *")
