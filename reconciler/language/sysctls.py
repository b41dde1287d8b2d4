"""Read the `sysctls` block: kernel parameters that affect only one container."""

from __future__ import annotations

import re

from reconciler.language.schema import iter_attributes, read_attribute_value
from reconciler.language.source_text_and_errors import DiagnosticError, quote_for_message
from reconciler.language.spec import Sysctl
from reconciler.language.symbol_table import ManifestReadCursor
from reconciler.language.syntax_tree import Block, NumberLiteral, SyntaxValue
from reconciler.language.value_parsers import InvalidValueError, literal_source_text, read_string

_EXAMPLE = 'for example: "net.core.somaxconn" = 1024'
_NAME_RE = re.compile(r"(?=.{1,253}$)[a-z0-9_]+(\.[a-z0-9_-]+)+")
_VALUE_RE = re.compile(r"[A-Za-z0-9_,.:-][A-Za-z0-9_,.: -]{0,255}")
_NAMESPACED_RE = re.compile(
    r"net\..+|fs\.mqueue\..+|kernel\.(msg(max|mnb|mni)|sem|shm(all|max|mni|_rmid_forced))"
)
"""The parameters of the network and IPC namespaces, which every container has to itself."""
_HOST_WIDE_NETWORK_RE = re.compile(
    r"net\.core\.([rw]mem_(max|default)|netdev_.+|default_qdisc|bpf_.+)"
    r"|net\.ipv4\.((tcp|udp)_mem|tcp_allowed_congestion_control)"
    r"|net\.nf_conntrack_max"
    r"|net\.netfilter\.nf_(conntrack_(max|expect_max|buckets)|hooks_lwtunnel|log_all_netns)"
)
"""Network parameters that belong to the whole machine. Some kernels let a namespace change them."""


def is_namespaced_sysctl(name: str) -> bool:
    """Return True if setting this kernel parameter in a container affects only that container."""
    return bool(
        _NAME_RE.fullmatch(name)
        and _NAMESPACED_RE.fullmatch(name)
        and not _HOST_WIDE_NETWORK_RE.fullmatch(name)
    )


def read_sysctls_block(cursor: ManifestReadCursor, block: Block) -> tuple[Sysctl, ...]:
    """Read a `sysctls` block into kernel parameters, sorted by name."""
    sysctls: dict[str, Sysctl] = {}
    for item in iter_attributes(cursor, block, _EXAMPLE):
        with cursor.catch_and_record_errors():
            name = item.name.strip('"')
            if not _NAME_RE.fullmatch(name):
                raise DiagnosticError(
                    item.start, f"invalid sysctl name {quote_for_message(name)}", _EXAMPLE
                )
            if not is_namespaced_sysctl(name):
                raise DiagnosticError(
                    item.start,
                    f"the sysctl {quote_for_message(name)} applies to the whole machine",
                    "set it on the nodes, in /etc/sysctl.d",
                )
            if name in sysctls:
                raise DiagnosticError(
                    item.start, f"duplicate sysctl {quote_for_message(name)}", "remove one of them"
                )
            cursor.record_field_position(f"sysctls.{name}", item.start)
            value = read_attribute_value(
                cursor.enter_block(f"sysctls.{name}"), item, _read_setting, "1024"
            )
            sysctls[name] = Sysctl(name, value)
    return tuple(sorted(sysctls.values()))


def _read_setting(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    text = (
        literal_source_text(value)
        if isinstance(value, NumberLiteral)
        else read_string(cursor, value)
    )
    if not _VALUE_RE.fullmatch(text):
        raise InvalidValueError(
            value.start,
            f"must be numbers or words, up to 256 characters, not {quote_for_message(text)}",
            'for example: 1024, "1024 65000" or "bbr"',
        )
    return text


def render_sysctls(sysctls: tuple[Sysctl, ...]) -> dict[str, str]:
    return {f"sysctls.{sysctl.name}": sysctl.value for sysctl in sysctls}
