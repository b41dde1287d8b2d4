"""Generate manifests from the schemas. The reader's errors say which statements must go."""

from __future__ import annotations

import importlib
import pkgutil
import random
from collections.abc import Iterable, Iterator
from typing import NamedTuple

from reconciler import language
from reconciler.language.schema import BlockSchema
from tests.language.all_attributes import PREREQUISITE_ATTRIBUTES

SCHEMAS: dict[str, BlockSchema] = {
    name.removesuffix("_SCHEMA").lower(): value
    for module in pkgutil.iter_modules(language.__path__, "reconciler.language.")
    for name, value in vars(importlib.import_module(module.name)).items()
    if isinstance(value, BlockSchema) and name != "SECRET_SCHEMA"
}
"""The schema of each block that is stored as a spec, by its keyword."""

# These are in the syntax of a manifest.
TEXT_PARTS = (
    *(r"\"", r"\\", r"\n", r"\r\n", r"\t", r"\u0008", r"\u000c", r"\u202e", r"\ufeff", r"\u0024"),
    *("$${HOME}", "%%{x}", r"\u0025", "{", "}", " ", "#", "007", "true", "é", "日本語", "😀"),
    *("\ue000", "\ue001", "$${secret(key)}", "${var.color}", "sorry.html", "END", "x" * 200),
)
REFERENCES = ("${secret(key)}", "${secret(shared)}", "${secret(new)}", "${service.api.address}")
FILES = {
    "app.env": b"PRICE='5 $ # ${all} of it'\ndotted.name=1\nTOKEN=${secret(key)}\n",
    "conf/nginx.conf": b"\xef\xbb\xbfreturn ${uri};\r\n$${secret(key)} ${var.color}\0",
    "logo.bin": bytes(range(256)),
    "empty": b"",
    "name.html": b"other.html",
    "wide.html": "\ufeff<p>\0é</p>\n".encode("utf-16"),
    "./": b"f1",
    "app/": b"f2",
}
_PAGES = ('"name.html"', '"wide.html"')
_VALUES = {
    "cpu": ("0.25", "0.01"),
    "cpu_max": ("1023.999",),
    "memory": ('"256M"', "4000001"),
    "replicas": ("0", "1"),
    "seccomp": ('"default"',),
    "command": ("[]",),
    "entrypoint": ("[]",),
    "devices": ('["/dev/a:/dev/b:r", "/dev/c:rw"]',),
    "stop_timeout": ('"10s"', '"10001ms"', '"30s"'),
    "watch": ("false",),
    "run": ('"before"',),
    "status": ("200", '"204,301-302"'),
    "schedule": ("false",),
    "keep": ("7",),
    "keep_daily": ("0", "7"),
    "verify": ("true", "false"),
    "from": ('"logo.bin"', '"empty"'),
    "forward_auth": tuple(f'"http://sso{path}"' for path in ("", "/*", "/oauth2/auth/*", "/a?b=")),
    "maintenance": _PAGES,
    "error_page": _PAGES,
    "backup": ("[]",),
    "services": ("[]", '["api", "*"]'),
    "url": ('"http://api.mill:80"',),
    "nofile": ('"1024:unlimited"', "-1"),
}
"""Values beside a schema's example, such as stated defaults."""
_PREREQUISITES = {**PREREQUISITE_ATTRIBUTES, "from": ("smtp", "mail")}
_LABELS = {
    "file": (
        "/a",
        "/b/a",
        "/A",
        "/c.mill",
        "/mill",
        "/日本 語?*",
        "/-$${x}",
        "/.",
        "/" + "n" * 300,
    ),
    "volume": ("data", "common", "v" * 40),
    "folder": ("media",),
    "route": ("NAME.example.com", "*.NAME.example.com", "bücher.NAME.test"),
    "listen": ("tcp", "udp"),
}
_ENTRIES = {
    "env": ("A", "b-c", '"dotted.name"', '"é ü"', '"for"', '"true"', '"null"', '"1"'),
    "args": ("TITLE", "_b"),
    "headers": ("X-Frame-Options", '"a$%!"'),
    "request_headers": ("X-Tenant",),
    "hosts": ('"db.internal" = "10.0.0.5"', 'six = "::1"'),
    "sysctls": ('"net.core.somaxconn" = 1024', '"net.ipv4.ip_local_port_range" = "1024 65000"'),
    "split": ("api = 10",),
}
"""The statements of the blocks that have no schema. A name alone gets a random text."""


class Line(NamedTuple):
    """A line of a manifest. `covers` is `BLOCK.NAME` for a statement of a schema."""

    depth: int
    text: str
    covers: str = ""


def _quote_random_text(rng: random.Random) -> str:
    parts = rng.choices(TEXT_PARTS + REFERENCES * rng.choice([0, 2]), k=rng.randint(0, 5))
    return f'"{"".join(parts)}"'


def list_goals() -> set[str]:
    """Return what the manifests must contain: each `BLOCK.NAME`, and the line of each value."""
    return {
        f"{kind}.{name}"
        for kind, schema in SCHEMAS.items()
        for name in (*schema.attributes, *schema.blocks)
    } | {f"{name} = {value}" for name, values in _VALUES.items() for value in values}


def generate_block(
    rng: random.Random, kind: str, name: str, goals: set[str], depth: int = 1
) -> Iterator[Line]:
    """Yield the statements of a block of the workload `name`, and its closing brace. Those among
    `goals` are more likely.
    """
    for entry in _ENTRIES[kind] if kind not in SCHEMAS else ():
        yield Line(depth, entry if "=" in entry else f"{entry} = {_quote_random_text(rng)}")
    schema = SCHEMAS.get(kind, BlockSchema("", {}))
    share = rng.choice([0.1, 0.5])
    chosen = {}
    for key, attribute in schema.attributes.items():
        example = attribute.example
        text = _quote_random_text(rng)
        others = {'"': (text,), "[": (f'["a", {text}]',), "t": ("false",)}.get(example[0], ())
        values = [text] if key == "content" else [example, example, *others, *_VALUES.get(key, ())]
        wanted = [value for value in values if f"{key} = {value}" in goals]
        wanted += values[:1] if f"{kind}.{key}" in goals else []
        is_needed = attribute.required or key in ("port", "size")
        if is_needed or rng.random() < (0.7 if wanted else share):
            chosen[key] = rng.choice(wanted or values)
    for other in (name for key in list(chosen) for name in _PREREQUISITES.get(key, ())):
        if other in schema.attributes:
            chosen.setdefault(other, schema.attributes[other].example)
    yield from (Line(depth, f"{key} = {value}", f"{kind}.{key}") for key, value in chosen.items())
    for key, block in schema.blocks.items():
        for label in _LABELS[key] if block.labels else [""]:
            if rng.random() < (0.3 if key in ("build", "file") else 0.7):
                quoted = label and f' "{label.replace("NAME", name)}"'
                yield Line(depth, f"{key}{quoted} {{", f"{kind}.{key}")
                yield from generate_block(rng, key, name, goals, depth + 1)
    yield Line(depth, "}")


def remove_statements(lines: list[Line], numbers: Iterable[int]) -> list[Line]:
    """Remove the statements that start at these line numbers."""
    removed = set()
    for start in (number - 1 for number in numbers):
        removed.add(start)
        for index in range(start + 1, len(lines)):
            if lines[index].depth <= lines[start].depth:
                break
            removed.add(index)
    return [line for index, line in enumerate(lines) if index not in removed]
