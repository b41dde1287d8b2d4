"""Convert Compose files to a `.mill` file, merging them as `docker compose config` does."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Callable, Sequence

import msgspec

from reconciler.errors import Malformed
from reconciler.importers.compose import unconverted_keys
from reconciler.importers.compose.container_settings import (
    VariableInterpolator,
    interpolate_variables,
    parse_dotenv,
)
from reconciler.importers.compose.development import select_for_production
from reconciler.importers.compose.docker_assumptions import allow_slow_start
from reconciler.importers.compose.dockerfiles import (
    build_context,
    dockerfile_base_images,
    read_dockerfile,
)
from reconciler.importers.compose.lost_protection import close_unprotected_routes
from reconciler.importers.compose.mounts import read_mounts
from reconciler.importers.compose.projects import choose_project
from reconciler.importers.compose.to_manifest import assemble_manifest, convert_services
from reconciler.importers.gunicorn_workers import add_sync_workers_todo
from reconciler.importers.known_ports import DATASTORE_PORTS
from reconciler.importers.manifest_writer import (
    PLACEHOLDER_RE,
    PLACEHOLDER_START,
    HostnameMap,
    ImportedService,
    ImportOptions,
    ImportResult,
    ManifestOutputBlock,
    ProjectImportContext,
    to_valid_mill_name,
)
from reconciler.importers.templates import coolify, dokploy
from reconciler.importers.yaml_loader import (
    ProjectFiles,
    YamlMapping,
    YamlNode,
    YamlScalar,
    YamlSequence,
    as_mapping,
    as_sequence,
    as_string_list,
    coerce_scalar_like_compose,
    load_yaml_documents,
    scalar_text,
)
from reconciler.language.known_images import image_base_name, lookup_image_defaults

MAX_INCLUDE_DEPTH = 10
"""The maximum nesting of `include` and `extends`."""


def import_compose(
    files: Sequence[tuple[str, str]], project_files: ProjectFiles, options: ImportOptions
) -> ImportResult:
    """Convert Compose files, given as (name, text), to a manifest. Later files override earlier
    ones.
    """
    project = ProjectImportContext(
        files[-1][0],
        project_files,
        options,
        given=parse_dotenv(project_files.read_text(".env") or ""),
    )
    template_urls = dokploy.apply_template(project)
    _add_compose_file_todo(project, [name for name, _ in files])
    loader = _ComposeLoader(project)
    parsed = [(name, entry) for name, text in files for entry in load_yaml_documents(text, name)]
    project_names = [
        interpolate_variables(text, project.given.get, lambda _: "")
        for _, document in parsed
        for text in as_string_list(document.entries.get("name"))
    ]
    project.given.setdefault(
        "COMPOSE_PROJECT_NAME", project_names[-1] if project_names else options.project
    )
    public_urls = template_urls | coolify.assign_template_variables(
        project,
        "\n".join(text for _, text in files),
        [_normalize_services(document) for _, document in parsed],
    )
    config = YamlMapping()
    for name, document in parsed:
        config = as_mapping(
            merge_compose_yaml_nodes(config, loader.resolve_document(document, name, config))
        )
    config = as_mapping(_remove_reset_entries(config))
    services = as_mapping(config.entries.get("services"))
    if not services.entries:
        raise _no_services_error(config, files[-1][0])
    for key in ("volumes", "configs", "secrets", "networks"):
        project.top[key] = as_mapping(config.entries.get(key))
    selected, skipped = _select_services(project, services)
    for service in selected:
        _inherit_build(service, selected)
        _resolve_volumes_from(service, selected)
        service.public_urls = tuple(public_urls.get(service.name, ()))
    selected, omitted = select_for_production(selected)
    _register_hostnames(selected)
    _register_derived_hostnames(project, selected, as_mapping(config.entries.get("networks")))
    choose_project(project, selected, project.given["COMPOSE_PROJECT_NAME"])
    convert_services(selected)
    close_unprotected_routes(selected, services)
    for service in selected:
        allow_slow_start(service)
        add_sync_workers_todo(service, read_dockerfile(service), build_context(service))
    notes = [
        *loader.missing_file_comments(),
        *unconverted_keys.unconverted_file_key_comments(config, project, selected),
    ]
    result = assemble_manifest(project, selected, notes, skipped)
    return msgspec.structs.replace(result, omitted=omitted)


def _add_compose_file_todo(project: ProjectImportContext, imported: list[str]) -> None:
    separator = project.given.get("COMPOSE_PATH_SEPARATOR") or ":"
    listed = list(filter(None, project.given.get("COMPOSE_FILE", "").split(separator)))
    if any(posixpath.basename(path) not in imported for path in listed):
        project.add_todo(
            "COMPOSE_FILE in .env lists files that were not imported. To import them all:\n"
            f"  mill import {' '.join(listed)}"
        )


def _remove_reset_entries(node: YamlNode) -> YamlNode:
    """Remove the entries tagged `!reset` that had nothing to reset. Their values are ignored."""
    if not isinstance(node, YamlMapping):
        return node
    entries = {
        key: _remove_reset_entries(value)
        for key, value in node.entries.items()
        if value.tag != "!reset"
    }
    return YamlMapping(entries, node.line, node.tag)


def _inherit_build(service: ImportedService, services: list[ImportedService]) -> None:
    """Give a service the `build` of the one that builds its image, which is in no registry."""
    image = service.get_setting_text("image").removesuffix(":latest")
    project_name = service.project.given["COMPOSE_PROJECT_NAME"]
    for other in services if image and service.get_yaml_node("build") is None else ():
        name = other.get_setting_text("image").removesuffix(":latest")
        names = [name] if name else [f"{project_name}{mark}{other.name}" for mark in "-_"]
        if (build := other.get_yaml_node("build")) is not None and image in names:
            service.table.entries["build"] = build
            return


def _no_services_error(config: YamlMapping, name: str) -> Malformed:
    if any(key in config.entries for key in ("apiVersion", "kind")):
        return Malformed(
            f"cannot import {name}: Kubernetes manifests are not supported",
            at=name,
            hint="specify a Compose file or Kamal's deploy.yml",
        )
    if "include" in config.entries:
        return Malformed(
            f"{name} only includes other files, which were not found",
            at=name,
            hint="specify all the files: mill import FILE FILE...",
        )
    return Malformed(
        f"{name} has no `services`", at=name, hint="specify a Compose file or Kamal's deploy.yml"
    )


def _select_services(
    project: ProjectImportContext, services: YamlMapping
) -> tuple[list[ImportedService], dict[str, str]]:
    """Return the services to convert, and the reason for skipping each of the others."""
    selected: list[ImportedService] = []
    skipped: dict[str, str] = {}
    active_profiles = project.wishes.profiles | {
        entry.strip() for entry in project.given.get("COMPOSE_PROFILES", "").split(",")
    }
    for name, node in services.entries.items():
        label = to_valid_mill_name(
            project.wishes.prefix + name, (entry.block.label for entry in selected)
        )
        service = ImportedService(
            name, as_mapping(node), project, ManifestOutputBlock("service", label)
        )
        profiles = set(service.get_setting_strings("profiles"))
        image = service.get_setting_text("image")
        service.base = (
            image if lookup_image_defaults(image).port else _database_base_image(service) or image
        )
        service.known = lookup_image_defaults(service.base)
        if not service.known.port:
            service.known = lookup_image_defaults(_infer_database_kind(service))
        if profiles and not profiles & active_profiles and "*" not in active_profiles:
            skipped[name] = (
                f"it is only in profile {', '.join(sorted(profiles))}; include it "
                f"with mill import --profile {min(profiles)}"
            )
        elif (
            image
            and (alternative := _DOCKER_TOOL_ALTERNATIVES.get(image_base_name(image)))
            and _uses_docker_api(service)
        ):
            skipped[name] = f"it requires the Docker API; {alternative}"
        else:
            selected.append(service)
    return selected, skipped


def _database_base_image(service: ImportedService) -> str:
    """Return the base image of the service's Dockerfile if it is a known database, so that its
    defaults apply.
    """
    images = dockerfile_base_images(service)
    return (
        images[-1] if images and lookup_image_defaults(images[-1]).port in DATASTORE_PORTS else ""
    )


_DOCKER_TOOL_ALTERNATIVES = {
    "traefik": "mill's edge proxy serves the `route` blocks on every node",
    "nginx-proxy": "mill's edge proxy serves the `route` blocks on every node",
    "acme-companion": "the cluster manages TLS certificates itself",
    "letsencrypt-nginx-proxy-companion": "the cluster manages TLS certificates itself",
    "docker-gen": "mill's edge proxy discovers services automatically",
    "watchtower": 'update images with a commit, or with `pull = "always"` and a deploy',
    "diun": 'update images with a commit, or with `pull = "always"` and a deploy',
    "portainer": "use `mill status`, `mill services` and `mill logs` instead",
    "portainer-ce": "use `mill status`, `mill services` and `mill logs` instead",
    "portainer-ee": "use `mill status`, `mill services` and `mill logs` instead",
    "agent": "use `mill status`, `mill services` and `mill logs` instead",
    "dozzle": "use `mill logs NAME -f` to view container logs",
    "autoheal": "containers that fail their `health` check are restarted automatically",
    "ofelia": "replace each of its jobs with a `task` that has a `schedule`",
    "docker-socket-proxy": "the cluster does not use Docker",
    "dockerproxy": "the cluster does not use Docker",
    "cadvisor": "use `mill ps` to see the resource usage of containers",
    "docker-volume-backup": "use a `backup` block in each `volume` instead",
}
_DATABASE_BY_DATA_DIR = {"/var/lib/postgresql": "postgres", "/var/lib/mysql": "mysql"}
_POSTGRES_NAME_RE = re.compile(r"(^|[-_])(pg\d*|postgres(ql)?\d*|postgis)([-_]|$)")
_DATABASE_TOOL_RE = re.compile(r"backup|backrest|dump|export|admin|bouncer|pool|upgrade$|proxy")


def _infer_database_kind(service: ImportedService) -> str:
    """Return the official image that an unknown one behaves like, judging by its data directory
    and variables, or "".
    """
    variables = service.get_setting_mapping("environment")
    name = image_base_name(service.base)
    if (
        service.get_yaml_node("entrypoint") is not None
        or variables.keys() & {"POSTGRES_HOST", "MYSQL_HOST", "DB_HOST"}
        or (_DATABASE_TOOL_RE.search(f"{service.name} {name}") and name != "pgautoupgrade")
    ):
        return ""
    targets = [
        f"{mount.target.rstrip('/')}/" for mount in read_mounts(service) if not mount.read_only
    ]
    for directory, kind in _DATABASE_BY_DATA_DIR.items():
        if any(target.startswith(f"{directory}/") for target in targets):
            return kind
    has_server_variables = variables.keys() & {"POSTGRES_PASSWORD", "POSTGRES_USER", "POSTGRES_DB"}
    is_postgres = f"{variables.get('PGDATA')}/".startswith(tuple(targets)) or (
        has_server_variables and _POSTGRES_NAME_RE.search(name)
    )
    return "postgres" if is_postgres else ""


def _uses_docker_api(service: ImportedService) -> bool:
    return "docker.sock" in repr(
        service.get_yaml_node("volumes")
    ) or "docker" in service.get_setting_text("image")


def _resolve_volumes_from(service: ImportedService, services: list[ImportedService]) -> None:
    """Copy the mounts of each service in `volumes_from`, except anonymous and image-declared
    volumes.
    """
    unresolved = []
    mounts = list(service.get_setting_list("volumes"))
    for entry in service.get_setting_strings("volumes_from"):
        name, _, mode = entry.partition(":")
        source_service = next((other for other in services if other.name == name), None)
        inherited = [
            node
            for node in (source_service.get_setting_list("volumes") if source_service else ())
            if isinstance(node, YamlMapping)
            or (isinstance(node, YamlScalar) and ":" in str(node.text))
        ]
        unresolved += [] if inherited else [entry]
        for node in inherited:
            if mode != "ro":
                mounts.append(node)
            elif isinstance(node, YamlMapping):
                mounts.append(
                    YamlMapping(node.entries | {"read_only": YamlScalar("true")}, node.line)
                )
            elif isinstance(node, YamlScalar):
                mounts.append(
                    YamlScalar(":".join([*str(node.text).split(":")[:2], "ro"]), node.line)
                )
    service.table.entries.update(
        {"volumes": YamlSequence(tuple(mounts))} if mounts else {},
        volumes_from=YamlSequence(tuple(YamlScalar(entry) for entry in unresolved))
        if unresolved
        else YamlScalar(None),
    )


def _register_hostnames(services: list[ImportedService]) -> None:
    """Register every host name that reaches a service.

    Service names take precedence over aliases.
    """
    hosts = services[0].project.hosts if services else HostnameMap()
    for service in services:
        hosts.add(service.name, service.block.label)
    for service in services:
        aliases = [
            alias
            for name in as_mapping(service.get_yaml_node("networks")).entries
            for alias in service.get_setting_strings("networks", name, "aliases")
        ]
        for hostname in (
            *aliases,
            service.get_setting_text("container_name"),
            service.get_setting_text("hostname"),
        ):
            if not PLACEHOLDER_RE.search(hostname):
                hosts.add(hostname, service.block.label)
    for service in services:
        for link in service.get_setting_strings("links"):
            name, _, alias = link.partition(":")
            if alias and name in hosts.by_name:
                service.links[alias] = hosts.by_name[name]


def _register_derived_hostnames(
    project: ProjectImportContext, services: list[ImportedService], networks: YamlMapping
) -> None:
    """Register `HOST.NETWORK` and the default container names, which Docker also resolves."""
    stack = project.given["COMPOSE_PROJECT_NAME"]
    derived = {
        separator.join((stack, service.name, "1")): service.block.label
        for service in services
        for separator in "-_"
    }
    for key in ("default", *networks.entries):
        name = scalar_text(as_mapping(networks.entries.get(key)).entries.get("name"))
        for host, label in project.hosts.by_name.items():
            derived[f"{host}.{name or f'{stack}_{key}'}"] = label
    project.hosts.derived = derived


# Merging several files. Keys with alternative syntaxes are normalized first.


_REPLACED_ON_MERGE_KEYS = frozenset({"command", "entrypoint", "test"})
_NAME_VALUE_KEYS = frozenset({"environment", "labels", "args", "sysctls", "annotations"})
_STRING_OR_LIST_KEYS = frozenset(
    {"env_file", "label_file", "tmpfs", "dns", "dns_search", "dns_opt"}
)
_MERGED_BY_TARGET_KEYS = frozenset({"volumes", "configs", "secrets", "devices"})


def merge_compose_yaml_nodes(base: YamlNode, override: YamlNode, name: str = "") -> YamlNode:
    """Merge the YAML node `override` into `base` by Compose's merge rules. `name` is the key that
    holds both nodes.
    """
    if override.tag == "!override" or name in _REPLACED_ON_MERGE_KEYS:
        return override
    if isinstance(override, YamlScalar) and override.text is None:
        return base
    if isinstance(base, YamlMapping) and isinstance(override, YamlMapping):
        entries = dict(base.entries)
        for key, value in override.entries.items():
            if value.tag == "!reset":
                entries.pop(key, None)
            elif key in entries and name not in _NAME_VALUE_KEYS:
                entries[key] = merge_compose_yaml_nodes(entries[key], value, key)
            else:
                entries[key] = value
        return YamlMapping(entries, override.line)
    if isinstance(base, YamlSequence) and isinstance(override, YamlSequence):
        by_identity = {_list_item_identity(item, name): item for item in base.items}
        return YamlSequence(
            tuple(
                (
                    by_identity | {_list_item_identity(item, name): item for item in override.items}
                ).values()
            ),
            override.line,
        )
    return override


def _list_item_identity(item: YamlNode, name: str) -> object:
    """Return the key that identifies a list item during a merge; for a mount, this is
    its target.
    """
    if name not in _MERGED_BY_TARGET_KEYS:
        return (
            item.text
            if isinstance(item, YamlScalar)
            else tuple((key, _list_item_identity(entry, "")) for key, entry in item.entries.items())
            if isinstance(item, YamlMapping)
            else repr(item)
        )
    if isinstance(item, YamlMapping):
        target = item.entries.get("target") or item.entries.get("source")
        text = (target.text or "") if isinstance(target, YamlScalar) else ""
    else:
        parts = ((item.text or "") if isinstance(item, YamlScalar) else "").split(":")
        text = next((part for part in parts[1:] if part.startswith("/")), parts[0])
    directory = {"secrets": "/run/secrets/", "configs": "/"}.get(name, "")
    return text.rstrip("/") if text.startswith("/") else directory + text


def _normalize_services(document: YamlMapping) -> YamlMapping:
    """Return the document with every service's keys in normalized syntax."""
    services = {
        name: YamlMapping(
            {key: normalize_service_setting(key, value) for key, value in node.entries.items()},
            node.line,
            node.tag,
        )
        if isinstance(node, YamlMapping)
        else node
        for name, node in as_mapping(document.entries.get("services")).entries.items()
    }
    return YamlMapping(
        document.entries | ({"services": YamlMapping(services)} if services else {}), document.line
    )


def normalize_service_setting(key: str, node: YamlNode) -> YamlNode:
    """Normalize a service key's value: convert pair and name lists to mappings, and expand string
    shorthands.
    """
    normalized = node
    if key == "build" and isinstance(node, YamlScalar) and node.text:
        normalized = YamlMapping({"context": node}, node.line)
    elif key in ("build", "deploy") and isinstance(node, YamlMapping):
        normalized = YamlMapping(
            {
                name: normalize_service_setting(name, entry) if name in _NAME_VALUE_KEYS else entry
                for name, entry in node.entries.items()
            },
            node.line,
        )
    elif key in _NAME_VALUE_KEYS:
        normalized = name_value_list_to_mapping(node)
    elif key == "extra_hosts":
        normalized = _normalize_extra_hosts(node)
    elif key in _STRING_OR_LIST_KEYS and isinstance(node, YamlScalar) and node.text:
        normalized = YamlSequence((node,), node.line)
    elif key in ("depends_on", "networks") and isinstance(node, YamlSequence):
        normalized = YamlMapping(
            {
                item.text: YamlMapping({}, item.line)
                for item in node.items
                if isinstance(item, YamlScalar) and item.text
            },
            node.line,
        )
    elif key == "devices" and isinstance(node, YamlSequence):
        normalized = YamlSequence(tuple(map(_normalize_device, node.items)), node.line)
    return msgspec.structs.replace(normalized, tag=node.tag)


def name_value_list_to_mapping(node: YamlNode) -> YamlNode:
    """Convert a list of `NAME=value` items to a `NAME: value` mapping."""
    if isinstance(node, YamlMapping):
        return YamlMapping(
            {key: coerce_scalar_like_compose(entry) for key, entry in node.entries.items()},
            node.line,
            node.tag,
        )
    entries: dict[str, YamlNode] = {}
    for item in node.items if isinstance(node, YamlSequence) else ():
        if isinstance(item, YamlScalar) and item.text:
            name, equals, value = item.text.partition("=")
            if not equals and ": " in name:  # a common variant: - "NAME: value"
                name, equals, value = name.partition(": ")
            entries[name.strip()] = msgspec.structs.replace(
                item, text=value if equals else None, plain=False
            )
        elif isinstance(item, YamlMapping):
            entries |= item.entries
    return YamlMapping(entries, node.line, node.tag)


def _normalize_extra_hosts(node: YamlNode) -> YamlNode:
    """Convert a list of `NAME:ADDRESS` or `NAME=ADDRESS` items to a mapping."""
    if not isinstance(node, YamlSequence):
        return node
    pairs = (
        re.split("[=:]", entry.text, maxsplit=1)
        for entry in node.items
        if isinstance(entry, YamlScalar) and entry.text
    )
    return YamlMapping(
        {pair[0].strip(): YamlScalar(pair[-1].strip(), node.line) for pair in pairs}, node.line
    )


def _normalize_device(item: YamlNode) -> YamlNode:
    fields = {
        name: entry.text or ""
        for name, entry in as_mapping(item).entries.items()
        if isinstance(entry, YamlScalar)
    }
    parts = [fields.get(name, "") for name in ("source", "target", "permissions")]
    return YamlScalar(":".join(part for part in parts if part), item.line) if fields else item


class _ComposeLoader:
    """Loads the files that a Compose file refers to through `include` and `extends`."""

    def __init__(self, project: ProjectImportContext) -> None:
        self.prefix = project.wishes.prefix
        self.files = project.beside
        self.env = project.given
        self.interpolator = VariableInterpolator(project)
        self.missing: list[str] = []

    def resolve_document(
        self,
        document: YamlMapping,
        file: str,
        base: YamlMapping,
        directory: str = "",
        depth: int = 0,
    ) -> YamlMapping:
        """Resolve a document's `include` and `extends`. Its paths are relative to `directory`, and
        the result's are relative to the first file. `base` is the configuration merged so far.
        """
        included = YamlMapping()
        for entry in as_sequence(document.entries.get("include")):
            fields = entry.entries if isinstance(entry, YamlMapping) else {"path": entry}
            paths = [
                posixpath.normpath(posixpath.join(directory, path))
                for path in as_string_list(fields.get("path"))
            ]
            project_dirs = as_string_list(fields.get("project_directory"))
            include_dir = (
                posixpath.normpath(posixpath.join(directory, project_dirs[0]))
                if project_dirs
                else posixpath.dirname("".join(paths[:1]))
            )
            env_files = [
                posixpath.join(directory, name) for name in as_string_list(fields.get("env_file"))
            ]
            for name in env_files or [posixpath.join(include_dir, ".env")]:
                text = self.files.read_text(posixpath.normpath(name)) or ""
                self.env |= parse_dotenv(text, self.env.get) | self.env
            for path in paths:
                content = self.files.read_text(path) if depth < MAX_INCLUDE_DEPTH else None
                if content is None:
                    self.missing.append(path)
                for inner in load_yaml_documents(content or "", path):
                    included = as_mapping(
                        merge_compose_yaml_nodes(
                            included,
                            self.resolve_document(inner, path, included, include_dir, depth + 1),
                        )
                    )
        document = _rebase_paths(_normalize_services(self._interpolate(document)), directory)
        services = as_mapping(document.entries.get("services"))
        all_services = YamlMapping(
            as_mapping(base.entries.get("services")).entries
            | as_mapping(included.entries.get("services")).entries
            | services.entries
        )
        services = YamlMapping(
            {
                name: self.resolve_extends(all_services, node, file, directory)
                if isinstance(node, YamlMapping)
                else node
                for name, node in services.entries.items()
            },
            services.line,
            services.tag,
        )
        return as_mapping(
            merge_compose_yaml_nodes(
                included, YamlMapping(document.entries | {"services": services}, document.line)
            )
        )

    def _interpolate(self, document: YamlMapping) -> YamlMapping:
        """Return the document with its variables interpolated."""
        services = {
            name: self.interpolator.interpolate(node, to_valid_mill_name(self.prefix + name))
            if isinstance(node, YamlMapping)
            else node
            for name, node in as_mapping(document.entries.get("services")).entries.items()
        }
        rest = {key: entry for key, entry in document.entries.items() if key != "services"}
        return YamlMapping(
            self.interpolator.interpolate(YamlMapping(rest), "app").entries
            | ({"services": YamlMapping(services)} if services else {}),
            document.line,
        )

    def resolve_extends(
        self, services: YamlMapping, service: YamlMapping, file: str, directory: str, depth: int = 0
    ) -> YamlMapping:
        """Return a service merged over the service that it `extends`."""
        extends = service.entries.get("extends")
        if extends is None or depth > MAX_INCLUDE_DEPTH:
            return service
        fields = as_mapping(extends).entries or {"service": extends}
        name = "".join(as_string_list(fields.get("service"))[:1])
        rest = YamlMapping(
            {key: value for key, value in service.entries.items() if key != "extends"},
            service.line,
        )
        location = f"{file}:{extends.line}"
        for path in as_string_list(fields.get("file"))[:1]:
            file = posixpath.normpath(posixpath.join(directory, path))
            text = self.files.read_text(file)
            if text is None:
                raise Malformed(
                    f"file {file}, referenced by `extends`, not found",
                    at=location,
                    hint="put it next to the Compose file, or correct the path",
                )
            directory = posixpath.dirname(file)
            document = next(iter(load_yaml_documents(text, file)), YamlMapping())
            services = as_mapping(
                _rebase_paths(
                    _normalize_services(self._interpolate(document)), directory
                ).entries.get("services")
            )
        if name not in services.entries:
            raise Malformed(
                f"service {name}, referenced by `extends`, not found",
                hint="correct the service name in `extends`",
                at=location,
            )
        base = self.resolve_extends(
            services, as_mapping(services.entries[name]), file, directory, depth + 1
        )
        return as_mapping(merge_compose_yaml_nodes(base, rest))

    def missing_file_comments(self) -> list[str]:
        """Return a TODO comment about included files that could not be read, if there are any."""
        if not self.missing:
            return []
        return [
            f"TODO: could not read the included files {', '.join(self.missing)}. Import again, "
            f"listing them before the Compose file:\n  mill import {' '.join(self.missing)} "
            "FILE"
        ]


def _rebase_paths(document: YamlMapping, directory: str) -> YamlMapping:
    """Make the paths of a document in `directory` relative to the first Compose file."""
    if directory in ("", "."):
        return document

    def rebase_path(node: YamlNode) -> YamlNode:
        text = node.text if isinstance(node, YamlScalar) else None
        if not text or text.startswith(("/", "~", "git@", PLACEHOLDER_START)) or "://" in text:
            return node
        rebased = posixpath.normpath(posixpath.join(directory, text))
        return YamlScalar(rebased if rebased.startswith("..") else f"./{rebased}", node.line)

    def rebase_mount(node: YamlNode) -> YamlNode:
        if isinstance(node, YamlScalar) and (node.text or "").startswith("."):
            source, colon, rest = (node.text or "").partition(":")
            moved = rebase_path(YamlScalar(source, node.line))
            return (
                YamlScalar(f"{moved.text}{colon}{rest}", node.line)
                if isinstance(moved, YamlScalar)
                else node
            )
        if isinstance(node, YamlMapping) and as_string_list(node.entries.get("type")) == ["bind"]:
            return _transform_entries(node, {"source": rebase_path})
        return node

    def map_items(transform: Callable[[YamlNode], YamlNode]) -> Callable[[YamlNode], YamlNode]:
        return lambda node: YamlSequence(
            tuple(map(transform, as_sequence(node))), node.line, node.tag
        )

    def rebase_env_file(node: YamlNode) -> YamlNode:
        return (
            _transform_entries(node, {"path": rebase_path})
            if isinstance(node, YamlMapping)
            else rebase_path(node)
        )

    def rebase_service(node: YamlNode) -> YamlNode:
        return _transform_entries(
            node,
            {
                "build": lambda entry: _transform_entries(
                    YamlMapping(
                        {"context": YamlScalar(".", entry.line)} | as_mapping(entry).entries,
                        entry.line,
                    ),
                    {"context": rebase_path},
                ),
                "env_file": map_items(rebase_env_file),
                "label_file": map_items(rebase_path),
                "volumes": map_items(rebase_mount),
            },
        )

    def map_values(transform: Callable[[YamlNode], YamlNode]) -> Callable[[YamlNode], YamlNode]:
        return lambda node: YamlMapping(
            {name: transform(entry) for name, entry in as_mapping(node).entries.items()}, node.line
        )

    rebase_files = map_values(lambda node: _transform_entries(node, {"file": rebase_path}))
    return as_mapping(
        _transform_entries(
            document,
            {
                "services": map_values(rebase_service),
                "configs": rebase_files,
                "secrets": rebase_files,
            },
        )
    )


def _transform_entries(
    node: YamlNode, transforms: dict[str, Callable[[YamlNode], YamlNode]]
) -> YamlNode:
    """Return a copy of a mapping with each function in `transforms` applied to the value of its
    key.
    """
    if not isinstance(node, YamlMapping):
        return node
    return YamlMapping(
        {
            key: transforms[key](value) if key in transforms else value
            for key, value in node.entries.items()
        },
        node.line,
        node.tag,
    )
