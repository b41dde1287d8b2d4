"""Untrusted image manifests and configs are parsed, or rejected with a reason."""

import contextlib
import json

import pytest
from hypothesis import given
from hypothesis import strategies as st

from reconciler.oci.image import (
    INDEX_MEDIA_TYPES,
    MANIFEST_MEDIA_TYPES,
    UnusableImageError,
    detect_media_type,
    parse_image_config,
    parse_image_index,
    parse_image_manifest,
)

BLOB = {"mediaType": "", "digest": "sha256:0", "size": 1}
FIELD_NAMES = (
    "schemaVersion",
    "mediaType",
    "manifests",
    "config",
    "layers",
    "rootfs",
    "diff_ids",
    "platform",
    "digest",
    "size",
    "Volumes",
    "Env",
    "Entrypoint",
    "os",
    "architecture",
)
ARBITRARY_JSON = st.recursive(
    st.none() | st.booleans() | st.integers(-2, 2**70) | st.text(max_size=5) | st.just(BLOB),
    lambda inner: (
        st.lists(inner, max_size=3)
        | st.dictionaries(st.sampled_from(FIELD_NAMES) | st.text(max_size=3), inner, max_size=6)
    ),
    max_leaves=12,
)


@pytest.mark.parametrize(
    ("content_type", "body", "kind"),
    [
        (MANIFEST_MEDIA_TYPES[1], {}, MANIFEST_MEDIA_TYPES[1]),
        (
            "application/json",
            {"mediaType": INDEX_MEDIA_TYPES[1], "manifests": []},
            INDEX_MEDIA_TYPES[1],
        ),
        ("text/plain", {"manifests": [BLOB]}, INDEX_MEDIA_TYPES[0]),
        ("", {"config": BLOB, "layers": [BLOB]}, MANIFEST_MEDIA_TYPES[0]),
    ],
)
def test_media_type_is_detected_from_header_or_body(
    content_type: str, body: dict[str, object], kind: str
) -> None:
    assert detect_media_type(content_type, json.dumps(body).encode()) == kind


@pytest.mark.parametrize(
    ("content_type", "body", "reason"),
    [
        ("application/vnd.docker.distribution.manifest.v1+prettyjws", {}, "schema 1"),
        ("application/json", {"schemaVersion": 1, "fsLayers": []}, "schema 1"),
        ("text/html", {}, "'text/html' is not an image"),
    ],
)
def test_unsupported_media_type_is_rejected_with_a_reason(
    content_type: str, body: dict[str, object], reason: str
) -> None:
    with pytest.raises(UnusableImageError, match=reason):
        detect_media_type(content_type, json.dumps(body).encode())


def test_config_fields_may_be_missing_or_null() -> None:
    bare = parse_image_config(b'{"rootfs": {"type": "layers", "diff_ids": null}, "config": null}')
    null = b'{"rootfs": {}, "config": {"Cmd": null, "Env": null, "Volumes": null, "User": null}}'
    assert bare == parse_image_config(null)
    assert parse_image_config(b'{"rootfs": {}, "config": {"Cmd": "/run.sh"}}').run.cmd == (
        "/run.sh",
    )


@pytest.mark.slow
@given(ARBITRARY_JSON | st.binary(max_size=40))
def test_arbitrary_input_is_parsed_or_rejected_as_unusable(document: object) -> None:
    body = document if isinstance(document, bytes) else json.dumps(document).encode()
    for read in (
        lambda body: detect_media_type("", body),
        parse_image_index,
        parse_image_manifest,
        parse_image_config,
    ):
        with contextlib.suppress(UnusableImageError):
            read(body)
