"""Rename everything in a manifest, so that a second copy of it can run next to production. Pure.

Previews (`preview_rewriting.py`), environments (`environment.py`) and projects
(`project_rewriting.py`) share this code, and differ in what they keep. A new attribute that names a
service, secret, volume or host has to be rewritten here.
"""

from __future__ import annotations

from abc import ABC, abstractmethod
from collections.abc import Mapping

from msgspec.structs import replace

from reconciler.language.build_block import built_image_name
from reconciler.language.host_replacement import HostReplacer
from reconciler.language.read import ManifestReadResult
from reconciler.language.routes import parse_redirect_target
from reconciler.language.source_text_and_errors import Problem
from reconciler.language.spec import (
    EnvVar,
    HeaderField,
    ImageBuildSpec,
    LiteralTextPart,
    Manifest,
    Route,
    SecretRef,
    ServiceAddressRef,
    ServiceSpec,
    TaskSpec,
    Template,
    TemplatePart,
    UpgradeSpec,
    Volume,
)
from reconciler.language.suffixed_names import suffixed_name
from reconciler.language.value_parsers import normalize_string_template

_REFERENCE_PLACEHOLDER = "{\ud800}"
"""Stands for a secret or an address while a template is rewritten. UTF-8 text has no surrogate."""


class SpecRewriter(ABC):
    """Rewrites the specs of one manifest to use other names, hosts and secrets.

    `suffix` is appended to the names of services, tasks and volumes. `hosts` maps each host to its
    replacement; the routes of other hosts are omitted. `default_env` is added to every container,
    unless the manifest sets the same variable.
    """

    def __init__(
        self,
        manifest: Manifest,
        suffix: str,
        hosts: Mapping[str, str],
        default_env: Mapping[str, str],
    ) -> None:
        self._workload_names = {spec.name for spec in (*manifest.services, *manifest.tasks)}
        self._suffix = suffix
        self._hosts = hosts
        self._default_env = default_env
        self._host_replacer = HostReplacer(manifest, hosts)

    @abstractmethod
    def rename_secret(self, name: str) -> str:
        """Return the name of the secret to use in place of the manifest's secret `name`."""

    @abstractmethod
    def isolate_workload[WorkloadT: (ServiceSpec, TaskSpec)](
        self, spec: WorkloadT, original_name: str
    ) -> WorkloadT:
        """Give a renamed workload its private network and its alias."""

    def rename(self, name: str) -> str:
        """Return the new name of a service or task."""
        return suffixed_name(name, self._suffix)

    def rename_volume(self, name: str) -> str:
        """Return the new name of a persistent volume."""
        return self.rename(name)

    def rewrite_manifest(self, reading: ManifestReadResult) -> ManifestReadResult:
        """Rewrite all specs, and the names under which errors look up their positions.

        Alarms and log exports are omitted: they cover the whole cluster, and would act twice.
        """
        manifest = reading.manifest
        services = sorted(map(self.rewrite_service, manifest.services), key=lambda spec: spec.name)
        tasks = sorted(map(self.rewrite_task, manifest.tasks), key=lambda spec: spec.name)
        renamed_positions = {
            self.rename(name): {
                self._rewrite_field_name(field): position for field, position in fields.items()
            }
            for name, fields in reading.positions.items()
            if name in self._workload_names
        }
        return replace(
            reading,
            manifest=replace(
                manifest, services=tuple(services), tasks=tuple(tasks), alarms=(), log_exports=()
            ),
            positions=reading.positions | renamed_positions,
            references=tuple(
                replace(
                    reference,
                    owner=self.rename(reference.owner),
                    name=self.rename(reference.name)
                    if reference.kind == "service"
                    else self.rename_secret(reference.name),
                )
                for reference in reading.references
            ),
        )

    def rewrite_service(self, spec: ServiceSpec) -> ServiceSpec:
        """Rewrite a service and drop its raw ports, which belong to production."""
        routes = {
            (route.host, route.path): route
            for route in map(self.rewrite_route, spec.routes)
            if route is not None
        }
        return replace(
            self._rewrite_workload(spec),
            routes=tuple(routes[key] for key in sorted(routes)),
            listens=(),
            upgrade=self._rewrite_upgrade(spec.upgrade),
            health=replace(
                spec.health,
                path=self._host_replacer.replace(spec.health.path, is_command=True),
                command=self._rewrite_command(spec.health.command),
                host=self.replace_hosts(spec.health.host),
                startup=self._rewrite_command(spec.health.startup),
            ),
        )

    def rewrite_task(self, spec: TaskSpec) -> TaskSpec:
        return self._rewrite_workload(spec)

    def rewrite_route(self, route: Route) -> Route | None:
        """Rewrite a route, or return None to omit it."""
        if route.host not in self._hosts:
            return None
        return self._rewrite_route_to_host(route, self._hosts[route.host])

    def _rewrite_route_to_host(self, route: Route, host: str) -> Route:
        auth_target = route.forward_auth_target
        return replace(
            route,
            host=host,
            tls_secret=self._rename_optional_secret(route.tls_secret),
            auth=self._rename_optional_secret(route.auth),
            redirect=self.replace_hosts(route.redirect),
            headers=self._rewrite_headers(route.headers),
            request_headers=self._rewrite_headers(route.request_headers),
            maintenance=self.replace_hosts(route.maintenance),
            error_page=self.replace_hosts(route.error_page),
            forward_auth=replace(auth_target, service=self.rename(auth_target.service)).url
            if auth_target
            else "",
            split=tuple(
                replace(share, service=self.rename(share.service))
                for share in route.split
                if share.service in self._workload_names
            ),
        )

    def replace_hosts(self, text: str) -> str:
        """Replace the manifest's host names in a text. Email addresses are unchanged."""
        return self._host_replacer.replace(text)

    def _rewrite_headers(self, headers: tuple[HeaderField, ...]) -> tuple[HeaderField, ...]:
        return tuple(replace(header, value=self.replace_hosts(header.value)) for header in headers)

    def _rewrite_command(self, command: tuple[str, ...]) -> tuple[str, ...]:
        return tuple(self._host_replacer.replace(word, is_command=True) for word in command)

    def _rewrite_workload[WorkloadT: (ServiceSpec, TaskSpec)](self, spec: WorkloadT) -> WorkloadT:
        env = {
            key: EnvVar(key, (LiteralTextPart(text),)) for key, text in self._default_env.items()
        } | {item.key: replace(item, value=self._rewrite_template(item.value)) for item in spec.env}
        build = self._rewrite_build(spec.build) if spec.build else None
        renamed = replace(
            spec,
            name=self.rename(spec.name),
            image=built_image_name(build) if build else spec.image,
            build=build,
            command=spec.command and self._rewrite_command(spec.command),
            entrypoint=spec.entrypoint and self._rewrite_command(spec.entrypoint),
            registry_auth=self._rename_optional_secret(spec.registry_auth),
            env=tuple(env[key] for key in sorted(env)),
            files=tuple(
                replace(item, content=self._rewrite_template(item.content)) for item in spec.files
            ),
            volumes=tuple(map(self._rewrite_volume, spec.volumes)),
            depends_on=tuple(
                sorted(
                    self.rename(name) for name in spec.depends_on if name in self._workload_names
                )
            ),
        )
        return self.isolate_workload(renamed, spec.name)

    def _rewrite_build(self, build: ImageBuildSpec) -> ImageBuildSpec:
        """Replace production hosts in build arguments, because browsers may end up requesting them.
        Otherwise the build is unchanged, so its image is shared.
        """
        return replace(
            build,
            args=tuple(replace(arg, value=self.replace_hosts(arg.value)) for arg in build.args),
        )

    def _rewrite_upgrade(self, upgrade: UpgradeSpec | None) -> UpgradeSpec | None:
        if upgrade is None or upgrade.backup is None:
            return upgrade
        return replace(upgrade, backup=tuple(sorted(map(self.rename_volume, upgrade.backup))))

    def _rewrite_volume(self, volume: Volume) -> Volume:
        """Rename a persistent volume. A backup repository is named after its volume, so the new
        name also keeps its backups apart from production's, even at the same location.
        """
        if volume.ephemeral:
            return volume
        backup = volume.backup
        if backup is not None:
            backup = replace(
                backup,
                secret=self._rename_optional_secret(backup.secret),
                command=self._rewrite_command(backup.command),
                restore_command=self._rewrite_command(backup.restore_command),
                check=self._rewrite_command(backup.check),
            )
        return replace(volume, name=self.rename_volume(volume.name), backup=backup)

    def _rewrite_template(self, template: Template) -> Template:
        """Rewrite a template as one text, because a secret may stand inside a URL."""
        text = "".join(
            part.text if isinstance(part, LiteralTextPart) else _REFERENCE_PLACEHOLDER
            for part in template
        )
        literals = iter(self.replace_hosts(text).split(_REFERENCE_PLACEHOLDER))
        parts: list[TemplatePart] = [LiteralTextPart(next(literals))]
        for part in template:
            if isinstance(part, ServiceAddressRef):
                parts += (
                    ServiceAddressRef(self.rename(part.service)),
                    LiteralTextPart(next(literals)),
                )
            elif isinstance(part, SecretRef):
                parts += SecretRef(self.rename_secret(part.name)), LiteralTextPart(next(literals))
        return normalize_string_template(parts)

    def _rename_optional_secret(self, name: str) -> str:
        return self.rename_secret(name) if name else ""

    def _rewrite_field_name(self, field: str) -> str:
        """Rewrite a key of `ManifestReadResult.positions` that contains a host or a volume name."""
        block, _, label = field.partition(".")
        if block == "route":
            host, slash, path = label.partition("/")
            return f"route.{self._hosts.get(host, host)}{slash}{path}"
        return f"volume.{self.rename_volume(label)}" if block == "volume" and label else field


def omit_production_only_hosts(reading: ManifestReadResult) -> ManifestReadResult:
    """Return a manifest without the hosts that have `production_only` in any of their routes.

    Omitting a single route could expose its path through another route, without its access rules.
    """
    manifest = reading.manifest
    omitted = {
        route.host for spec in manifest.services for route in spec.routes if route.production_only
    }
    services = tuple(
        replace(spec, routes=tuple(route for route in spec.routes if route.host not in omitted))
        for spec in manifest.services
    )
    return replace(reading, manifest=replace(manifest, services=services))


def redirects_to_other_host(route: Route) -> bool:
    """Return True if the route redirects to another host, such as `www` to the apex."""
    target = parse_redirect_target(route.redirect) if route.redirect else None
    return target is not None and target.host not in ("", route.host)


def problem_at_reference(
    reading: ManifestReadResult,
    owner: str,
    field: str,
    name: str,
    kind: str,
    message: str,
    hint: str,
) -> Problem:
    """Return a problem at the place where `owner` refers to a secret or service."""
    position = next(
        (
            reference.position
            for reference in reading.references
            if (reference.owner, reference.name, reference.kind) == (owner, name, kind)
        ),
        reading.field_position(owner, field),
    )
    return position.to_problem(message, hint)
