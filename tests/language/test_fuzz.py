"""Fuzz the manifest reader: any input gives a result whose problems have valid positions."""

from __future__ import annotations

from pathlib import Path

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reconciler.language.formatter import format_manifest
from reconciler.language.read import ManifestReadResult, read_manifest
from reconciler.language.source_text_and_errors import InvalidManifestError
from reconciler.util.text import decode_text, normalize_newlines, transcode_to_utf8
from tests.language.generated_manifests import manifest_texts
from tests.language.manifests import SAMPLE_MANIFEST
from tests.support.fuzz import fuzz_settings, mutated

GOLDEN_MANIFEST = (Path(__file__).parent / "golden/specs-v1.mill").read_text()
MANIFEST_WITH_VARIABLES = """variables { n = 2; flag = true }
service "s" { image = "a:${var.n}"; replicas = var.n; read_only = var.flag
  env { A = 0x10; B = 1.0; C = <<-END
    text of ${secret(key)}
    END
  }
}
"""
VALID_MANIFESTS = [
    text.encode(encoding)
    for text in (SAMPLE_MANIFEST, GOLDEN_MANIFEST, MANIFEST_WITH_VARIABLES)
    for encoding in ("utf-8", "utf-8", "utf-8-sig", "utf-16")
]
FUZZ_FRAGMENTS = [
    fragment.encode()
    for fragment in (
        "{",
        "}",
        '"',
        "${",
        "%{",
        "<<E\n",
        ";",
        "[",
        "]",
        "(",
        "=",
        "#",
        "/*",
        "*/",
        "\\",
        "1",
        "null",
        ",",
        "\r",
        "\0",
        "for",
        "?",
        ":",
        "=>",
        "...",
        '""',
        "-",
        ".",
        "var.n",
        "0x",
        "1_0",
        "\f",
        "\u201c",
        "\u00a0",
        "\u200b",
        "\uff1d",
        "\u2028",
        "\ufeff",
        "\u202e",
        "e\u0301",
    )
]


def read_and_check_problems(data: bytes) -> ManifestReadResult:
    """Read a manifest, and assert that each problem is printable and has a valid position and a
    hint.
    """
    result = read_manifest({"a.mill": data})
    lines = normalize_newlines(decode_text(data, errors="replace")).split("\n")
    for problem in result.problems:
        assert 1 <= problem.line <= len(lines)
        assert 1 <= problem.column <= len(lines[problem.line - 1]) + 1
        assert problem.message.isprintable()
        assert problem.hint.isprintable()
        assert problem.hint
        assert len(problem.message) + len(problem.hint) < 600
    return result


@pytest.mark.slow
@fuzz_settings(400)
@given(
    mutated(VALID_MANIFESTS, FUZZ_FRAGMENTS)
    | st.tuples(manifest_texts(), st.sampled_from(FUZZ_FRAGMENTS)).map(
        lambda pair: pair[0].encode() + pair[1]
    )
)
def test_corrupted_manifest_gives_problems_without_raising(data: bytes) -> None:
    result = read_and_check_problems(data)
    try:
        formatted = format_manifest(transcode_to_utf8(data).decode("utf-8", "surrogateescape"))
    except InvalidManifestError:
        return
    assert format_manifest(formatted) == formatted
    reformatted = read_manifest({"a.mill": formatted.encode()})
    assert reformatted.manifest == result.manifest


@pytest.mark.slow
@fuzz_settings(200)
@given(
    st.binary(max_size=200)
    | st.text(max_size=100).map(lambda text: text.encode("utf-8", "surrogatepass"))
)
def test_arbitrary_bytes_are_read_without_raising(data: bytes) -> None:
    result = read_and_check_problems(data)
    assert result.problems or result.manifest.services == ()
