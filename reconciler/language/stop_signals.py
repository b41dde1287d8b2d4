"""Read `stop_signal`. The signals are those of Linux, whichever system reads the manifest."""

from __future__ import annotations

from reconciler.language.source_text_and_errors import quote_for_message
from reconciler.language.symbol_table import ManifestReadCursor
from reconciler.language.syntax_tree import NumberLiteral, SyntaxValue
from reconciler.language.value_parsers import InvalidValueError, read_string

_STANDARD_NAMES = (
    "HUP INT QUIT ILL TRAP ABRT BUS FPE KILL USR1 SEGV USR2 PIPE ALRM TERM STKFLT CHLD CONT STOP "
    "TSTP TTIN TTOU URG XCPU XFSZ VTALRM PROF WINCH IO PWR SYS"
)
_REAL_TIME_NAMES = (
    "RTMIN",
    *(f"RTMIN+{offset}" for offset in range(1, 16)),
    *(f"RTMAX-{offset}" for offset in range(14, 0, -1)),
    "RTMAX",
)
_NAMES_BY_NUMBER = {
    str(number): name
    for number, name in (*enumerate(_STANDARD_NAMES.split(), 1), *enumerate(_REAL_TIME_NAMES, 34))
}


def read_stop_signal(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read a signal's name or number, and return its full name, such as `SIGINT`."""
    text = value.text if isinstance(value, NumberLiteral) else read_string(cursor, value)
    name = _NAMES_BY_NUMBER.get(text) or text.upper().removeprefix("SIG")
    if name not in _NAMES_BY_NUMBER.values():
        raise InvalidValueError(
            value.start,
            f"must be a Linux signal, not {quote_for_message(text)}",
            'for example: stop_signal = "SIGINT"',
        )
    return f"SIG{name}"
