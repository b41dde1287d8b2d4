"""Format durations for people. Manifests use the exact form of `language/value_formatting.py`."""

from __future__ import annotations

MINUTES_PER_HOUR = 60
MINUTES_PER_DAY = 1440


def format_human_duration(
    duration_s: float, *, compact: bool = False, tenths_below_s: float = 0
) -> str:
    """Format seconds as `16 s`, `25 min`, `2 h 54 min`, `14 h` or `9 days`.

    The `compact` form is a single word, such as `25m` or `2h54m`. A duration below
    `tenths_below_s` has one decimal. `mill.js` has the same logic.
    """
    duration_s = max(0.0, duration_s)
    minutes = round(duration_s / 60)
    hours, rest = divmod(minutes, MINUTES_PER_HOUR)
    days = round(minutes / MINUTES_PER_DAY)
    if duration_s < tenths_below_s:
        parts = [(f"{duration_s:.1f}", "s")]
    elif duration_s < 100:
        parts = [(f"{duration_s:.0f}", "s")]
    elif not hours:
        parts = [(str(minutes), "min")]
    elif rest and hours < 10:
        parts = [(str(hours), "h"), (str(rest), "min")]
    elif minutes < MINUTES_PER_DAY:
        parts = [(str(hours), "h")]
    else:
        parts = [(str(days), "day" if days == 1 else "days")]
    if compact:
        return "".join(number + unit[0] for number, unit in parts)
    return " ".join(f"{number} {unit}" for number, unit in parts)
