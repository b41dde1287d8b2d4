"""Fuzz the Compose importer: any input gives a valid manifest or a clear error."""

from __future__ import annotations

import json
import os
import random

import pytest

from reconciler.errors import Malformed
from reconciler.language.read import read_manifest
from reconciler.language.top_level_blocks import find_referenced_files
from tests.importers.compose_keys import SERVICE_KEYS, expand_key_paths
from tests.importers.helpers import run_import

ROUNDS = 12 * int(os.environ.get("MILL_ODD_INPUT", "1"))
PROJECT_FILES = {
    "a.conf": "x ${A} db:5432\n",
    "a.env": "A=1\nB\n=\nPASSWORD='a\nb'\n",
    "d/x": "1",
    "d/y": "2",
}
FUZZ_STRINGS = (
    "",
    "a",
    "0",
    "-1",
    "80",
    "80:80",
    "127.0.0.1:1:80/udp",
    "1-3:4-6",
    "a:b:c",
    "a:/b",
    "./a.conf:/etc/a",
    "./d:/d:ro",
    "/:/x",
    "..:/y",
    "/b",
    "~/x:/z",
    "${A}",
    "${A:-b}:/c",
    "$$",
    "${",
    "db",
    "service:db",
    "1m30s",
    "512m",
    "1e3",
    "true",
    "no",
    "\u00fc\u200b",
    "a b 'c",
    "--password x1y2",
    "x" * 300,
    "a=b",
    "A=${PASSWORD}",
    "http://u:p4ss@db/",
    "NONE",
    "CMD-SHELL",
    "a.env",
    "host-gateway",
    "x=host-gateway",
    "%{a}",
    "\t",
    "\\",
    '"',
)
TOP_LEVEL_SERVICE_KEYS = sorted(
    {path.split(".")[0].removesuffix("[]") for path in expand_key_paths(SERVICE_KEYS)} | {"extends"}
)
NESTED_KEYS = (
    "source",
    "target",
    "type",
    "published",
    "test",
    "interval",
    "retries",
    "soft",
    "hard",
    "limits",
    "resources",
    "memory",
    "cpus",
    "replicas",
    "condition",
    "file",
    "service",
    "context",
    "dockerfile",
    "db",
    "PASSWORD",
)


def _random_value(rng: random.Random, depth: int = 0) -> object:
    kind = rng.random()
    if depth > 2 or kind < 0.5:
        return rng.choice((None, 3, 1.5, True, *FUZZ_STRINGS))
    if kind < 0.75:
        return [_random_value(rng, depth + 1) for _ in range(rng.randrange(4))]
    return {
        rng.choice(NESTED_KEYS + FUZZ_STRINGS[:9]): _random_value(rng, depth + 1)
        for _ in range(rng.randrange(4))
    }


@pytest.mark.slow
@pytest.mark.parametrize("seed", range(4))
def test_random_compose_values_give_valid_manifest_or_clean_error(seed: int) -> None:
    rng = random.Random(seed)
    for _ in range(ROUNDS):
        services = {
            name: {"image": "app"}
            | {
                key: _random_value(rng)
                for key in rng.sample(TOP_LEVEL_SERVICE_KEYS, rng.randrange(1, 7))
            }
            for name in rng.sample(("db", "web", "my_db", "1", "ä", "x" * 60), 2)
        }
        top_level = {key: {"a": _random_value(rng)} for key in ("volumes", "configs", "secrets")}
        text = json.dumps({"services": services, **top_level}, ensure_ascii=rng.random() < 0.5)
        try:
            result = run_import(text, files=PROJECT_FILES)
        except Malformed:
            continue
        files = {"app.mill": result.text.encode()}
        files |= {
            reference.path: PROJECT_FILES[reference.path].encode()
            for reference in find_referenced_files(files, {})
            if not reference.dockerfile
        }
        assert read_manifest(files).problems == (), f"{text}\n{result.text}"
