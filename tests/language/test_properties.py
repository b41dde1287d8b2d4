"""Property tests on random manifests: `;` equals a newline, and formatting preserves meaning."""

from __future__ import annotations

import pytest
from hypothesis import HealthCheck, given, settings
from hypothesis import strategies as st

from reconciler.language.formatter import format_manifest
from reconciler.language.spec import spec_hash
from tests.language.generated_manifests import _STRING_FRAGMENTS, manifest_texts, service_bodies
from tests.language.manifests import read_texts
from tests.support.fault_points import TEST_EVERY_POINT

pytestmark = pytest.mark.slow

PROPERTY_SETTINGS = settings(
    max_examples=1_500 if TEST_EVERY_POINT else 75, suppress_health_check=[HealthCheck.too_slow]
)


@PROPERTY_SETTINGS
@given(service_bodies())
def test_semicolons_and_newlines_are_equivalent(body):
    with_newlines = read_texts('service "s" {\n' + "\n".join(body) + "\n}")
    with_semicolons = read_texts('service "s" { ' + "; ".join(body) + " }")
    assert with_newlines.problems == with_semicolons.problems == ()
    assert with_newlines.manifest == with_semicolons.manifest


@PROPERTY_SETTINGS
@given(service_bodies(), st.randoms(use_true_random=False))
def test_statement_order_does_not_change_hash(body, random):
    shuffled = list(body)
    random.shuffle(shuffled)
    first, second = (
        read_texts('service "s" {\n' + "\n".join(lines) + "\n}").manifest.services[0]
        for lines in (body, shuffled)
    )
    assert spec_hash(first) == spec_hash(second)


@PROPERTY_SETTINGS
@given(manifest_texts())
def test_formatting_is_idempotent_and_preserves_meaning(text):
    before = read_texts(text)
    assert before.problems == ()
    formatted = format_manifest(text)
    assert format_manifest(formatted) == formatted
    assert read_texts(formatted).manifest == before.manifest
    for comment in ("# head", "/* between */", "# own line", "/* two\n  lines */"):
        assert formatted.count(comment) == text.count(comment)


@PROPERTY_SETTINGS
@given(_STRING_FRAGMENTS)
def test_string_escapes_are_decoded(fragments):
    encoded, decoded = (
        ("".join(side) for side in zip(*fragments, strict=True)) if fragments else ("", "")
    )
    result = read_texts(f'service "s" {{ image = "a"; command = ["{encoded}"] }}')
    assert result.manifest.services[0].command == (decoded,)
