"""Parse image digests, references and manifests, and match an image's platform to a machine.

Pure.
"""

from __future__ import annotations

import hashlib
import platform
import re
from functools import cache
from pathlib import Path
from typing import Annotated, Any

import msgspec

from reconciler.errors import Malformed
from reconciler.net.addresses import is_valid_registry_address
from reconciler.net.external_http import is_loopback
from reconciler.oci.image_name_limits import MAX_REPOSITORY_CHARS
from reconciler.versioned_structs import DECODE_ERRORS

# digests
#
# The digest algorithms that OCI registers: SHA-256, which containerd uses for storage, and SHA-512.

SHA256_PREFIX = "sha256:"
_DIGEST_RE = re.compile(r"sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128}")


def is_digest(text: str) -> bool:
    """Return True if `text` is a complete SHA-256 or SHA-512 digest."""
    return _DIGEST_RE.fullmatch(text) is not None


def compute_digest(body: bytes, example_digest: str = SHA256_PREFIX) -> str:
    """Return the digest of `body`, using the same algorithm as `example_digest`."""
    algorithm = example_digest.partition(":")[0]
    return f"{algorithm}:{hashlib.new(algorithm, body).hexdigest()}"


class DualAlgorithmDigestHasher:
    """A hasher that digests a stream with both the algorithm of the `expected` digest and
    containerd's SHA-256.
    """

    def __init__(self, expected: str) -> None:
        self.expected = expected
        self._hashes = (hashlib.new(expected.partition(":")[0]), hashlib.sha256())

    def update(self, chunk: bytes) -> None:
        for hasher in self._hashes:
            hasher.update(chunk)

    @property
    def actual_digest(self) -> str:
        """Return the digest of the data so far, using the algorithm of the expected digest."""
        return f"{self._hashes[0].name}:{self._hashes[0].hexdigest()}"

    @property
    def sha256_digest(self) -> str:
        """Return the SHA-256 digest of the data so far."""
        return SHA256_PREFIX + self._hashes[1].hexdigest()


# -- image references: registry, repository, tag and digest ----------------------------------------

DOCKER_HUB = "docker.io"
_DOCKER_HUB_ALIASES = frozenset({"index.docker.io", "registry-1.docker.io"})
"""Docker itself writes the first of these to its configuration file."""

_COMPONENT_PATTERN = r"[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*"
_REPOSITORY_RE = re.compile(rf"{_COMPONENT_PATTERN}(?:/{_COMPONENT_PATTERN})*")
_REGISTRY_RE = re.compile(
    r"(?:\[[0-9A-Fa-f:]+\]|[A-Za-z0-9](?:[A-Za-z0-9.-]*[A-Za-z0-9])?)(?::\d{1,5})?"
)
_TAG_RE = re.compile(r"[A-Za-z0-9_][A-Za-z0-9._-]{0,127}")


class ImageRef(msgspec.Struct, frozen=True):
    """A parsed `REGISTRY/REPOSITORY:TAG@DIGEST` reference with defaults filled in. Only `digest`
    may be empty.
    """

    registry: str
    repository: str
    tag: str
    digest: str

    @classmethod
    def parse(cls, text: str) -> ImageRef:
        """Parse `[REGISTRY/]NAME[:TAG][@DIGEST]` by the rules of the `docker` command line.

        The part before the first slash is a registry if it contains a dot or colon or is
        `localhost`. The default is docker.io, where single-word names are in `library/`. Raises
        `Malformed`.
        """
        rest, at, digest = text.partition("@")
        if at and not is_digest(digest):
            raise _invalid_reference_error(
                text, f"invalid digest {digest!r}, expected sha256: and 64 hexadecimal digits"
            )
        head, slash, tail = rest.partition("/")
        has_registry = slash and (head == "localhost" or any(char in head for char in ".:["))
        registry, name = (head, tail) if has_registry else (DOCKER_HUB, rest)
        if registry in _DOCKER_HUB_ALIASES:
            registry = DOCKER_HUB
        repository, colon, tag = name.partition(":")
        if registry == DOCKER_HUB and "/" not in repository:
            repository = f"library/{repository}"
        if not _REGISTRY_RE.fullmatch(registry) or not is_valid_registry_address(registry):
            raise _invalid_reference_error(text, f"invalid registry host {registry!r}")
        if not _REPOSITORY_RE.fullmatch(repository) or len(repository) > MAX_REPOSITORY_CHARS:
            raise _invalid_reference_error(text, f"invalid repository name {repository!r}")
        if colon and not _TAG_RE.fullmatch(tag):
            raise _invalid_reference_error(text, f"invalid tag {tag!r}")
        return cls(registry=registry, repository=repository, tag=tag or "latest", digest=digest)

    @property
    def name(self) -> str:
        """Return the image's name without its tag or digest, as `REGISTRY/REPOSITORY`.

        A digest is pinned within this scope.
        """
        return f"{self.registry}/{self.repository}"

    @property
    def base_url(self) -> str:
        """Return the registry's URL: plain HTTP on loopback, otherwise HTTPS."""
        host = "registry-1.docker.io" if self.registry == DOCKER_HUB else self.registry
        return f"{'http' if is_loopback(_strip_port(host)) else 'https'}://{host}"


def is_valid_repository_name(text: str) -> bool:
    """Return True if `text` is a valid repository name without a registry."""
    return len(text) <= MAX_REPOSITORY_CHARS and _REPOSITORY_RE.fullmatch(text) is not None


def is_valid_image_tag(text: str) -> bool:
    return _TAG_RE.fullmatch(text) is not None


def _strip_port(host: str) -> str:
    if host.startswith("["):
        return host[1 : host.index("]")]
    return host.partition(":")[0]


def _invalid_reference_error(text: str, reason: str) -> Malformed:
    hint = "use the form [REGISTRY/]NAME[:TAG][@sha256:DIGEST]"
    return Malformed(
        f"invalid image reference: {reason}", at=text[:MAX_REPOSITORY_CHARS], hint=hint
    )


# platforms
#
# Rank the image platforms that this machine can run. Pure, except for detecting the machine.
#
# In an OCI image index's `platform`, an architecture may have variants, and a later variant can run
# images for all earlier ones.

_ARCHITECTURE_ALIASES = {
    "x86_64": "amd64",
    "x86-64": "amd64",
    "aarch64": "arm64",
    "i386": "386",
    "i686": "386",
    "armhf": "arm",
    "armel": "arm",
    "loongarch64": "loong64",
}
_DEFAULT_VARIANTS = {"amd64": 1, "arm64": 8, "arm": 7}
"""The variant that each architecture implies if none is given."""

_X86_LEVEL_FLAGS = (
    (4, {"avx512f", "avx512bw", "avx512cd", "avx512dq", "avx512vl"}),
    (3, {"avx", "avx2", "bmi1", "bmi2", "f16c", "fma", "abm", "movbe", "xsave"}),
    (2, {"cx16", "lahf_lm", "popcnt", "sse4_1", "sse4_2", "ssse3"}),
)
"""The x86-64 psABI levels, each with the /proc/cpuinfo flags that it adds to the level before."""


class ImagePlatform(msgspec.Struct, frozen=True):
    """The platform that an image was built for. All fields are empty if the index does not specify
    it.
    """

    os: str = ""
    architecture: str = ""
    variant: str = ""

    def __str__(self) -> str:
        return "/".join(filter(None, (self.os, self.architecture, self.variant)))


class HostPlatform(msgspec.Struct, frozen=True):
    """A machine's CPU architecture, and the highest architecture variant (`level`, such as 3 for
    x86-64-v3) that it can run.
    """

    architecture: str
    level: int = 0

    def rank_image_platform(self, image_platform: ImagePlatform) -> int | None:
        """Return how well an image platform matches, with 0 as the best, or None if this machine
        cannot run it.
        """
        if image_platform.os.lower() != "linux":
            return None
        name = image_platform.architecture.lower()
        architecture = _ARCHITECTURE_ALIASES.get(name, name)
        default_level = 6 if name == "armel" else _DEFAULT_VARIANTS.get(architecture, 0)
        level, minor = _parse_variant(image_platform.variant, default_level)
        if architecture == self.architecture:
            # Support for v8.2 cannot be detected, so prefer images for plain v8.
            return 10 * (self.level - level) + minor if level <= self.level else None
        # Compatible 32-bit architectures rank after all native variants.
        if (self.architecture, architecture) == ("amd64", "386"):
            return 100
        if (self.architecture, architecture) == ("arm64", "arm") and level <= 8:
            return 100 + 8 - level
        return None


@cache
def detect_host_platform() -> HostPlatform:
    name = platform.machine().lower()
    if name.startswith("armv"):
        return HostPlatform("arm", _parse_variant(name[3:], 7)[0])
    architecture = _ARCHITECTURE_ALIASES.get(name, name)
    cpuinfo = Path("/proc/cpuinfo").read_text(errors="replace")
    return HostPlatform(architecture, detect_cpu_architecture_level(architecture, cpuinfo))


def detect_cpu_architecture_level(architecture: str, cpuinfo: str) -> int:
    """Return the highest architecture variant that the first processor's flags support."""
    match = re.search(r"^(?:flags|Features)\s*:(.*)$", cpuinfo, re.MULTILINE)
    flags = set(match[1].split()) if match else set()
    if architecture == "arm64":
        return 9 if "sve2" in flags else 8
    if architecture != "amd64":
        return _DEFAULT_VARIANTS.get(architecture, 0)
    level = 1
    for number, required_flags in reversed(_X86_LEVEL_FLAGS):
        if not required_flags <= flags:
            break
        level = number
    return level


def _parse_variant(variant: str, default_level: int) -> tuple[int, int]:
    """Parse a variant as (major, minor): `v8` and `8` give (8, 0), and `v8.2` gives (8, 2)."""
    match = re.match(r"v?(\d{1,2})(?:\.(\d))?", variant.lower())
    return (int(match[1]), int(match[2] or 0)) if match else (default_level, 0)


# manifests
#
# Parse the index, manifest and config of an image, as real builders write them. Pure.
#
# See https://github.com/opencontainers/image-spec and Docker's manifest v2, schema 2. Optional
# fields may also be `null`, which Go writes for an empty list.

INDEX_MEDIA_TYPES = (
    "application/vnd.oci.image.index.v1+json",
    "application/vnd.docker.distribution.manifest.list.v2+json",
)
MANIFEST_MEDIA_TYPES = (
    "application/vnd.oci.image.manifest.v1+json",
    "application/vnd.docker.distribution.manifest.v2+json",
)
_SCHEMA1_MEDIA_TYPE = "application/vnd.docker.distribution.manifest.v1"

MAX_IMAGE_LAYERS = 128
"""overlayfs supports 500 lower directories, and Docker stops at 127 layers."""
MAX_ARTIFACT_LAYERS = 1_000
"""The layer limit for artifacts other than images. A build cache has layers for all build steps."""

_IMAGE_CONFIG_TYPE_RE = re.compile(
    r"application/vnd\.(oci\.image\.config|docker\.container\.image)\..*|"
    r"application/(octet-stream|json)|"
)


class UnusableImageError(Exception):
    """Raised if registry content is not an image that a container can run from. The message gives
    the reason.
    """


class OciDescriptor(msgspec.Struct, frozen=True, rename="camel"):
    """An OCI descriptor, which refers to a blob or manifest by digest, size and media type. In an
    image index, it also gives the platform.
    """

    digest: str
    size: int
    media_type: str = ""
    platform: ImagePlatform | None = None
    annotations: dict[str, str] | None = None


class ParsedImageManifest(msgspec.Struct, frozen=True):
    """A parsed image manifest: its config and its layers, base layer first."""

    config: OciDescriptor
    layers: list[OciDescriptor]


_GoCount = Annotated[int, msgspec.Meta(ge=0, le=2**63 - 1)]


class ImageHealthCheck(msgspec.Struct, frozen=True, rename="pascal"):
    """An image's `HEALTHCHECK`, which is Docker's extension of the config. Times are in ns."""

    test: tuple[str, ...] = ()
    interval: _GoCount = 0
    timeout: _GoCount = 0
    start_period: _GoCount = 0
    retries: _GoCount = 0


class ImageConfig(msgspec.Struct, frozen=True):
    """The image's defaults for running a container. Unset values are empty."""

    entrypoint: tuple[str, ...] = ()
    cmd: tuple[str, ...] = ()
    env: tuple[str, ...] = ()
    workdir: str = ""
    user: str = ""
    stop_signal: str = ""
    volumes: tuple[str, ...] = ()
    health_check: ImageHealthCheck = ImageHealthCheck()
    shell: tuple[str, ...] = ()


class ParsedImageConfig(msgspec.Struct, frozen=True):
    """A parsed image config: its platform, its run defaults and the digests of its
    unpacked layers.
    """

    built_for: ImagePlatform
    run: ImageConfig
    diff_ids: tuple[str, ...]


class _MediaTypeHints(msgspec.Struct, frozen=True, rename="camel"):
    media_type: str | None = None
    schema_version: int | None = None
    manifests: msgspec.Raw = msgspec.Raw()
    layers: msgspec.Raw = msgspec.Raw()


class ArtifactMetadata(msgspec.Struct, frozen=True, rename="camel"):
    """The artifact fields of a manifest or index: its type, and the subject that it refers to."""

    artifact_type: str | None = None
    subject: OciDescriptor | None = None
    config: OciDescriptor | None = None
    annotations: dict[str, str] | None = None

    @property
    def subject_digest(self) -> str:
        """Return the digest of the manifest that this one refers to, or "" if there is none."""
        return self.subject.digest if self.subject else ""

    @property
    def effective_artifact_type(self) -> str:
        """Return the artifact type by which referrer lists are filtered, falling back to the
        config's media type.
        """
        return self.artifact_type or (self.config.media_type if self.config else "")


class _IndexJson(msgspec.Struct, frozen=True):
    manifests: list[OciDescriptor] | None = None


class _ManifestJson(msgspec.Struct, frozen=True):
    config: OciDescriptor
    layers: list[OciDescriptor] | None = None


class _RunConfigJson(msgspec.Struct, frozen=True, rename="pascal"):
    entrypoint: list[str] | str | None = None
    cmd: list[str] | str | None = None
    env: list[str] | None = None
    working_dir: str | None = None
    user: str | None = None
    stop_signal: str | None = None
    volumes: dict[str, Any] | None = None
    healthcheck: Any = None
    shell: Any = None


class _RootFsJson(msgspec.Struct, frozen=True):
    diff_ids: list[str] | None = None


class _ConfigJson(msgspec.Struct, frozen=True):
    rootfs: _RootFsJson
    config: _RunConfigJson | None = None
    os: str | None = None
    architecture: str | None = None
    variant: str | None = None


def detect_media_type(content_type: str, body: bytes) -> str:
    """Return a manifest's media type, from the Content-Type header, the body's `mediaType` or its
    structure, in that order.

    Some registries and proxies return `application/json` for everything. Raises
    `UnusableImageError`.
    """
    supported = INDEX_MEDIA_TYPES + MANIFEST_MEDIA_TYPES
    if content_type in supported:
        return content_type
    hints = _decode(_MediaTypeHints, body)
    if hints.media_type in supported:
        return hints.media_type
    if content_type.startswith(_SCHEMA1_MEDIA_TYPE) or hints.schema_version == 1:
        raise UnusableImageError(
            "the image uses the obsolete Docker schema 1 format: rebuild it and push it again"
        )
    if hints.manifests:
        return INDEX_MEDIA_TYPES[0]
    if hints.layers:
        return MANIFEST_MEDIA_TYPES[0]
    raise UnusableImageError(f"media type {hints.media_type or content_type!r} is not an image")


def parse_image_index(body: bytes) -> list[OciDescriptor]:
    """Return the entries of an image index."""
    return _decode(_IndexJson, body).manifests or []


def parse_artifact_metadata(body: bytes) -> ArtifactMetadata:
    """Return the artifact type, subject and annotations of a manifest or index."""
    return _decode(ArtifactMetadata, body)


def parse_image_or_artifact_manifest(body: bytes) -> ParsedImageManifest:
    """Return the config and layers of any manifest, including artifacts such as signatures."""
    parsed = _decode(_ManifestJson, body)
    manifest = ParsedImageManifest(parsed.config, parsed.layers or [])
    max_layers = MAX_IMAGE_LAYERS if is_container_image(manifest) else MAX_ARTIFACT_LAYERS
    if len(manifest.layers) > max_layers:
        raise UnusableImageError(
            f"the image has {len(manifest.layers)} layers, which exceeds the limit of {max_layers}"
        )
    return manifest


def is_container_image(body: ParsedImageManifest) -> bool:
    """Return True if the manifest describes a container image rather than another artifact."""
    return _IMAGE_CONFIG_TYPE_RE.fullmatch(body.config.media_type) is not None


def parse_image_manifest(body: bytes) -> ParsedImageManifest:
    """Parse a container image's manifest. Raises `UnusableImageError` for other artifacts and for
    encrypted layers.
    """
    parsed = parse_image_or_artifact_manifest(body)
    if not is_container_image(parsed):
        raise UnusableImageError(
            f"not a container image: its media type is {parsed.config.media_type}"
        )
    if any(layer.media_type.endswith("+encrypted") for layer in parsed.layers):
        raise UnusableImageError("encrypted image layers are not supported")
    return parsed


def parse_image_config(body: bytes) -> ParsedImageConfig:
    """Parse an image config. A string in place of an argument list counts as a one-element list."""
    parsed = _decode(_ConfigJson, body)
    run = parsed.config or _RunConfigJson()
    return ParsedImageConfig(
        built_for=ImagePlatform(parsed.os or "", parsed.architecture or "", parsed.variant or ""),
        run=ImageConfig(
            entrypoint=_as_argv(run.entrypoint),
            cmd=_as_argv(run.cmd),
            env=tuple(run.env or ()),
            workdir=run.working_dir or "",
            user=run.user or "",
            stop_signal=run.stop_signal or "",
            volumes=tuple(run.volumes or ()),
            health_check=_convert_or_default(run.healthcheck, ImageHealthCheck),
            shell=_convert_or_default(run.shell, tuple[str, ...]),
        ),
        diff_ids=tuple(parsed.rootfs.diff_ids or ()),
    )


def _convert_or_default[T](value: object, kind: type[T]) -> T:
    """Convert a setting that only a warning uses, so an invalid one does not reject the image."""
    try:
        return msgspec.convert(value, kind)
    except msgspec.ValidationError:
        return kind()


def _as_argv(value: list[str] | str | None) -> tuple[str, ...]:
    if isinstance(value, str):
        return (value,) if value else ()
    return tuple(value or ())


def _decode[T](kind: type[T], body: bytes) -> T:
    try:
        return msgspec.json.decode(body, type=kind)
    except DECODE_ERRORS as error:
        raise UnusableImageError(f"invalid image manifest: {error}") from error
