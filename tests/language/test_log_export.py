"""The `log_export` block."""

from __future__ import annotations

import pytest

from reconciler.language.read import read_manifest


@pytest.mark.parametrize(
    ("url", "expected", "receiver"),
    [
        ("HTTP://Loki.Mill.:3100/otlp/v1/logs", "http://loki.mill:3100/otlp/v1/logs", "loki"),
        ("http://otel.mill", "http://otel.mill/v1/logs", "otel"),
        ("https://[::1]:4318?a=b", "https://[::1]:4318/v1/logs?a=b", ""),
        ("http://loki.mill.example.com/", "http://loki.mill.example.com/", ""),
    ],
)
def test_url_is_normalized(url: str, expected: str, receiver: str) -> None:
    text = f'log_export "out" {{ url = "{url}" }}'
    (spec,) = read_manifest({"a.mill": text.encode()}).require_valid().log_exports
    assert (spec.url, spec.receiver_service) == (expected, receiver)
    assert (spec.auth, spec.services, spec.access) == ("", ("*",), False)


@pytest.mark.parametrize(
    ("body", "expected"),
    [
        ("", "requires `url`"),
        ('url = "loki:3100"', "must be an http:// or https:// URL"),
        ('url = "http://a:99999/"', "must be an http:// or https:// URL"),
        ('url = "http://a/b\\r\\nX: y"', "must be an http:// or https:// URL"),
        ('url = "https://me:hunter2@a/"', "must not contain a user name or password"),
        ('url = "https://loki.mill/"', "must start with http://SERVICE.mill"),
        ('url = "http://a/"; services = ["A b"]', "invalid name"),
        ('url = "http://a/"; headers { Content-Type = "a" }', "the export sets it"),
        ('url = "http://a/"; headers { Connection = "a" }', "framing"),
        ('url = "http://a/"; headers { A = "a"; a = "b" }', "duplicate header"),
        ('url = "http://a/"; headers { A = "hunter2\\r\\nB: c" }', "printable ASCII"),
        ('url = "http://a/"; headers { A = "" }', "printable ASCII"),
        ('url = "http://a/"; auth = "a"; headers { Authorization = "b" }', "conflicts"),
        ('url = "http://a/"; services = []', "selects no logs"),
        ('url = "http://a/" }\nlog_export "out" { url = "http://b/"', "already used"),
    ],
)
def test_invalid_block_has_one_problem(body: str, expected: str) -> None:
    (problem,) = read_manifest({"a.mill": f'log_export "out" {{ {body} }}'.encode()}).problems
    assert expected in problem.message
    assert "hunter2" not in problem.message
