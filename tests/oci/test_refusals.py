"""Unusable build contexts, images and registry responses are rejected."""

from __future__ import annotations

import io
import json
import tarfile

import pytest

from reconciler.errors import MillError
from reconciler.oci import build_context_archive
from reconciler.oci.build_context import FILE_MODE, BuildContextEntry, ContextFileContent
from reconciler.oci.build_context_archive import pack_build_context, read_archive_members
from reconciler.oci.image import (
    INDEX_MEDIA_TYPES,
    MAX_IMAGE_LAYERS,
    UnusableImageError,
    compute_digest,
    parse_image_manifest,
)
from reconciler.oci.mirror_settings import normalize_mirror_url
from reconciler.oci.registry import (
    MAX_MANIFEST_BYTES,
    MAX_TAGS,
    RegistryClient,
    fetch_image_config,
    list_tags,
    resolve_image_digest,
)
from reconciler.oci.registry_session import ImagePullError
from tests.images.build import build_image
from tests.images.fake_registry import serve_fake_registry
from tests.support.fake_forge import running_forge


def pack_file(size: int, data: bytes) -> bytes:
    content = ContextFileContent(size, iter((data,)))
    entry = BuildContextEntry("app.py", FILE_MODE, "")
    return b"".join(pack_build_context([entry], lambda _entry: content, (), b""))


@pytest.mark.parametrize("size", [3, 5])
def test_file_that_changes_its_size_is_not_packed(size: int) -> None:
    with pytest.raises(MillError, match="changed while it was being read"):
        pack_file(size, b"text")


@pytest.mark.parametrize("kind", [tarfile.CHRTYPE, tarfile.LNKTYPE, tarfile.FIFOTYPE])
def test_build_context_with_a_special_file_is_rejected(kind: bytes) -> None:
    stream = io.BytesIO()
    member = tarfile.TarInfo("special")
    member.type = kind
    with tarfile.open(fileobj=stream, mode="w:gz") as archive:
        archive.addfile(member)
    stream.seek(0)
    with pytest.raises(MillError, match="special, which is not a regular file"):
        list(read_archive_members(stream))


def test_build_context_is_limited_by_its_unpacked_size(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr(build_context_archive, "MAX_CONTEXT_BYTES", 1 << 16)
    monkeypatch.setattr(build_context_archive, "MAX_CONTEXT_FILES", 1)
    with pytest.raises(MillError, match="exceeds the size limit"):
        list(read_archive_members(io.BytesIO(pack_file(1 << 20, bytes(1 << 20)))))


@pytest.mark.parametrize(
    ("count", "suffix", "reason"),
    [(MAX_IMAGE_LAYERS + 1, "", "exceeds the limit"), (1, "+encrypted", "encrypted image layers")],
)
def test_image_with_unusable_layers_is_rejected(count: int, suffix: str, reason: str) -> None:
    manifest = json.loads(build_image([], {}, "amd64").manifest)
    layer = manifest["config"] | {"mediaType": f"application/vnd.oci.image.layer.v1.tar{suffix}"}
    with pytest.raises(UnusableImageError, match=reason):
        parse_image_manifest(json.dumps(manifest | {"layers": [layer] * count}).encode())


async def test_pull_is_not_retried_if_the_response_is_not_a_manifest() -> None:
    with serve_fake_registry() as registry:
        async with RegistryClient(f"{registry.host}/web:v1", None) as client:
            for media_type, body, reason in (
                ("text/html", b"<html>", "returned a web page"),
                ("text/plain", b"{}", "is not an image"),
                ("application/json", bytes(MAX_MANIFEST_BYTES + 1), "response exceeds the limit"),
            ):
                registry.add_manifest(compute_digest(body), media_type, body)
                with pytest.raises(ImagePullError, match=reason) as raised:
                    await client.fetch_manifest(compute_digest(body))
                assert raised.value.final


def test_mirror_url_that_cannot_be_parsed_is_rejected() -> None:
    with pytest.raises(MillError, match="invalid mirror URL"):
        normalize_mirror_url("https://[")


async def test_login_needs_a_valid_realm_that_returns_a_token() -> None:
    with serve_fake_registry(auth="bearer") as registry, serve_fake_registry() as other:
        for realm, reason in (
            ("{url}port", "invalid authentication realm"),
            (f"{other.url}/v2/", "did not return an authentication token"),
        ):
            registry.challenges = (f'Bearer realm="{realm}"',)
            with pytest.raises(ImagePullError, match=reason):
                await resolve_image_digest(f"{registry.host}/web:v1", None)


async def test_invalid_or_overlong_tag_list_is_rejected() -> None:
    with running_forge() as server:  # serves any JSON document
        for tags, reason in (
            (7, "invalid tag list"),
            (list(map(str, range(MAX_TAGS + 1))), "has more than"),
        ):
            server.resources["/tags/list"] = {"tags": tags}
            with pytest.raises(ImagePullError, match=reason):
                await list_tags(f"{server.url.removeprefix('http://')}/web", None)


async def test_nested_manifests_of_an_index_are_limited(monkeypatch: pytest.MonkeyPatch) -> None:
    monkeypatch.setattr("reconciler.oci.registry._MAX_NESTED_MANIFESTS", 2)
    kind = INDEX_MEDIA_TYPES[0]
    entries = []
    with serve_fake_registry() as registry:
        for _ in range(2):
            body = json.dumps(
                {"schemaVersion": 2, "mediaType": kind, "manifests": entries}
            ).encode()
            digest = compute_digest(body)
            registry.add_manifest(digest, kind, body)
            entries = [{"mediaType": kind, "digest": digest, "size": len(body)}] * 3
        async with RegistryClient(f"{registry.host}/web:v1", None) as client:
            with pytest.raises(ImagePullError, match="limit of 2 nested manifests"):
                await fetch_image_config(client, digest)
