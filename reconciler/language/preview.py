"""Rewrite a manifest so that it runs as a preview, in its own namespace next to production. Pure.

Every workload gets a different name, network, host and volume, so that it cannot collide with
anything that is running. Inside the preview the original names still work: DNS uses the spec's
`guise` field to resolve `http://api`.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping
from fnmatch import fnmatchcase
from typing import NamedTuple, TypeVar

import msgspec
from msgspec.structs import replace

from reconciler.language.build import built_image_name
from reconciler.language.read import ManifestReadResult
from reconciler.language.routes import parse_redirect_target
from reconciler.language.source import Problem
from reconciler.language.spec import (
    AddressRef,
    Build,
    EnvVar,
    Manifest,
    PreviewAlias,
    Route,
    SecretRef,
    ServiceSpec,
    TaskSpec,
    Template,
    Text,
    Volume,
    Workload,
    referenced_resources,
    referenced_service_names,
)
from reconciler.language.suffixed_names import SHORT_HASH_CHARS, short_hash, suffixed_name

MAX_DNS_LABEL_CHARS = 63
"""The maximum length of one label of a host name (RFC 1035)."""
WILDCARD_HOST = "*"
_WorkloadT = TypeVar("_WorkloadT", ServiceSpec, TaskSpec)


class PreviewNamespace(msgspec.Struct, frozen=True, kw_only=True):
    """The names and settings that isolate a preview (a temporary deployment of a branch) from
    production.

    `name`: the preview's source. `parent_source`: the source that it previews. `slug`: the suffix
    of its names. `ref`: the branch, for display. `domain`: the parent domain of its hosts.
    `secrets`: glob patterns of the secrets that it may use.
    """

    name: str
    parent_source: str
    slug: str
    ref: str
    domain: str
    secrets: tuple[str, ...] = ()
    tls_secret: str = ""
    capacity_percent: int = 100

    @property
    def host(self) -> str:
        """The preview's primary host name."""
        return f"{self.slug}.{self.domain}"


class PreviewManifest(NamedTuple):
    """A manifest rewritten for a preview. `volumes` maps each persistent volume's new name to the
    original.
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
    manifest = reading.manifest
    names = {
        item.name: suffixed_name(item.name, namespace.slug)
        for item in (*manifest.services, *manifest.tasks)
    }
    hosts = map_preview_hosts(
        (
            route.host
            for item in manifest.services
            for route in item.routes
            if not _redirects_to_other_host(route)
        ),
        namespace,
    )
    rewriter = _PreviewSpecRewriter(namespace, names, hosts)
    specs = Manifest(
        tuple(sorted(map(rewriter.rewrite_service, manifest.services), key=lambda item: item.name)),
        tuple(sorted(map(rewriter.rewrite_task, manifest.tasks), key=lambda item: item.name)),
    )
    persistent_volumes = {
        item.name
        for spec in (*manifest.services, *manifest.tasks)
        for item in spec.volumes
        if not item.ephemeral
    }
    return PreviewManifest(
        replace(
            reading,
            manifest=specs,
            positions={names.get(name, name): fields for name, fields in reading.positions.items()},
            references=tuple(
                replace(
                    item,
                    owner=names.get(item.owner, item.owner),
                    name=names.get(item.name, item.name) if item.kind == "service" else item.name,
                )
                for item in reading.references
            ),
        ),
        tuple(_find_forbidden_references(reading, namespace, names)),
        {suffixed_name(name, namespace.slug): name for name in sorted(persistent_volumes)},
    )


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


def _redirects_to_other_host(route: Route) -> bool:
    """Return True if the route redirects to another host, such as `www` to the apex. Previews omit
    these.
    """
    target = parse_redirect_target(route.redirect) if route.redirect else None
    return target is not None and target.host not in ("", route.host)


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


class _PreviewSpecRewriter:
    """Rewrites service and task specs for one preview."""

    def __init__(
        self, namespace: PreviewNamespace, names: Mapping[str, str], hosts: Mapping[str, str]
    ) -> None:
        self._namespace = namespace
        self._names = names
        self._hosts = hosts
        # Match longer hosts first: one host may be a suffix of another.
        literal_hosts = sorted((host for host in hosts if "*" not in host), key=len, reverse=True)
        self._host_re = (
            re.compile(
                rf"(?<![\w.@-])(?:{'|'.join(map(re.escape, literal_hosts))})(?![\w-]|\.\w)", re.I
            )
            if literal_hosts
            else None
        )

    def rewrite_service(self, spec: ServiceSpec) -> ServiceSpec:
        """Rewrite a service to have at most one replica and no raw ports, which belong to
        production.
        """
        routes = {
            (route.host, route.path): route
            for route in map(self._rewrite_route, spec.routes)
            if route is not None
        }
        return replace(
            self._rewrite_workload(spec),
            replicas=1 if spec.per_node else min(spec.replicas, 1),
            per_node=False,
            routes=tuple(routes[key] for key in sorted(routes)),
            listens=(),
            watch_ms=0,
            watch_errors=0,
            depends_on=self._rewrite_dependencies(spec.depends_on),
        )

    def rewrite_task(self, spec: TaskSpec) -> TaskSpec:
        """Rewrite a task and drop its schedule: a scheduled task might email customers
        every night.
        """
        return replace(
            self._rewrite_workload(spec),
            schedule="",
            depends_on=self._rewrite_dependencies(spec.depends_on),
        )

    def _rewrite_workload(self, spec: _WorkloadT) -> _WorkloadT:
        namespace = self._namespace
        spec_env = {item.key: item for item in spec.env}
        preview_env = {
            "MILL_PREVIEW": namespace.slug,
            "MILL_BRANCH": namespace.ref,
            "MILL_HOST": namespace.host,
        }
        env = {key: EnvVar(key, (Text(text),)) for key, text in preview_env.items()} | {
            key: replace(item, value=self._rewrite_template(item.value))
            for key, item in spec_env.items()
        }
        build = self._rewrite_build(spec.build) if spec.build else None
        return replace(
            spec,
            image=built_image_name(build) if build else spec.image,
            build=build,
            name=self._names[spec.name],
            guise=PreviewAlias(namespace.name, spec.name),
            follow="",
            folders=(),  # they hold production's files
            network=suffixed_name(spec.network, namespace.name) if spec.network else namespace.name,
            env=tuple(env[key] for key in sorted(env)),
            files=tuple(
                replace(item, content=self._rewrite_template(item.content)) for item in spec.files
            ),
            volumes=tuple(map(self._rewrite_volume, spec.volumes)),
        )

    def _rewrite_build(self, build: Build) -> Build:
        """Replace production hosts in build arguments, because browsers may end up requesting them.
        Otherwise the build is unchanged, so its image is shared.
        """
        return replace(
            build,
            args=tuple(replace(arg, value=self._replace_hosts(arg.value)) for arg in build.args),
        )

    def _rewrite_volume(self, volume: Volume) -> Volume:
        if volume.ephemeral:
            return volume
        return replace(volume, name=suffixed_name(volume.name, self._namespace.slug), backup=None)

    def _rewrite_template(self, template: Template) -> Template:
        """Point a template's service references and host names at the preview instead of
        production.
        """

        def rewrite_part(part: Text | SecretRef | AddressRef) -> Text | SecretRef | AddressRef:
            if isinstance(part, AddressRef):
                return AddressRef(self._names.get(part.service, part.service))
            return Text(self._replace_hosts(part.text)) if isinstance(part, Text) else part

        return tuple(map(rewrite_part, template))

    def _replace_hosts(self, text: str) -> str:
        if self._host_re is None:
            return text
        return self._host_re.sub(lambda match: self._hosts[match[0].lower()], text)

    def _rewrite_route(self, route: Route) -> Route | None:
        if _redirects_to_other_host(route):
            return None
        return replace(
            route,
            host=self._hosts[route.host],
            tls_secret=self._namespace.tls_secret,
            redirect=self._replace_hosts(route.redirect),
            forward_auth=self._rewrite_forward_auth(route),
            split=tuple(
                replace(share, service=self._names[share.service])
                for share in route.split
                if share.service in self._names
            ),
        )

    def _rewrite_forward_auth(self, route: Route) -> str:
        """Point `forward_auth` at the preview's own copy of the authentication service."""
        target = route.forward_auth_target
        if target is None:
            return ""
        return replace(target, service=self._names.get(target.service, target.service)).url

    def _rewrite_dependencies(self, services: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(sorted(self._names[name] for name in services if name in self._names))


def _find_forbidden_references(
    reading: ManifestReadResult, namespace: PreviewNamespace, names: Mapping[str, str]
) -> Iterable[Problem]:
    """Yield a problem for each secret not allowed in previews and each service of
    another manifest.
    """
    for spec in (*reading.manifest.services, *reading.manifest.tasks):
        required = _required_secrets(spec)
        for name in sorted(required):
            if not any(fnmatchcase(name, pattern) for pattern in namespace.secrets):
                yield _problem_at_reference(
                    reading,
                    spec.name,
                    required[name],
                    name,
                    "secret",
                    f"previews are not allowed to use secret {name}",
                    f"allow it with: mill git previews {namespace.parent_source} --secrets "
                    + ",".join((*namespace.secrets, name)),
                )
        auth_services = spec.forward_auth_services if isinstance(spec, ServiceSpec) else ()
        for name in sorted({*referenced_service_names(spec), *auth_services} - names.keys()):
            yield _problem_at_reference(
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


def _problem_at_reference(
    reading: ManifestReadResult,
    owner: str,
    field: str,
    name: str,
    kind: str,
    message: str,
    hint: str,
) -> Problem:
    position = next(
        (
            reference.position
            for reference in reading.references
            if (reference.owner, reference.name, reference.kind) == (owner, name, kind)
        ),
        reading.field_position(owner, field),
    )
    return position.to_problem(message, hint)
