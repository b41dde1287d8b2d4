"""Helpers that several test modules share."""

from __future__ import annotations

from reconciler.executor.leader.admission.sops_decryption import decrypt_sops_file
from reconciler.language.preview_rewriting import (
    PreviewManifest,
    PreviewNamespace,
    rewrite_for_preview,
)
from reconciler.language.read import read_manifest
from reconciler.language.sops_file import parse_sops_file
from reconciler.language.spec import ServiceSpec
from tests.language.manifests import read_texts
from tests.support.sops_files import fixture_private_key


def read_workload(body: str, kind: str = "service"):
    return read_texts(f'{kind} "a" {{\n image = "a:v1"\n {body}\n}}')


NAMESPACE = PreviewNamespace(
    name="app-login",
    parent_source="app",
    slug="login",
    ref="feature/login",
    domain="preview.example.com",
    secrets=("db.*",),
)


def read_as_preview(
    text: str, namespace: PreviewNamespace = NAMESPACE, **variables: str
) -> PreviewManifest:
    result = read_manifest({"a.mill": text.encode()}, variables)
    assert result.problems == ()
    return rewrite_for_preview(result, namespace)


def services_by_name(preview: PreviewManifest) -> dict[str, ServiceSpec]:
    return {spec.name: spec for spec in preview.reading.manifest.services}


def decrypt(data: bytes) -> dict[str, bytes]:
    return decrypt_sops_file(parse_sops_file("s.yaml", data), fixture_private_key())
