"""Rewrite a manifest so that its names belong to its project: `db` becomes `db-photos`. Pure.

Like an environment, a project gets its own names, volumes, secrets and private network. It keeps
its hosts, raw ports, host directories, alarms and log exports. An environment or a preview rewrites
the result again, and so adds a second suffix.
"""

from __future__ import annotations

from collections.abc import Iterable, Iterator
from itertools import chain

from msgspec.structs import replace

from reconciler.language.project_settings import CERTIFICATE_SUFFIXES, ProjectSettings
from reconciler.language.read import ManifestReadResult
from reconciler.language.source_text_and_errors import Problem
from reconciler.language.spec import (
    AlarmSpec,
    LiteralTextPart,
    LogExportSpec,
    Manifest,
    ProjectAlias,
    Route,
    SecretRef,
    ServiceSpec,
    TaskSpec,
    Workload,
    referenced_resources,
)
from reconciler.language.spec_rewriter import SpecRewriter
from reconciler.language.suffixed_names import MAX_NAME_CHARS, SHORT_HASH_CHARS, suffixed_name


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

    def rename_receiver(self, name: str) -> str:
        """Return the new name of an alarm or a log export."""
        return self.rename(name)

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
        name = self.rename_receiver(alarm.name)
        return replace(alarm, name=name, project=self._project.name, **secrets)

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
            name=self.rename_receiver(spec.name),
            url=url,
            auth=spec.auth and self.rename_secret(spec.auth),
            headers=tuple(
                replace(header, value=tuple(map(rename_if_secret, header.value)))
                for header in spec.headers
            ),
            services=tuple(sorted(set(map(rename_if_own, spec.services)))),
            project=self._project.name,
        )

    def isolate_workload[WorkloadT: (ServiceSpec, TaskSpec)](
        self, spec: WorkloadT, original_name: str
    ) -> WorkloadT:
        return replace(
            spec,
            project=ProjectAlias(self._project.name, original_name),
            network=project_network_name(self._project.name, spec.network),
        )


def restore_names_in_manifest(
    manifest: Manifest, project: str, running: Iterable[Workload]
) -> tuple[ProjectSettings, Manifest]:
    """Undo `rewrite_for_project`. The specs keep their order. `running` has all workloads of the
    cluster, because a reference may name one that is outside the manifest.
    """
    if not project:
        return ProjectSettings(), manifest
    restorer = _ProjectNameRestorer(manifest, project, running)
    restored = Manifest(
        tuple(map(restorer.rewrite_service, manifest.services)),
        tuple(map(restorer.rewrite_task, manifest.tasks)),
        tuple(map(restorer.rewrite_alarm, manifest.alarms)),
        tuple(map(restorer.rewrite_log_export, manifest.log_exports)),
    )
    return restorer.settings, restored


class _ProjectNameRestorer(_ProjectSpecRewriter):
    """Gives a project's specs their short names again.

    A volume or a secret is written as a global one if no short name stands for it.
    """

    def __init__(self, manifest: Manifest, project: str, running: Iterable[Workload]) -> None:
        super().__init__(ManifestReadResult(manifest, project=ProjectSettings(project)))
        self._short_names = {
            spec.name: spec.name_in_manifest for spec in running if spec.project_name == project
        }
        workloads = (*manifest.services, *manifest.tasks)
        resources = [item for spec in workloads for item in referenced_resources(spec)]
        secrets = chain(
            (item.name for item in resources if item.kind == "secret"),
            *(alarm.secret_names_by_attribute.values() for alarm in manifest.alarms),
            *(export.secret_names for export in manifest.log_exports),
        )
        build_secrets = {item.name for item in resources if item.use == "build"}
        volumes = [volume for spec in workloads for volume in spec.volumes]
        ephemeral = {volume.name for volume in volumes if volume.ephemeral}
        persistent = {volume.name for volume in volumes if not volume.ephemeral}
        self.settings = ProjectSettings(
            project,
            tuple(sorted(self._find_globals(persistent, ephemeral) & persistent)),
            tuple(sorted(self._find_globals(secrets, build_secrets))),
        )

    def _find_globals(self, names: Iterable[str], taken: set[str]) -> set[str]:
        """Return `taken`, and the names that lack the suffix or would be taken without it."""
        kept = set(taken)
        for name in sorted(names, key=len):
            if self._strip(name) == name or self._strip(name) in kept:
                kept.add(name)
        return kept

    def _strip(self, name: str) -> str:
        return name.removesuffix(f"-{self._suffix}")

    def rename(self, name: str) -> str:
        return self._short_names.get(name) or self._strip(name)

    def rename_receiver(self, name: str) -> str:
        """Return a short name that gives `name` again. The original of a name that was truncated
        is not stored, so this searches for another with the same hash.
        """
        length = MAX_NAME_CHARS - SHORT_HASH_CHARS - 2 - len(self._suffix)
        stem = name[: length if length > 0 else MAX_NAME_CHARS - SHORT_HASH_CHARS - 1]
        candidates = chain(
            [self._strip(name)],
            (name[:end] for end in range(1, len(name))),
            (f"{stem}{n:0{MAX_NAME_CHARS - len(stem)}x}" for n in range(16**5)),
        )
        return next(
            (item for item in candidates if suffixed_name(item, self._suffix) == name), name
        )

    def rename_secret(self, name: str) -> str:
        return name if name in self.settings.global_secrets else self._strip(name)

    def rename_volume(self, name: str) -> str:
        return name if name in self.settings.global_volumes else self._strip(name)

    def isolate_workload[WorkloadT: (ServiceSpec, TaskSpec)](
        self, spec: WorkloadT, original_name: str
    ) -> WorkloadT:
        is_default = spec.network == project_network_name(self._suffix)
        return replace(spec, network="" if is_default else spec.network.partition(".")[0])
