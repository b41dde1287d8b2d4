"""Rewrite a manifest so that it runs as a permanent environment, such as staging. Pure.

Like a preview, an environment gets its own names, hosts, volumes and private network. Unlike a
preview, it keeps its replicas, schedules and backups, and has its own secrets.
"""

from __future__ import annotations

from collections.abc import Container, Iterable, Iterator, Mapping
from itertools import chain, count
from typing import NamedTuple

import msgspec
from msgspec.structs import replace

from reconciler.language.host_replacement import common_domain, is_at_or_below
from reconciler.language.read import ManifestReadResult
from reconciler.language.routes import normalize_host
from reconciler.language.source_text_and_errors import Problem
from reconciler.language.spec import EnvironmentAlias, Manifest, ServiceSpec, TaskSpec, Workload
from reconciler.language.spec_rewriter import (
    SpecRewriter,
    omit_production_only_hosts,
    redirects_to_other_host,
)
from reconciler.language.suffixed_names import environment_secret_name, matches_any_pattern

CATCH_ALL_HOST = "*"


class EnvironmentSettings(msgspec.Struct, frozen=True, kw_only=True):
    """The settings that separate an environment from production.

    `name`: the suffix of its names. `source`: the git source that has these settings. `host`: the
    host name that replaces the manifest's; "" if it has no routes. `shared_secrets`: glob patterns
    of the production secrets that it uses instead of its own.
    """

    name: str
    source: str
    host: str = ""
    shared_secrets: tuple[str, ...] = ()


class EnvironmentManifest(NamedTuple):
    """A manifest rewritten for an environment. It may be deployed only if `problems` is empty."""

    reading: ManifestReadResult
    problems: tuple[Problem, ...]


def rewrite_for_environment(
    reading: ManifestReadResult, environment: EnvironmentSettings
) -> EnvironmentManifest:
    """Rewrite a manifest's names, hosts, volumes, secrets and networks for an environment."""
    reading = omit_production_only_hosts(reading)
    manifest = reading.manifest
    served_hosts = {
        route.host
        for spec in manifest.services
        for route in spec.routes
        if not redirects_to_other_host(route)
    }
    hosts = map_environment_hosts(served_hosts, environment.host)
    problems = list(_host_problems(reading, environment, hosts))
    for spec in (*manifest.services, *manifest.tasks):
        problems += unshared_build_secret_problems(
            reading, spec, environment.source, environment.shared_secrets
        )
    rewriter = _EnvironmentSpecRewriter(manifest, environment, hosts)
    return EnvironmentManifest(rewriter.rewrite_manifest(reading), tuple(problems))


def environment_network_name(environment: str, network: str = "") -> str:
    """Return the private network that replaces a manifest's `network` ("" for the shared one).

    No manifest can write a name with a dot, so nothing outside the environment can join it.
    """
    return f"{network or '_default'}.{environment}"


def map_environment_hosts(manifest_hosts: Iterable[str], environment_host: str) -> dict[str, str]:
    """Map each host of a manifest to its host in an environment.

    The domain that all hosts have in common is replaced by `environment_host`, so a single host
    becomes that host. A host that is already at or below it (through a variable) is unchanged. The
    catch-all host `*` takes the first free name, and never catches production's requests.
    """
    hosts = set(manifest_hosts)
    mapping = {host: host for host in hosts if is_at_or_below(host, environment_host)}
    labels = {host: host.split(".")[::-1] for host in hosts - {*mapping, CATCH_ALL_HOST}}
    common_count = len(domain.split(".")) if (domain := common_domain(labels)) else 0
    for host, parts in sorted(labels.items()):
        prefix = "".join(f"{label}." for label in reversed(parts[common_count:]))
        # A host that a variable has set may have taken the short name.
        candidates = chain((prefix, f"{host}."), (f"{prefix}host-{number}." for number in count(2)))
        mapping[host] = _first_unused_host(candidates, environment_host, mapping.values())
    if CATCH_ALL_HOST in hosts:
        candidates = chain(("", "*."), (f"any-{number}." for number in count(1)))
        mapping[CATCH_ALL_HOST] = _first_unused_host(candidates, environment_host, mapping.values())
    return mapping


def _first_unused_host(prefixes: Iterable[str], domain: str, used_hosts: Container[str]) -> str:
    return next(prefix + domain for prefix in prefixes if prefix + domain not in used_hosts)


def unshared_build_secret_problems(
    reading: ManifestReadResult, spec: Workload, source: str, shared_secrets: tuple[str, ...]
) -> Iterator[Problem]:
    """Yield a problem for each secret of a build that production does not share.

    An environment cannot have its own build secret: the Dockerfile reads it by name, and production
    reuses the image.
    """
    for name in spec.build.secrets if spec.build else ():
        if not matches_any_pattern(name, shared_secrets):
            yield reading.field_position(spec.name, "build").to_problem(
                f"the build of {spec.name} needs production's secret {name}, because all "
                "environments share an image",
                f"ask an admin to allow it: mill git set {source} --secrets "
                + ",".join((*shared_secrets, name)),
            )


def _host_problems(
    reading: ManifestReadResult, environment: EnvironmentSettings, hosts: Mapping[str, str]
) -> Iterator[Problem]:
    """Yield a problem for each route that has no valid host in the environment."""
    for spec in reading.manifest.services:
        for route in spec.routes:
            if route.host not in hosts:
                continue
            position = reading.field_position(spec.name, f"route.{route.host}{route.path}")
            hint = f"mill git set {environment.source} --environment-host HOST"
            if not environment.host:
                yield position.to_problem(
                    f"environment {environment.name} has no host for the route {route.host}",
                    f"set one with: {hint}",
                )
            elif normalize_host(hosts[route.host])[1]:
                yield position.to_problem(
                    f"the host {route.host} is too long in environment {environment.name}",
                    f"set a shorter one with: {hint}",
                )


class _EnvironmentSpecRewriter(SpecRewriter):
    """Rewrites service and task specs for one environment."""

    def __init__(
        self, manifest: Manifest, environment: EnvironmentSettings, hosts: Mapping[str, str]
    ) -> None:
        default_env = {"MILL_ENVIRONMENT": environment.name}
        if environment.host:
            default_env["MILL_HOST"] = environment.host
        super().__init__(manifest, environment.name, hosts, default_env)
        self._environment = environment

    def rename_secret(self, name: str) -> str:
        environment = self._environment
        return environment_secret_name(name, environment.name, environment.shared_secrets)

    def isolate_workload[WorkloadT: (ServiceSpec, TaskSpec)](
        self, spec: WorkloadT, original_name: str
    ) -> WorkloadT:
        environment = self._environment.name
        return replace(
            spec,
            environment=EnvironmentAlias(environment, original_name),
            network=environment_network_name(environment, spec.network),
            folders=tuple(replace(mount, name=self.rename(mount.name)) for mount in spec.folders),
        )
