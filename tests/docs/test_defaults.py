"""Each line that `defaults.md` gives for a manifest turns its default off.

`test_commands.py` checks the page's commands, and `test_limits.py` its figures.
"""

from __future__ import annotations

from collections.abc import Callable

import pytest

from reconciler.fsm.state import State
from reconciler.language import spec as specs
from reconciler.language.read import read_manifest
from reconciler.plan.data.upgrades import list_upgrade_volumes
from tests.docs.pages import find_inline_code, read_table

_ROUTED = 'route "example.org" { }; %s'
_VOLUME = 'volume "data" { path = "/data"; size = "1G"; %s }'
_BESIDE_VOLUME = _VOLUME % "" + "; %s"
DEFAULTS: dict[str, tuple[str, Callable[[specs.ServiceSpec], bool]]] = {
    "watch = false": (_ROUTED, lambda spec: not spec.skips_watch),
    'stop_timeout = "11s"': (
        _ROUTED,
        lambda spec: spec.stop_timeout_ms == specs.DEFAULT_STOP_TIMEOUT_MS,
    ),
    'stop_timeout = "10s"': ("%s", lambda spec: spec.kill_timeout_ms == specs.JOB_STOP_TIMEOUT_MS),
    "backup = false": (_VOLUME, lambda spec: spec.volumes[0].needs_backup),
    "verify = false": (
        _VOLUME % "backup { %s }",
        lambda spec: not spec.volumes[0].backup.verify_ms,
    ),
    "upgrade { backup = [] }": (
        _BESIDE_VOLUME,
        lambda spec: bool(list_upgrade_volumes(State(), spec)),
    ),
    'pull = "always"': (_BESIDE_VOLUME, lambda spec: spec.pull == "missing"),
    'strategy = "surge"': (
        'folder "media" { path = "/media" }; %s',
        lambda spec: spec.is_only_writer,
    ),
    'disposable_paths = ["/app/index.db"]': ("%s", lambda spec: not spec.disposable_paths),
    "tls = false": (
        'route "example.org" { auth = "admins"; %s }',
        lambda spec: not spec.routes[0].allows_plain_http,
    ),
    'route "example.org" { path = "/admin" }': (_ROUTED, lambda spec: len(spec.routes) == 1),
}
"""For each line, its place in a service, and whether a service gets the default."""
LINES = {
    code
    for row in read_table("docs/reference/defaults.md", "area", "by default, mill")
    for code in find_inline_code(row["to turn it off"])
    if " " in code and not code.startswith("mill ")
}


def read_service(settings: str) -> specs.ServiceSpec:
    text = f'service "web" {{ image = "nginx:1"; port = 80; {settings} }}'
    result = read_manifest({"app.mill": text.encode()})
    assert result.problems == ()
    return result.manifest.services[0]


@pytest.mark.parametrize("line", sorted(LINES | DEFAULTS.keys()))
def test_documented_line_turns_its_default_off(line: str) -> None:
    assert line in LINES
    place, has_default = DEFAULTS[line]
    assert has_default(read_service(place % ""))
    assert not has_default(read_service(place % line))
