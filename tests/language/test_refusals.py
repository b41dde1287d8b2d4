"""Invalid values and exceeded limits in manifests, SOPS files and stored specs."""

from __future__ import annotations

import json

import pytest

from reconciler.errors import MillError
from reconciler.language.read import read_manifest
from reconciler.language.sops_file import MAX_SOPS_VALUES, parse_sops_file
from reconciler.language.sops_formats import SopsFileError
from reconciler.language.spec import decode_service_spec, decode_task_spec
from tests.language.helpers import read_workload
from tests.support.sops_files import read_fixture

VOLUME = 'volume "v" { path = "/a"; size = "1G"; backup { %s } }'


def format_list(count: int, suffix: str = "") -> str:
    return json.dumps([f"n{number}{suffix}" for number in range(count)])


def format_attributes(count: int) -> str:
    return "; ".join(f'n{number} = "a"' for number in range(count))


@pytest.mark.parametrize(
    ("attribute", "message"),
    [
        ('entrypoint = ["", "serve"]', "starts with an empty program name"),
        ('entrypoint = ["server "]', "whitespace in its program name"),
        ('depends_on = ["My DB"]', "contains an invalid service name"),
        ('depends_on = ["db", "db"]', "twice"),
        ('devices = ["a.test/gpu=all", "a.test/gpu=all"]', "twice"),
        ('devices = ["/dev/a:/dev/c", "/dev/b:/dev/c"]', "twice"),
        ("ulimits { nofile = { soft = 1 } }", "must be a number, not an object"),
        ('ulimits { nofile = "many" }', '"SOFT:HARD" or "unlimited"'),
        ('ulimits { nofile = "2048:1024" }', "soft limit greater than its hard limit"),
        ('hosts { "a b" = "192.0.2.1" }', "invalid host name"),
        ('hosts { db = "192.0.2.1"; DB = "192.0.2.2" }', "duplicate host"),
        ('user = "9999999999"', "must have IDs up to"),
        (f'env_file = "{"a" * 201}"', "at most 200 characters"),
        (f'build {{ context = "{"a" * 201}" }}', "at most 200 characters"),
        (VOLUME % 'to = "backups"', "must be a backup location"),
        (VOLUME % 'verify = "366d"', "a duration from 1s to 365d"),
        ('nodes = ["big disk"]', "invalid label or node name"),
        ('nodes = ["ssd", "ssd"]', "twice"),
        ('health { path = "/up#top" }', "without spaces or `#`"),
        ('route "a" { split { b = 1; b = 2 } }', "duplicate service `b`"),
        (f'route "a" {{ auth_headers = {format_list(33)} }}', "limit of 32 headers"),
    ],
    ids=lambda text: text[:40],
)
def test_invalid_value_is_reported_at_its_line(attribute: str, message: str) -> None:
    problems = read_workload(attribute).problems
    assert [problem.line for problem in problems if message in problem.message] == [3], problems


def test_number_of_values_in_a_sops_file_is_limited() -> None:
    document = json.loads(read_fixture("secrets.json"))
    document["ports_unencrypted"] = [80] * (MAX_SOPS_VALUES - 1)
    assert len(parse_sops_file("a.json", json.dumps(document).encode()).values) == MAX_SOPS_VALUES
    document["ports_unencrypted"].append(80)
    with pytest.raises(SopsFileError, match=f"exceeds the limit of {MAX_SOPS_VALUES} values"):
        parse_sops_file("a.json", json.dumps(document).encode())


@pytest.mark.parametrize(
    ("text", "message"),
    [
        (f'alarm "a" {{ mail = {format_list(21, "@a.test")} }}', "limit of 20 addresses"),
        (f'log_export "a" {{ services = {format_list(201)} }}', "limit of 200 names"),
        (f'log_export "a" {{ headers {{ {format_attributes(21)} }} }}', "limit of 20 headers"),
        (f'project = "p"\nservice "a" {{ aliases = {format_list(21)} }}', "limit of 20 names"),
        ('project = "p"\nglobal_volumes = ["My DB"]', "contains an invalid name"),
        ("variables { a { } }", "`variables` cannot contain blocks"),
        (f'variables {{ {"a" * 65} = "" }}', "invalid variable name"),
        (f"variables {{ {format_attributes(1001)} }}", "limit of 1000 variables"),
        (f'variables {{ a = "{"a" * 4097}" }}', "limit of 4096 characters"),
        ("variables { a = word }", "must be plain text, not a bare word"),
        ('variables { a = "yes" }\nservice "a" { read_only = "${var.a}" }', "value is `yes`"),
        ('service "a" { file "/a" { from = "photo"; template = true } }', "as a template"),
    ],
    ids=lambda text: text[:40],
)
def test_invalid_block_is_reported(text: str, message: str) -> None:
    problems = read_manifest({"a.mill": text.encode(), "photo": b"\x80"}).problems
    assert any(message in problem.message for problem in problems), problems


def test_spec_without_its_fields_is_not_decoded() -> None:
    for kind, decode in (("service", decode_service_spec), ("task", decode_task_spec)):
        with pytest.raises(MillError, match=f"cannot decode a {kind} spec"):
            decode(b"\x80")
