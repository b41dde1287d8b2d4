"""Rewrite a manifest so that its names belong to its project: `db` becomes `db-photos`. Pure.

Like an environment, a project gets its own names, volumes, secrets and private network. It keeps
its hosts, raw ports, host directories, alarms and log exports. An environment or a preview rewrites
the result again, and so adds a second suffix.
"""

from __future__ import annotations

from collections.abc import Iterator

from msgspec.structs import replace

from reconciler.language.project_settings import CERTIFICATE_SUFFIXES
from reconciler.language.read import ManifestReadResult
from reconciler.language.source_text_and_errors import Problem
from reconciler.language.spec import (
    AlarmSpec,
    LiteralTextPart,
    LogExportSpec,
    ProjectAlias,
    Route,
    SecretRef,
    ServiceSpec,
)
from reconciler.language.spec_rewriter import SpecRewriter, WorkloadT


def rewrite_for_project(reading: ManifestReadResult) -> ManifestReadResult:
    """Return a parsed manifest with its project's names, or unchanged if it has no project."""
    if not reading.project.name:
        return reading
    rewriter = _ProjectSpecRewriter(reading)
    rewritten = rewriter.rewrite_manifest(reading)
    alarms = reading.manifest.alarms
    exports = {spec: rewriter.rewrite_log_export(spec) for spec in reading.manifest.log_exports}
    return replace(
        rewritten,
        manifest=replace(
            rewritten.manifest,
            alarms=tuple(sorted(map(rewriter.rewrite_alarm, alarms), key=lambda spec: spec.name)),
            log_exports=tuple(sorted(exports.values(), key=lambda spec: spec.name)),
        ),
        positions=rewritten.positions
        | {rewriter.rename(alarm.name): reading.positions[alarm.name] for alarm in alarms}
        | {
            new.qualified_name: reading.positions[old.qualified_name]
            for old, new in exports.items()
        },
        secrets=tuple(
            replace(block, name=rewriter.rename_secret(block.name)) for block in reading.secrets
        ),
    )


def project_build_secret_problems(reading: ManifestReadResult) -> Iterator[Problem]:
    """Yield a problem for each secret of a build that would get the project's suffix.

    A Dockerfile reads a secret by its name in the cluster.
    """
    for spec in reading.specs_in_source_order() if reading.project.name else ():
        for name in spec.build.secrets if spec.build else ():
            if name not in reading.project.global_secrets:
                yield reading.field_position(spec.name, "build").to_problem(
                    f"the build of {spec.name} reads secret {name} by that name, so it cannot "
                    f"belong to project {reading.project.name}",
                    f'list it at the top of the file: global_secrets = ["{name}"]',
                )


def project_network_name(project: str, network: str = "") -> str:
    """Return the private network that replaces a manifest's `network` ("" for the shared one).

    The underscore keeps it apart from the network of an environment with the same name.
    """
    return f"{network or '_default'}._{project}"


class _ProjectSpecRewriter(SpecRewriter):
    """Rewrites the specs of one manifest for its project."""

    def __init__(self, reading: ManifestReadResult) -> None:
        super().__init__(reading.manifest, reading.project.name, {}, {})
        self._project = reading.project
        self._services_by_alias = {
            alias: spec.name for spec in reading.manifest.services for alias in spec.aliases
        }
        self._certificates = {
            route.tls_secret for spec in reading.manifest.services for route in spec.routes
        }

    def rename_secret(self, name: str) -> str:
        stem, dot, extension = name.rpartition(".")
        if name.endswith(CERTIFICATE_SUFFIXES) and stem in self._certificates:
            return self._project.secret_name(stem) + dot + extension
        return self._project.secret_name(name)

    def rename_volume(self, name: str) -> str:
        return self._project.volume_name(name)

    def rewrite_service(self, spec: ServiceSpec) -> ServiceSpec:
        return replace(super().rewrite_service(spec), listens=spec.listens)

    def rewrite_route(self, route: Route) -> Route:
        # A share for a service outside the manifest stays, so that admission checks it.
        split = tuple(replace(share, service=self.rename(share.service)) for share in route.split)
        return replace(self._rewrite_route_to_host(route, route.host), split=split)

    def rewrite_alarm(self, alarm: AlarmSpec) -> AlarmSpec:
        secrets = {
            attribute: self.rename_secret(name)
            for attribute, name in alarm.secret_names_by_attribute.items()
        }
        return replace(alarm, name=self.rename(alarm.name), project=self._project.name, **secrets)

    def rewrite_log_export(self, spec: LogExportSpec) -> LogExportSpec:
        """Rename an export, its secrets, and the manifest's own services that it names."""

        def rename_if_own(name: str) -> str:
            return self.rename(name) if name in self._workload_names else name

        def rename_if_secret(part: LiteralTextPart | SecretRef) -> LiteralTextPart | SecretRef:
            return SecretRef(self.rename_secret(part.name)) if isinstance(part, SecretRef) else part

        url = spec.url
        if host := spec.receiver_service:
            receiver = rename_if_own(self._services_by_alias.get(host, host))
            url = url.replace(f"//{host}.", f"//{receiver}.", 1)
        return replace(
            spec,
            name=self.rename(spec.name),
            url=url,
            auth=spec.auth and self.rename_secret(spec.auth),
            headers=tuple(
                replace(header, value=tuple(map(rename_if_secret, header.value)))
                for header in spec.headers
            ),
            services=tuple(sorted(set(map(rename_if_own, spec.services)))),
            project=self._project.name,
        )

    def isolate_workload(self, spec: WorkloadT, original_name: str) -> WorkloadT:
        return replace(
            spec,
            project=ProjectAlias(self._project.name, original_name),
            network=project_network_name(self._project.name, spec.network),
        )
