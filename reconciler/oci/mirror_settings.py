"""Validate the names of registries and the URLs of their mirrors. Pure."""

from __future__ import annotations

from urllib.parse import urlsplit

from reconciler.errors import Malformed, Unprocessable
from reconciler.net.addresses import is_valid_registry_address
from reconciler.net.external_http import is_loopback
from reconciler.oci.image import ImageRef, is_valid_repository_name

MAX_MIRRORS = 4
"""With more, silent mirrors could use up a deploy's time to resolve its images."""
_EXAMPLE_HINT = "use a URL such as https://mirror.example.com"


def check_registry_name(name: str) -> None:
    """Raise Unprocessable unless `name` is a registry as it appears in image references."""
    try:
        registry = ImageRef.parse(f"{name}/team/image").registry
    except Malformed:
        registry = ""
    if registry != name or name != name.lower():
        raise Unprocessable(
            f"invalid registry name {name[:70]!r}",
            hint="use the host in the images' names, in lowercase and without https://, such as "
            "ghcr.io; Docker Hub is docker.io",
        )
    if name.endswith(".mill"):
        raise Unprocessable(
            f"cannot set mirrors for {name}: it is inside the cluster",
            hint="name an external registry, such as docker.io",
        )


def normalize_mirror_url(url: str) -> str:
    """Return a mirror's URL without a trailing slash or a leading `/v2`. Raises Unprocessable."""
    if "@" in url:
        raise Unprocessable(
            "invalid mirror URL: it must not contain a user or a password",
            hint="use a mirror that allows anonymous pulls; a mirror never gets credentials",
        )
    invalid = f"invalid mirror URL {url[:200]!r}"
    try:
        parts = urlsplit(url)
    except ValueError as error:
        raise Unprocessable(f"{invalid}: {error}", hint=_EXAMPLE_HINT) from error
    if parts.scheme not in ("http", "https") or not is_valid_registry_address(parts.netloc):
        raise Unprocessable(f"{invalid}: expected https://HOST[:PORT][/PREFIX]", hint=_EXAMPLE_HINT)
    if parts.scheme == "http" and not is_loopback(parts.hostname or ""):
        raise Unprocessable(
            f"{invalid}: without TLS, anyone on the network could replace an image",
            hint="use https://; only a loopback address may use http://",
        )
    prefix = f"{parts.path}/".removeprefix("/v2/").strip("/")
    if parts.query or parts.fragment or (prefix and not is_valid_repository_name(prefix)):
        raise Unprocessable(
            f"{invalid}: only a repository prefix may follow the host",
            hint=f"{_EXAMPLE_HINT}, or https://harbor.example.com/dockerhub",
        )
    return f"{parts.scheme}://{parts.netloc.lower()}/{prefix}".rstrip("/")
