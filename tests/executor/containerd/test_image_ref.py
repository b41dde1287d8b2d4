"""Image references: exactly those that `docker pull` accepts are valid."""

import pytest
from hypothesis import given, settings
from hypothesis import strategies as st

from reconciler.errors import Malformed
from reconciler.oci.image import ImageRef
from tests.language.manifests import read_texts

DIGEST = "sha256:" + "0a" * 32
SHA512_DIGEST = "sha512:" + "0a" * 64


@pytest.mark.parametrize(
    ("text", "registry", "repository", "tag", "digest", "url"),
    [
        ("nginx", "docker.io", "library/nginx", "latest", "", "https://registry-1.docker.io"),
        ("team/web:v1", "docker.io", "team/web", "v1", "", "https://registry-1.docker.io"),
        (
            "docker.io/nginx:1",
            "docker.io",
            "library/nginx",
            "1",
            "",
            "https://registry-1.docker.io",
        ),
        (
            "index.docker.io/nginx",
            "docker.io",
            "library/nginx",
            "latest",
            "",
            "https://registry-1.docker.io",
        ),
        (
            f"r.example/web@{SHA512_DIGEST}",
            "r.example",
            "web",
            "latest",
            SHA512_DIGEST,
            "https://r.example",
        ),
        ("ghcr.io/a/b/c:x", "ghcr.io", "a/b/c", "x", "", "https://ghcr.io"),
        (
            f"r.example:5000/web@{DIGEST}",
            "r.example:5000",
            "web",
            "latest",
            DIGEST,
            "https://r.example:5000",
        ),
        (f"r.example/web:v2@{DIGEST}", "r.example", "web", "v2", DIGEST, "https://r.example"),
        ("localhost/web", "localhost", "web", "latest", "", "http://localhost"),
        ("localhost:5000/web:v1", "localhost:5000", "web", "v1", "", "http://localhost:5000"),
        ("127.0.0.1:41234/web:v1", "127.0.0.1:41234", "web", "v1", "", "http://127.0.0.1:41234"),
        ("127.9.9.9:1/web", "127.9.9.9:1", "web", "latest", "", "http://127.9.9.9:1"),
        ("[::1]:5000/web", "[::1]:5000", "web", "latest", "", "http://[::1]:5000"),
        ("10.0.0.1:5000/web", "10.0.0.1:5000", "web", "latest", "", "https://10.0.0.1:5000"),
    ],
)
def test_image_reference_is_parsed_like_docker(
    text: str, registry: str, repository: str, tag: str, digest: str, url: str
) -> None:
    ref = ImageRef.parse(text)
    assert (ref.registry, ref.repository, ref.tag, ref.digest) == (
        registry,
        repository,
        tag,
        digest,
    )
    assert ref.base_url == url
    assert ref.name == f"{registry}/{repository}"


@pytest.mark.parametrize(
    "text",
    [
        "",
        ":v1",
        "Web",
        "web:",
        "web:-x",
        "web@sha256:12",
        "web@",
        "a//b",
        "/web",
        "r.ex/",
        "a b",
        "web:v1:v2",
        "r_x.y:z/web",
        "127.0.0.1.evil@x/web",
        "http://r.example/web",
        "../web",
        "web\n",
        "localhost:99999999/web",
        "a" * 300,
        "127.0.0.1:99999/x:1",
        "r.example:0/web",
        "x" * 64 + ".example/web",
        "web@sha512:12",
    ],
)
def test_invalid_image_reference_is_rejected_with_a_hint(text: str) -> None:
    with pytest.raises(Malformed) as raised:
        ImageRef.parse(text)
    assert raised.value.hint


@pytest.mark.parametrize(
    "host", ["127.0.0.1.example.com", "localhost.example.com", "0.0.0.0", "169.254.0.1:80"]
)
def test_host_that_only_resembles_loopback_uses_https(host: str) -> None:
    assert ImageRef.parse(f"{host}/web").base_url == f"https://{host}"


@pytest.mark.slow
@given(st.from_regex(r"([a-z]{1,5}[.:/@]){0,4}[a-z0-9:._-]{0,70}(:[0-9]{1,5}/x)?", fullmatch=True))
@settings(deadline=None)  # the first parse builds the parser
def test_image_accepted_in_a_manifest_is_a_valid_reference(text: str) -> None:
    manifest = read_texts(f'service "a" {{ image = "{text}" }}').manifest
    if manifest.services:
        ImageRef.parse(text)


@pytest.mark.slow
@given(st.text(max_size=60))
def test_arbitrary_text_round_trips_or_is_rejected_as_malformed(text: str) -> None:
    try:
        ref = ImageRef.parse(text)
    except Malformed:
        return
    full_reference = f"{ref.name}:{ref.tag}" + (f"@{ref.digest}" if ref.digest else "")
    assert ImageRef.parse(full_reference) == ref
