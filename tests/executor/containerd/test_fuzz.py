"""Fuzz tests: registry responses are parsed or rejected cleanly, and never cause an
internal error.
"""

from __future__ import annotations

import contextlib
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reconciler.errors import Malformed
from reconciler.oci.image import (
    INDEX_MEDIA_TYPES,
    MANIFEST_MEDIA_TYPES,
    ImageRef,
    UnusableImageError,
    detect_media_type,
    parse_image_config,
    parse_image_index,
    parse_image_manifest,
)
from reconciler.oci.registry_session import MAX_CHALLENGES, parse_auth_challenges
from tests.support.fuzz import fuzz_settings, mutated

pytestmark = pytest.mark.slow

DIGEST = "sha256:" + "a" * 64
VALID_RESPONSES = [
    json.dumps(document).encode()
    for document in (
        {
            "schemaVersion": 2,
            "mediaType": INDEX_MEDIA_TYPES[0],
            "manifests": [
                {
                    "mediaType": MANIFEST_MEDIA_TYPES[0],
                    "digest": DIGEST,
                    "size": 5,
                    "platform": {"os": "linux", "architecture": "arm", "variant": "v7"},
                }
            ],
        },
        {
            "schemaVersion": 2,
            "mediaType": MANIFEST_MEDIA_TYPES[1],
            "layers": [{"digest": DIGEST, "size": 1}],
            "config": {
                "mediaType": "application/vnd.oci.image.config.v1+json",
                "digest": DIGEST,
                "size": 2,
            },
        },
        {
            "os": "linux",
            "architecture": "amd64",
            "rootfs": {"type": "layers", "diff_ids": [DIGEST]},
            "config": {"Cmd": ["a"], "Entrypoint": "b", "Env": ["A=b"], "Volumes": {"/v": {}}},
        },
    )
]
JSON_FRAGMENTS = [
    b"null",
    b"[]",
    b"{}",
    b'""',
    b"-1",
    b"1e999",
    b'"',
    b",",
    b"[" * 3_000,
    b"\xff",
    b"0.5",
]


@fuzz_settings(120)
@given(mutated(VALID_RESPONSES, JSON_FRAGMENTS))
def test_corrupted_manifest_is_parsed_or_rejected_as_unusable(body: bytes) -> None:
    for read in (
        lambda body: detect_media_type("", body),
        parse_image_index,
        parse_image_manifest,
        parse_image_config,
    ):
        with contextlib.suppress(UnusableImageError):
            read(body)


VALID_CHALLENGES = [
    b'Bearer realm="https://a.example/token",service="a",scope="repository:x:pull,push"',
    b'Basic realm="a \\"b\\"", Negotiate, Digest qop = auth , nonce=""',
    b"NTLM TlRMTVNT==",
]


@fuzz_settings(120)
@given(mutated(VALID_CHALLENGES, [b",", b'"', b"=", b" ", b"\\", b"Basic", b"realm="]))
def test_corrupted_challenge_never_raises(line: bytes) -> None:
    challenges = parse_auth_challenges([line.decode("latin-1")] * 2)
    assert len(challenges) <= MAX_CHALLENGES
    assert all(challenge.scheme == challenge.scheme.lower() for challenge in challenges)


@fuzz_settings(120)
@given(
    mutated(
        [b"registry.example.com:5000/org/web:v1@" + DIGEST.encode(), b"web", b"[::1]:1/a"],
        [b":", b"/", b"@", b".", b"-", b"//", b"[", b"]"],
    )
    | st.binary(max_size=30)
)
def test_corrupted_image_reference_is_parsed_or_rejected_as_malformed(text: bytes) -> None:
    with contextlib.suppress(Malformed):
        ref = ImageRef.parse(text.decode("latin-1"))
        assert ImageRef.parse(str(ref.name)).name == ref.name
