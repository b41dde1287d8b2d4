"""The variables, attributes, fields and options that the manual names exist in the product."""

from __future__ import annotations

import re
from functools import cache
from pathlib import Path

import pytest

from reconciler.cli.helptext import iter_all_commands
from reconciler.cli.main import cli
from reconciler.language.top_level_blocks import PREVIEW_VARIABLES
from tests.docs.pages import (
    CONTRIBUTOR_PAGES,
    PAGES,
    ROOT,
    find_inline_code,
    read_prose,
    relative_name,
)

USER_PAGES = [
    page
    for page in PAGES
    if page not in CONTRIBUTOR_PAGES
    and page.name not in ("UPGRADE-HISTORY.md", "dependencies.md", "upgrading.md")
]
"""The other pages also name functions, other packages, and names that no longer exist."""
OTHER_NAMES = """
    MILL_PURGE MILL_VERSION
    af_alg app_a app_b app_replaced auth_request disable_ipv6 handle_errors handle_path header_up
    heroku_ext higher_prio_send_advert ip_hash no_healthy_upstream protocol_error proxy_pass
    real_ip remote_addr reset_db response_header_timeout unicast_peer unicast_src_ip
    virtual_ipaddress virtual_router_id weighted_round_robin workflow_run
"""
"""Names of other programs, of examples, and of the package's scripts."""
OTHER_OPTIONS = """
    --allow-downgrades --cache-from --cache-to --checksum --create --deploy-hook --dest-tls-verify
    --device --max-requests --max-tasks-per-child --maxmemory --maxmemory-policy --no-owner
    --platform --requirepass --run-hook --security --threads --tls-verify
"""
"""Options of other programs."""

_DOCSTRING_OR_COMMENT_RE = re.compile(r'^ *""".*?"""|^ *#[^\n]*', re.MULTILINE | re.DOTALL)
_STRING_OR_FIELD_RE = re.compile(r'"[^"\n]*"|= \w*""".*?"""|^    \w+: [^\n]*[^,\n]$', re.M | re.S)
_NAME_RE = re.compile(r"(?:\$\{?)?([a-z][a-z0-9]*(?:_[a-z0-9]+)+|MILL_\w+)(?:\}| ?=.*| \{.*)?")


@cache
def _read_public_words() -> frozenset[str]:
    """Return the words of the product's strings and field names.

    Function names and comments are left out, so that a rename of both the code and the manual
    does not hide a name that users cannot type.
    """
    return frozenset(
        word
        for file in (ROOT / "reconciler").rglob("*.py")
        for text in _STRING_OR_FIELD_RE.findall(_DOCSTRING_OR_COMMENT_RE.sub("", file.read_text()))
        for word in re.findall(r"\w+", text)
    )


@cache
def _list_options() -> frozenset[str]:
    commands = [cli, *(command for _, command in iter_all_commands(cli))]
    params = [param for command in commands for param in command.params]
    return frozenset(flag for param in params for flag in (*param.opts, *param.secondary_opts))


@pytest.mark.parametrize("page", USER_PAGES, ids=relative_name)
def test_variables_attributes_and_fields_exist(page: Path) -> None:
    codes = find_inline_code(read_prose(page))
    names = {
        match[1].removeprefix("mill_")  # the prefix of metrics
        for code in codes
        if (match := _NAME_RE.fullmatch(code))
    }
    names |= set(re.findall(r"\bMILL_[A-Z_]+", page.read_text()))
    unknown = names - _read_public_words() - set(OTHER_NAMES.split())
    assert not unknown, f"correct {sorted(unknown)}, or add them to OTHER_NAMES"


@pytest.mark.parametrize("page", USER_PAGES, ids=relative_name)
def test_options_named_without_their_command_exist(page: Path) -> None:
    codes = find_inline_code(read_prose(page))
    options = {match[1] for code in codes if (match := re.match(r"(--\w[\w-]*)(?:[ =]|$)", code))}
    unknown = options - _list_options() - set(OTHER_OPTIONS.split())
    assert not unknown, f"correct {sorted(unknown)}, or add them to OTHER_OPTIONS"


@cache
def _read_source_words() -> frozenset[str]:
    directories = ("reconciler", "tests", "bench")
    files = [file for directory in directories for file in (ROOT / directory).rglob("*.py")]
    return frozenset(
        word for file in files for word in re.findall(r"\w+", f"{file.stem} {file.read_text()}")
    )


@pytest.mark.parametrize("page", CONTRIBUTOR_PAGES, ids=relative_name)
def test_identifiers_in_pages_for_developers_exist(page: Path) -> None:
    codes = find_inline_code(read_prose(page))
    names = {code for code in codes if re.fullmatch(r"\w+_\w+|(?:[A-Z][a-z]+){2,}", code)}
    assert names - _read_source_words() == set()


def test_preview_variables_are_those_of_the_code() -> None:
    codes = find_inline_code(read_prose(ROOT / "docs/reference/previews.md"))
    assert {code for code in codes if re.fullmatch(r"\w*preview\w*", code)} == PREVIEW_VARIABLES
