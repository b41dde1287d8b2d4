"""Describe the public interfaces: commands, exit codes, API endpoints and the language.

Run as a script, it prints those of the mill on its path. `record.py` stores that for each release.
"""

from __future__ import annotations

import json
from collections.abc import Iterator
from typing import Any

import click
import msgspec

JsonObject = dict[str, Any]

IMAGE = 'image = "r.example.com/a:1"'
BLOCK_TEMPLATES = {  # each block's template, and the attributes that it requires
    "service": ('service "a" {{ {} }}', {"image": IMAGE, "port": "port = 8080"}),
    "task": ('task "a" {{ {} }}', {"image": IMAGE}),
    "health": (f'service "a" {{{{ {IMAGE}; port = 1; health {{{{ {{}} }}}} }}}}', {}),
    "route": (f'service "a" {{{{ {IMAGE}; port = 1; route "a.example.com" {{{{ {{}} }}}} }}}}', {}),
    "file": (
        f'service "a" {{{{ {IMAGE}; port = 1; file "/etc/a" {{{{ {{}} }}}} }}}}',
        {"content": 'content = "x"'},
    ),
    "listen": (f'service "a" {{{{ {IMAGE}; port = 1; listen "tcp" {{{{ {{}} }}}} }}}}', {}),
    "volume": (
        f'service "a" {{{{ {IMAGE}; port = 1; volume "a" {{{{ {{}} }}}} }}}}',
        {"path": 'path = "/a"', "size": 'size = "5Gi"'},
    ),
}
COMMON_VALUES = {
    "command": '["serve", "-v"]',
    "cpu": "0.5",
    "entrypoint": '["/bin/web"]',
    "memory": '"512M"',
    "pull": '"always"',
    "read_only": "true",
    "registry_auth": '"ghcr"',
    "tmpfs": '["/tmp"]',
    "user": '"1000:1000"',
    "workdir": '"/srv"',
    "image": '"r.example.com/a@sha256:' + "0" * 64 + '"',
}
ATTRIBUTE_VALUES = {  # a value for each attribute of 0.1.0
    "service": COMMON_VALUES
    | {
        "bake": '"3s"',
        "max_parallel": "2",
        "per_node": "true",
        "port": "9090",
        "replicas": "2",
        "singleton": "true",
        "stop_timeout": '"30s"',
        "strategy": '"surge"',
    },
    "task": COMMON_VALUES | {"run": '"before"', "schedule": '"0 3 * * *"', "timeout": '"10s"'},
    "health": {
        "path": '"/health"',
        "tcp": "true",
        "command": '["ok"]',
        "interval": '"5s"',
        "timeout": '"1s"',
        "deadline": '"90s"',
        "healthy": "2",
        "unhealthy": "5",
    },
    "route": {"path": '"/api"', "websocket": "true", "strip_prefix": "true", "tls": "true"},
    "file": {"content": '"text"', "mode": '"0440"'},
    "listen": {"port": "5432"},
    "volume": {"path": '"/data"', "size": '"6Gi"'},
}
FULL_MANIFESTS = (
    'service "a" { ' + IMAGE + '; port = 1; env { A = "x"; '
    'B = "${secret(b.c)}:${service.d.address}"; C = "$${x}" } }\n'
    'service "d" { ' + IMAGE + '; port = 2; depends_on = ["a"] }',
    'variables { tag = "v2" }\nservice "a" { image = "r.example.com/a:${var.tag}"; port = 1 }',
    'task "a" { ' + IMAGE + '; schedule = "0 3 * * *"; overlap = "queue"; '
    'timezone = "Asia/Tokyo" }',
    'service "a" { ' + IMAGE + '; port = 1; volume "a" { path = "/a"; ephemeral = true } }',
    'service "a" {\n  # a comment\n  '
    + IMAGE
    + '\n  command = [\n    "a", // b\n    "c",\n  ]\n}\n',
    'service "a" { ' + IMAGE + "; port = 1; env { A = <<E\nx\n  y\nE\n} }",
    'service "a" { ' + IMAGE + "; port = 1; env { A = <<-E\n  x\n    y\n  E\n} }",
)


def describe_contracts() -> JsonObject:
    """Return a description of all public interfaces."""
    from reconciler.api.client.connection import RequestRejectedError, exit_code_for_error
    from reconciler.api.server.app import CALLS
    from reconciler.api.server.openapi import build_openapi_document
    from reconciler.api.types.answers import Problem
    from reconciler.cli.main import cli

    problems = (
        Problem(type="", title="", status=status, detail="")
        for status in (400, 401, 403, 404, 405, 409, 413, 415, 422, 429, 500, 503)
    )
    return {
        "commands": dict(describe_commands("mill", cli)),
        "exit codes": {
            str(problem.status): exit_code_for_error(RequestRejectedError(problem))
            for problem in problems
        },
        "api": _strip_descriptions(json.loads(msgspec.json.encode(build_openapi_document(CALLS)))),
        "language": {text: parse_manifest(text) for text in sample_manifests()},
    }


def describe_commands(path: str, command: click.Command) -> Iterator[tuple[str, JsonObject]]:
    """Yield each command's full name and its parameters by name."""
    parameters = {}
    for param in command.params:
        info = param.to_info_dict()
        parameters[param.name] = {
            "kind": info["param_type_name"],
            "type": info["type"]["name"],
            "opts": sorted([*param.opts, *param.secondary_opts]),
            "required": param.required,
            "nargs": param.nargs,
            "multiple": param.multiple,
            "flag": bool(getattr(param, "is_flag", False)),
        }
        if isinstance(param.type, click.Choice):
            parameters[param.name]["choices"] = list(param.type.choices)
    yield path, parameters
    if isinstance(command, click.Group):
        context = click.Context(command)
        for name in command.list_commands(context):
            subcommand = command.get_command(context, name)
            assert subcommand is not None
            yield from describe_commands(f"{path} {name}", subcommand)


def sample_manifests() -> Iterator[str]:
    """Yield one manifest for each attribute, and several for other language features."""
    for block, values in ATTRIBUTE_VALUES.items():
        template, required = BLOCK_TEMPLATES[block]
        for name, value in values.items():
            yield template.format("; ".join((required | {name: f"{name} = {value}"}).values()))
    yield from FULL_MANIFESTS


def parse_manifest(text: str) -> JsonObject:
    """Parse a manifest and return it as built-in types."""
    from reconciler.language.read import read_manifest

    reading = read_manifest({"a.mill": text.encode()})
    assert not reading.problems, (text, reading.problems)
    description: JsonObject = msgspec.to_builtins(reading.manifest)
    return description


def _strip_descriptions(document: Any) -> Any:
    """Return an OpenAPI document without its summaries and descriptions."""
    if isinstance(document, dict):
        return {
            key: _strip_descriptions(value)
            for key, value in document.items()
            if key not in ("summary", "description") or not isinstance(value, str)
        }
    return list(map(_strip_descriptions, document)) if isinstance(document, list) else document


if __name__ == "__main__":
    print(
        "{"
        + ",\n".join(
            f"{json.dumps(key)}: {{\n"
            + ",\n".join(
                f"{json.dumps(name)}: {json.dumps(description, sort_keys=True)}"
                for name, description in sorted(part.items())
            )
            + "}"
            for key, part in describe_contracts().items()
        )
        + "}"
    )
