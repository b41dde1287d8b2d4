"""Rewrite a manifest so that it runs as a preview, in its own namespace next to production. Pure.

Every workload gets a different name, network, host and volume, so that it cannot collide with
anything that is running. Inside the preview the original names still work: DNS uses the spec's
`preview_alias` field to resolve `http://api`.
"""

from __future__ import annotations

import shlex
from collections.abc import Iterable, Mapping
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from reconciler.language.environment import unshared_build_secret_problems
from reconciler.language.read import ManifestReadResult
from reconciler.language.secret_blocks import SecretDeclaration
from reconciler.language.source_text_and_errors import Problem
from reconciler.language.spec import (
    Manifest,
    PreviewOriginalName,
    Route,
    ServiceSpec,
    TaskSpec,
    UpgradeSpec,
    Workload,
    referenced_resources,
    referenced_service_names,
)
from reconciler.language.spec_rewriter import (
    SpecRewriter,
    omit_production_only_hosts,
    problem_at_reference,
    redirects_to_other_host,
)
from reconciler.language.suffixed_names import (
    SHORT_HASH_CHARS,
    environment_secret_name,
    matches_any_pattern,
    short_hash,
    suffixed_name,
)

MAX_DNS_LABEL_CHARS = 63
"""The maximum length of one label of a host name (RFC 1035)."""
WILDCARD_HOST = "*"
DEFAULT_GENERATED_CHARS = 32
"""The length of the value that a preview gets in place of a secret from a file."""


class PreviewNamespace(msgspec.Struct, frozen=True, kw_only=True):
    """The names and settings that isolate a preview (a temporary deployment of a branch) from
    production.

    `name`: the preview's source. `parent_source`: the source that it previews. `slug`: the suffix
    of its names. `ref`: the branch, for display. `domain`: the parent domain of its hosts.
    `secrets`: glob patterns of the secrets that it may use. `environment` and `shared_secrets` are
    those of the parent source: the preview of an environment uses that environment's secrets and
    data, not production's.
    """

    name: str
    parent_source: str
    slug: str
    ref: str
    domain: str
    secrets: tuple[str, ...] = ()
    tls_secret: str = ""
    capacity_percent: int = 100
    environment: str = ""
    shared_secrets: tuple[str, ...] = ()

    @property
    def host(self) -> str:
        """The preview's primary host name."""
        return f"{self.slug}.{self.domain}"


class PreviewManifest(NamedTuple):
    """A manifest rewritten for a preview. `volumes` maps each persistent volume's new name to its
    name in the parent source.
    """

    reading: ManifestReadResult
    problems: tuple[Problem, ...]
    volumes: dict[str, str]


def rewrite_for_preview(
    reading: ManifestReadResult, namespace: PreviewNamespace
) -> PreviewManifest:
    """Rewrite a manifest's names, hosts and volumes so that it can run as a preview next to
    production.

    The result also lists the references to secrets and services that previews may not use.
    """
    reading = omit_production_only_hosts(reading)
    manifest = reading.manifest
    hosts = map_preview_hosts(
        (
            route.host
            for item in manifest.services
            for route in item.routes
            if not redirects_to_other_host(route)
        ),
        namespace,
    )
    persistent_volumes = {
        item.name
        for spec in (*manifest.services, *manifest.tasks)
        for item in spec.volumes
        if not item.ephemeral
    }
    environment = namespace.environment
    own_secrets = _own_secret_declarations(reading, namespace)
    rewriter = _PreviewSpecRewriter(manifest, namespace, hosts, own_secrets)
    return PreviewManifest(
        replace(
            rewriter.rewrite_manifest(reading), secrets=tuple(own_secrets.values()), sops_files={}
        ),
        tuple(_find_forbidden_references(reading, namespace, own_secrets)),
        {
            suffixed_name(name, namespace.slug): suffixed_name(name, environment)
            if environment
            else name
            for name in sorted(persistent_volumes)
        },
    )


def _own_secret_declarations(
    reading: ManifestReadResult, namespace: PreviewNamespace
) -> dict[str, SecretDeclaration]:
    """Map each declared secret that the preview generates for itself to its rewritten block.

    That includes secrets from files, because a preview never decrypts. It excludes those that an
    admin allowed, and those that a build, a registry or a route's `auth` needs: a random value
    would not work there.
    """
    uses: dict[str, set[str]] = {}
    for spec in (*reading.manifest.services, *reading.manifest.tasks):
        for resource in referenced_resources(spec):
            if resource.kind == "secret" and resource.use not in ("certificate", "backup"):
                uses.setdefault(resource.name, set()).add(resource.use)
    return {
        block.name: replace(
            block,
            name=environment_secret_name(block.name, namespace.name, ()),
            generated_chars=block.generated_chars or DEFAULT_GENERATED_CHARS,
            sops_file="",
        )
        for block in reading.secrets
        if uses.get(block.name) == {"read"}
        and not matches_any_pattern(block.name, namespace.secrets)
    }


def map_preview_hosts(manifest_hosts: Iterable[str], namespace: PreviewNamespace) -> dict[str, str]:
    """Map each host of a manifest to its preview host.

    A single host becomes `SLUG.DOMAIN`. With several hosts, the labels that differ are appended to
    the slug within one label, so that a single wildcard covers them all. A host that already
    belongs to this preview (for example through `preview_host`) is unchanged.
    """
    hosts = set(manifest_hosts)
    preview_hosts = {host for host in hosts if _is_preview_host(host, namespace)}
    labels = {host: _reversed_dns_labels(host) for host in sorted(hosts - preview_hosts)}
    specific_labels = [parts for host, parts in labels.items() if host != WILDCARD_HOST]
    common_count = 0
    while specific_labels and all(
        parts[common_count : common_count + 1]
        == specific_labels[0][common_count : common_count + 1]
        != ()
        for parts in specific_labels
    ):
        common_count += 1
    mapping = {host: host for host in preview_hosts}
    for host, parts in labels.items():
        rest = (
            ""
            if labels.keys() == {WILDCARD_HOST}
            else "-".join(reversed(parts if host == WILDCARD_HOST else parts[common_count:]))
        )
        preview_host = f"{_preview_dns_label(namespace.slug, rest)}.{namespace.domain}"
        if preview_host in mapping.values():  # `a-b.example.com` collides with `a.b.example.com`
            hashed_name = f"{rest}-{short_hash(host)}".strip("-")
            preview_host = f"{_preview_dns_label(namespace.slug, hashed_name)}.{namespace.domain}"
        mapping[host] = preview_host
    return mapping


def _is_preview_host(host: str, namespace: PreviewNamespace) -> bool:
    label, _, rest = host.partition(".")
    return rest == namespace.domain and f"-{namespace.slug}-" in f"-{label}-"


def _reversed_dns_labels(host: str) -> tuple[str, ...]:
    """Return a host's labels from right to left, with characters that are invalid in
    DNS replaced.
    """
    return tuple(
        reversed(
            [label.replace("*", "any").replace("_", "-").strip("-") for label in host.split(".")]
        )
    )


def _preview_dns_label(slug: str, rest: str) -> str:
    full_name = f"{slug}-{rest}" if rest else slug
    if len(full_name) <= MAX_DNS_LABEL_CHARS:
        return full_name
    truncated = full_name[: MAX_DNS_LABEL_CHARS - SHORT_HASH_CHARS - 1].rstrip("-")
    return f"{truncated}-{short_hash(full_name)}"


class _PreviewSpecRewriter(SpecRewriter):
    """Rewrites service and task specs for one preview."""

    def __init__(
        self,
        manifest: Manifest,
        namespace: PreviewNamespace,
        hosts: Mapping[str, str],
        own_secrets: Mapping[str, SecretDeclaration],
    ) -> None:
        default_env = {
            "MILL_PREVIEW": namespace.slug,
            "MILL_BRANCH": namespace.ref,
            "MILL_HOST": namespace.host,
        }
        super().__init__(manifest, namespace.slug, hosts, default_env)
        self._namespace = namespace
        self._own_secrets = own_secrets

    def rewrite_service(self, spec: ServiceSpec) -> ServiceSpec:
        """Rewrite a service to have at most one replica, no watch period and no backups."""
        return replace(
            super().rewrite_service(spec),
            replicas=1 if spec.per_node else min(spec.replicas, 1),
            per_node=False,
            watch_ms=0,
            watch_errors=0,
            skips_watch=False,
            upgrade=UpgradeSpec(backup=()) if spec.upgrade else None,
        )

    def rewrite_task(self, spec: TaskSpec) -> TaskSpec:
        """Rewrite a task and drop its schedule: a scheduled task might email customers
        every night.
        """
        return replace(super().rewrite_task(spec), schedule="")

    def rename_secret(self, name: str) -> str:
        """Return the preview's own name for a secret, or else that of its parent source."""
        if name in self._own_secrets:
            return self._own_secrets[name].name
        namespace = self._namespace
        if not namespace.environment:
            return name
        return environment_secret_name(name, namespace.environment, namespace.shared_secrets)

    def isolate_workload[WorkloadT: (ServiceSpec, TaskSpec)](
        self, spec: WorkloadT, original_name: str
    ) -> WorkloadT:
        preview = self._namespace.name
        return replace(
            spec,
            preview_alias=PreviewOriginalName(preview, original_name),
            follow="",
            folders=(),  # they hold production's files
            network=suffixed_name(spec.network, preview) if spec.network else preview,
            volumes=tuple(replace(volume, backup=None) for volume in spec.volumes),
        )

    def rewrite_route(self, route: Route) -> Route | None:
        rewritten = None if redirects_to_other_host(route) else super().rewrite_route(route)
        return replace(rewritten, tls_secret=self._namespace.tls_secret) if rewritten else None


def _find_forbidden_references(
    reading: ManifestReadResult, namespace: PreviewNamespace, own_secrets: Iterable[str]
) -> Iterable[Problem]:
    """Yield a problem for each secret not allowed in previews and each service of
    another manifest.
    """
    specs = (*reading.manifest.services, *reading.manifest.tasks)
    names = {spec.name for spec in specs}
    for spec in specs:
        required = _required_secrets(spec)
        for name in sorted(required.keys() - own_secrets):
            if not matches_any_pattern(name, namespace.secrets):
                yield problem_at_reference(
                    reading,
                    spec.name,
                    required[name],
                    name,
                    "secret",
                    f"previews are not allowed to use secret {name}",
                    f"allow it with: mill git previews {namespace.parent_source} --secrets "
                    + shlex.quote(",".join((*namespace.secrets, name))),
                )
        if namespace.environment:
            yield from unshared_build_secret_problems(
                reading, spec, namespace.parent_source, namespace.shared_secrets
            )
        auth_services = spec.forward_auth_services if isinstance(spec, ServiceSpec) else ()
        for name in sorted({*referenced_service_names(spec), *auth_services} - names):
            yield problem_at_reference(
                reading,
                spec.name,
                "",
                name,
                "service",
                f"{spec.name} refers to the address of `{name}`, which is not in this manifest",
                "add that service to the manifest: a preview can reach only its own services",
            )


def _required_secrets(spec: Workload) -> dict[str, str]:
    """Map each secret that a workload needs to the field that names it ("" for a template).
    Certificate and backup secrets are excluded, because previews do not use them.
    """
    secrets: dict[str, str] = {}
    for resource, field in referenced_resources(spec).items():
        if resource.kind == "secret" and resource.use not in ("certificate", "backup"):
            secrets.setdefault(resource.name, field)
    return secrets
