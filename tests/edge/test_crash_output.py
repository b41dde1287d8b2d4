"""The reason that is taken from Envoy's log after a crash."""

from __future__ import annotations

from reconciler.edge.envoy.crash_output import describe_envoy_output

PREFIX = "[2026-01-01 10:00:00.146][12][critical][backtrace] [./source/server/backtrace.h:173] "


def test_state_dump_neither_hides_the_reason_nor_reveals_a_request():
    lines = [
        "[2026-01-01 10:00:00.080][12][warning][misc] [message_validator_impl.cc:23] Deprecated",
        f"{PREFIX}Caught Segmentation fault, suspect faulting address 0x10c4",
        f"{PREFIX}Backtrace (use tools/stack_decode.py to get line numbers):",
        *(f"{PREFIX}#{number}: [0x7f878480ed70]" for number in range(120)),
        "ConnectionImpl 0x104a3fb82b40, connecting_: 0, bind_error_: 0, state(): Open",
        "    'authorization', 'Bearer of a visitor'",
    ]
    assert describe_envoy_output("\n".join(lines)) == (
        "Envoy's last output: Caught Segmentation fault, suspect faulting address 0x10c4"
    )
