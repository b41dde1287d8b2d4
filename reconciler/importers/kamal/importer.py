"""Convert Kamal's deploy.yml to a `.mill` file, by treating roles and accessories as Compose
services.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Sequence

from reconciler.errors import Malformed
from reconciler.importers.compose.container_settings import (
    VariableInterpolator,
    add_build_args,
    parse_dotenv,
)
from reconciler.importers.compose.importer import (
    import_compose,
    name_value_list_to_mapping,
    normalize_service_setting,
)
from reconciler.importers.compose.lost_protection import close_routes, describe_private_proxy
from reconciler.importers.compose.projects import choose_project
from reconciler.importers.compose.to_manifest import assemble_manifest, convert_services
from reconciler.importers.compose.unconverted_keys import (
    CoverageRule,
    compile_key_prefix_pattern,
    find_unconverted_key_paths,
    format_unconverted_key_comments,
    patterns_of_converted_keys,
)
from reconciler.importers.gunicorn_workers import add_sync_workers_todo
from reconciler.importers.known_ports import DATASTORE_PORTS
from reconciler.importers.manifest_writer import (
    PLACEHOLDER_RE,
    ImportedService,
    ImportOptions,
    ImportResult,
    ManifestOutputBlock,
    OutputValue,
    ProjectImportContext,
    render_manifest,
    replace_placeholders_with_readable_text,
    scalar_entries,
    to_valid_mill_name,
)
from reconciler.importers.private_networks import describe_local_address
from reconciler.importers.yaml_loader import (
    ProjectFiles,
    YamlMapping,
    YamlNode,
    YamlScalar,
    YamlSequence,
    as_mapping,
    as_sequence,
    load_yaml_documents,
    scalar_text,
)
from reconciler.language.known_images import lookup_image_defaults

_RUBY_ENV_LOOKUP_RE = re.compile(
    r"""ENV(?:\[|\.fetch\()\s*['"](\w+)['"]\s*(?:\]|,\s*['"]([^'"]*)['"]\s*\)|\))"""
    r"""(?:\s*\|\|\s*['"]([^'"]*)['"])?"""
)
_ERB_TAG_RE = re.compile(r"<%(=?)(.*?)-?%>", re.DOTALL)
_COMPOSE_KEY_BY_DOCKER_OPTION = {
    "memory": "mem_limit",
    "cpus": "cpus",
    "publish": "ports",
    "cap-add": "cap_add",
    "cap-drop": "cap_drop",
    "add-host": "extra_hosts",
    "user": "user",
    "init": "init",
    "privileged": "privileged",
    "device": "devices",
    "shm-size": "shm_size",
    "read-only": "read_only",
    "workdir": "working_dir",
    "tmpfs": "tmpfs",
    "entrypoint": "entrypoint",
    "hostname": "hostname",
    "security-opt": "security_opt",
    "volume": "volumes",
    "stop-signal": "stop_signal",
    "stop-timeout": "stop_grace_period",
}
"""Maps `docker run` options to the equivalent Compose keys."""
_KAMAL_ONLY_KEYS = frozenset({"service", "servers", "proxy", "registry", "accessories", "builder"})
"""Keys of a deploy.yml that never appear in a Compose file."""
_IGNORED_DOCKER_OPTIONS = frozenset(
    {"restart", "network", "network-alias", "log-opt", "log-driver", "label"}
)


def import_compose_or_kamal(
    files: Sequence[tuple[str, str]], project_files: ProjectFiles, options: ImportOptions
) -> ImportResult:
    """Detect whether the files are Compose or Kamal configuration, and convert them to a manifest.

    Each file is given as (name, text). A Kamal deploy.yml may be followed by its destination files.
    Raises `Malformed` if the files are in neither format.
    """
    entries: dict[str, YamlNode] = {}
    for name, text in files:
        for document in load_yaml_documents(
            erb_to_interpolation(text) if "<%" in text else text, name
        )[:1]:
            entries |= document.entries
    name = files[0][0]
    if not entries:
        raise Malformed(
            f"{name} is empty", at=name, hint="specify a Compose file or Kamal's deploy.yml"
        )
    if "services" in entries or not entries.keys() & _KAMAL_ONLY_KEYS:
        return import_compose(files, project_files, options)
    if isinstance(entries.get("service"), YamlScalar):
        return import_kamal(files, project_files, options)
    base_file = re.sub(r"^deploy\.[^.]+\.", "deploy.", name)
    destination_file = name if name != base_file else "deploy.production.yml"
    raise Malformed(
        f"{name} is an incomplete Kamal configuration: it has no `service`",
        at=name,
        hint=f"specify both files: mill import {base_file} {destination_file}",
    )


def erb_to_interpolation(text: str) -> str:
    """Rewrite the Ruby (ERB) tags of a Kamal file as Compose-style variable references.

    `<%= ENV["NAME"] || "default" %>` becomes `${NAME:-default}`, and other Ruby expressions become
    unset variables. An existing `$` is escaped.
    """

    def convert_tag(match: re.Match[str]) -> str:
        if not match[1]:
            return ""
        env = _RUBY_ENV_LOOKUP_RE.fullmatch(match[2].strip())
        if env is None:
            return f"${{RUBY_{text.count(chr(10), 0, match.start()) + 1}}}"
        default = env[2] if env[2] is not None else env[3]
        return f"${{{env[1]}}}" if default is None else f"${{{env[1]}:-{default}}}"

    converted_text = ""
    offset = 0
    for match in _ERB_TAG_RE.finditer(text):
        converted_text += text[offset : match.start()].replace("$", "$$") + convert_tag(match)
        offset = match.end()
    return converted_text + text[offset:].replace("$", "$$")


def import_kamal(
    files: Sequence[tuple[str, str]], project_files: ProjectFiles, options: ImportOptions
) -> ImportResult:
    """Convert Kamal files to a manifest with one service per role and per accessory."""
    config = YamlMapping()
    for name, text in files:
        for document in load_yaml_documents(erb_to_interpolation(text), name):
            config = as_mapping(_merge_kamal_config(config, document))
    project = ProjectImportContext(
        files[-1][0],
        project_files,
        options,
        given=parse_dotenv(project_files.read_text(".env") or ""),
    )
    app = scalar_text(config.entries["service"])
    config = VariableInterpolator(project).interpolate(
        config, to_valid_mill_name(options.prefix + app)
    )
    converter = _KamalConverter(project, config, app)
    roles = converter.convert_roles()
    accessories = converter.convert_accessories()
    # `kamal setup` starts accessories first, and a database's address may be hidden in a secret.
    datastores = {
        service.name: YamlMapping()
        for service in accessories
        if service.known.port in DATASTORE_PORTS
    }
    for service in roles:
        service.table.entries["depends_on"] = YamlMapping(dict(datastores))
    services = roles + accessories
    choose_project(project, services, "")  # its names already start with the app's
    convert_services(services)
    for service in services:
        converter.finalize_service(service)
    builder = scalar_entries(as_mapping(config.entries.get("builder")))
    dockerfile = project_files.read_text(builder.get("dockerfile") or "Dockerfile") or ""
    for service in roles:
        add_sync_workers_todo(service, dockerfile, builder.get("context") or ".")
    return assemble_manifest(
        project,
        services,
        [
            *converter.header_comments(),
            *format_unconverted_key_comments(
                find_unconverted_key_paths(config, _kamal_rules(proxied=bool(converter.proxied))),
                _HARMLESS_KEYS_RE,
            ),
        ],
        {},
    )


_HARMLESS_KEYS_RE = compile_key_prefix_pattern("""
    aliases boot builder env.tags hooks_path hooks_output labels logging minimum_version
    readiness_delay require_destination retain_containers run_directory secrets_path ssh sshkit
    allow_empty_roles primary_role proxy.logging proxy.run proxy.forward_headers proxy.buffering
    *.labels *.logging *.options *.host *.role *.roles *.tag *.tags *.network
""")
"""Keys about Kamal's own operation, whose loss rarely changes how a service works."""


def _kamal_rules(*, proxied: bool) -> CoverageRule:
    """Return the rules for the keys of a deploy.yml that `_KamalConverter` converts or
    comments on.
    """

    def env(node: YamlNode) -> CoverageRule:
        is_split = bool({"clear", "secret"} & as_mapping(node).entries.keys())
        return (
            patterns_of_converted_keys("clear secret") if is_split else {"*": True, "tags": False}
        )

    proxy: CoverageRule = patterns_of_converted_keys("""
        host hosts path_prefix path_prefixes strip_path_prefix app_port ssl_redirect
        response_timeout
    """) | {
        "ssl": patterns_of_converted_keys("certificate_pem private_key_pem"),
        "buffering": patterns_of_converted_keys("max_request_body"),
        "healthcheck": patterns_of_converted_keys("path interval timeout"),
    }
    registry = patterns_of_converted_keys("server username password")
    # Unknown options reach the service's table, and are named in its block.
    options: CoverageRule = {"*": True, **dict.fromkeys(_IGNORED_DOCKER_OPTIONS, False)}
    container: dict[str, CoverageRule] = {
        "cmd": True,
        "hosts": {},
        "env": env,
        "options": options,
        "proxy": proxy,
    }

    def servers(node: YamlNode) -> CoverageRule:
        role = container | patterns_of_converted_keys("stop_timeout")
        return {"*": role} if isinstance(node, YamlMapping) else {}

    return patterns_of_converted_keys("""
        service image primary_role volumes stop_timeout drain_timeout asset_path error_pages_path
    """) | {
        "servers": servers,
        "env": env,
        "registry": registry,
        "proxy": proxied and proxy,
        "deploy_timeout": proxied,
        "builder": patterns_of_converted_keys("context dockerfile target secrets args"),
        "accessories": {
            "*": container
            | patterns_of_converted_keys("service image port volumes")
            | {
                "registry": registry,
                "files": patterns_of_converted_keys("local remote options mode owner"),
                "directories": patterns_of_converted_keys("local remote options"),
            }
        },
    }


def _merge_kamal_config(base: YamlNode | None, override: YamlNode) -> YamlNode:
    """Merge a destination file over the base file: mappings are merged, lists and
    strings replaced.
    """
    if not isinstance(base, YamlMapping) or not isinstance(override, YamlMapping):
        return override
    return YamlMapping(
        base.entries
        | {
            key: _merge_kamal_config(base.entries.get(key), value)
            for key, value in override.entries.items()
        },
        override.line,
    )


class _KamalConverter:
    def __init__(self, project: ProjectImportContext, config: YamlMapping, app: str) -> None:
        self.project = project
        self.config = config.entries
        self.app = app
        self.proxied: dict[str, YamlMapping] = {}
        """The proxy settings of each service, keyed by its mill name."""
        self.registry_secrets: dict[str, str] = {}
        """The secret that each service uses to pull its image."""
        server = scalar_text(as_mapping(self.config.get("registry")).entries.get("server"))
        image = (scalar_text(self.config.get("image")) or app).removeprefix(f"{server}/")
        self.has_local_registry = re.match(r"localhost(:|$)", server) is not None
        """True if Kamal ran its own registry on localhost, which the cluster cannot reach."""
        self.tagged_image = f"{image}:latest"
        self.image = "/".join(
            item
            for item in ("images.mill" if self.has_local_registry else server, self.tagged_image)
            if item
        )

    def convert_roles(self) -> list[ImportedService]:
        """Convert each role to a service. The primary role is named after the app, the others
        `APP-ROLE`.
        """
        servers = self.config.get("servers", YamlSequence())
        roles = servers.entries if isinstance(servers, YamlMapping) else {"web": servers}
        primary = scalar_text(self.config.get("primary_role")) or "web"
        primary = primary if primary in roles else next(iter(roles), "")
        services: list[ImportedService] = []
        for role, node in roles.items():
            settings: dict[str, YamlNode] = (
                node.entries if isinstance(node, YamlMapping) else {"hosts": node}
            )
            entries = self._role_definition(settings)
            hosts = settings.get("hosts")
            if isinstance(hosts, YamlSequence) and len(hosts.items) > 1:
                entries["deploy"] = _replicas_node(len(hosts.items), hosts.line)
            name = self.app if role == primary else f"{self.app}-{role}"
            service = self._create_service(name, entries, node)
            service.is_own_image = True
            proxy = settings.get("proxy")
            global_proxy = self.config.get("proxy")
            if isinstance(proxy, YamlMapping) or not (
                _is_disabled(proxy)
                or (scalar_text(proxy) == "" and (role != primary or _is_disabled(global_proxy)))
            ):
                self._add_proxy_labels(
                    service,
                    entries,
                    as_mapping(_merge_kamal_config(as_mapping(global_proxy), as_mapping(proxy))),
                )
            stop = scalar_text(settings.get("stop_timeout", self.config.get("stop_timeout")))
            drain = scalar_text(self.config.get("drain_timeout")) or "30"
            timeouts = [stop or drain] + [drain] * (service.block.label in self.proxied)
            entries.setdefault(
                "stop_grace_period",
                YamlScalar(
                    f"{max((int(item) for item in timeouts if item.isdecimal()), default=30)}s"
                ),
            )
            self._declare_registry_secret(service, self.config.get("registry"))
            if self.has_local_registry:
                service.block.add_todo(
                    "Kamal stored this image in its own local registry. The cluster needs no "
                    "registry: replace `image` with `build` as described above, or push the image "
                    f"before each deploy:\n  mill push {self.tagged_image}",
                    "image",
                )
            services.append(service)
        return services

    def _role_definition(self, settings: dict[str, YamlNode]) -> dict[str, YamlNode]:
        entries: dict[str, YamlNode] = {"image": YamlScalar(self.image)}
        global_env = self._convert_env(self.config.get("env"))
        role_env = self._convert_env(settings.get("env"))
        entries |= {
            "environment": YamlMapping(global_env.entries | role_env.entries, global_env.line)
        }
        entries |= self._convert_docker_options(settings.get("options"))
        if "cmd" in settings:
            entries["command"] = settings["cmd"]
        volumes = [*as_sequence(self.config.get("volumes")), *as_sequence(entries.get("volumes"))]
        return entries | ({"volumes": YamlSequence(tuple(volumes))} if volumes else {})

    def convert_accessories(self) -> list[ImportedService]:
        """Convert accessories, such as databases, keeping the names by which the app
        reaches them.
        """
        services = []
        for name, node in as_mapping(self.config.get("accessories")).entries.items():
            settings = as_mapping(node).entries
            registry = settings.get("registry")
            server = scalar_text(as_mapping(registry).entries.get("server"))
            image = "/".join(item for item in (server, scalar_text(settings.get("image"))) if item)
            entries: dict[str, YamlNode] = {
                "image": YamlScalar(image),
                "environment": self._convert_env(settings.get("env")),
                **self._convert_docker_options(settings.get("options")),
            }
            if port := scalar_text(settings.get("port")):
                published = YamlScalar(port if ":" in port else f"{port}:{port}")
                entries["ports"] = YamlSequence((published, *as_sequence(entries.get("ports"))))
            if "cmd" in settings:
                entries["command"] = settings["cmd"]
            service = self._create_service(
                scalar_text(settings.get("service")) or f"{self.app}-{name}", entries, node
            )
            mounts = [
                *as_sequence(settings.get("volumes")),
                *as_sequence(entries.get("volumes")),
                *(_convert_mount(item, "file", "") for item in as_sequence(settings.get("files"))),
                *(
                    _convert_mount(item, "volume", service.block.label)
                    for item in as_sequence(settings.get("directories"))
                ),
            ]
            if mounts:
                entries["volumes"] = YamlSequence(tuple(mounts))
            hosts = len(as_sequence(settings.get("hosts")))
            if hosts > 1 and not mounts:
                entries["deploy"] = _replicas_node(hosts, node.line)
            elif hosts > 1:
                service.block.add_todo(
                    f"this service ran on {hosts} servers, each with its own data. "
                    "Here it has one replica. Add a service for each further "
                    "instance that you need."
                )
            proxy = settings.get("proxy")
            if isinstance(proxy, YamlMapping) or not (
                scalar_text(proxy) == "" or _is_disabled(proxy)
            ):
                self._add_proxy_labels(service, entries, as_mapping(proxy))
            global_registry = self.config.get("registry")
            global_server = scalar_text(as_mapping(global_registry).entries.get("server"))
            self._declare_registry_secret(
                service,
                registry
                or (
                    global_registry
                    if global_server and image.startswith(f"{global_server}/")
                    else None
                ),
            )
            services.append(service)
        return services

    def _create_service(
        self, name: str, entries: dict[str, YamlNode], node: YamlNode
    ) -> ImportedService:
        existing = self.project.hosts.by_name.values()
        label = to_valid_mill_name(self.project.wishes.prefix + name, existing)
        self.project.hosts.add(name, label)
        image = scalar_text(entries["image"])
        return ImportedService(
            name,
            YamlMapping(entries, node.line),
            self.project,
            ManifestOutputBlock("service", label),
            lookup_image_defaults(image),
            image,
        )

    def _convert_env(self, node: YamlNode | None) -> YamlMapping:
        """Convert `env`: `clear` values are kept, and each name in `secret` becomes a secret
        reference.
        """
        settings = as_mapping(name_value_list_to_mapping(node) if node else None)
        if not {"clear", "secret"} & settings.entries.keys():
            return YamlMapping(
                {key: item for key, item in settings.entries.items() if key != "tags"}
            )
        entries = dict(as_mapping(settings.entries.get("clear")).entries)
        owner = to_valid_mill_name(self.project.wishes.prefix + self.app)
        for item in as_sequence(settings.entries.get("secret")):
            name, _, source = scalar_text(item).partition(":")
            placeholder = self.project.secrets.placeholder_for_variable(owner, source or name, None)
            entries[name] = YamlScalar(placeholder, item.line)
        return YamlMapping(entries, settings.line)

    def _convert_docker_options(self, node: YamlNode | None) -> dict[str, YamlNode]:
        """Convert `docker run` options to Compose keys. Unknown options are kept, and reported in a
        comment.
        """
        options = {
            _COMPOSE_KEY_BY_DOCKER_OPTION.get(key, key): item
            for key, item in as_mapping(node).entries.items()
            if key not in _IGNORED_DOCKER_OPTIONS
        }
        options = {
            key: normalize_service_setting(
                key, YamlSequence(as_sequence(item)) if key == "extra_hosts" else item
            )
            for key, item in options.items()
        }
        stop = scalar_text(options.get("stop_grace_period"))
        return options | ({"stop_grace_period": YamlScalar(f"{stop}s")} if stop.isdecimal() else {})

    def _add_proxy_labels(
        self, service: ImportedService, entries: dict[str, YamlNode], settings: YamlMapping
    ) -> None:
        """Express Kamal's proxy settings as Traefik labels, which the Compose converter
        understands.
        """
        block = service.block
        proxy_settings = settings.entries
        self.proxied[block.label] = settings
        hosts = [
            item.strip()
            for node in as_sequence(proxy_settings.get("hosts") or proxy_settings.get("host"))
            for item in scalar_text(node).split(",")
            if item.strip()
        ]
        if not hosts:
            hosts = [f"{block.label}.{self.project.wishes.domain}"]
            block.add_todo(
                f"{hosts[0]} is a placeholder. Replace it with the service's public host name."
            )
        paths = [
            item.strip()
            for node in as_sequence(
                proxy_settings.get("path_prefixes", proxy_settings.get("path_prefix"))
            )
            for item in scalar_text(node).split(",")
        ]
        rules = [
            f"Host(`{host}`)" + (f" && PathPrefix(`{path}`)" if path else "")
            for host in hosts
            for path in paths or [""]
        ]
        entries["labels"] = YamlMapping(
            {
                "traefik.http.services.app.loadbalancer.server.port": YamlScalar(
                    scalar_text(proxy_settings.get("app_port")) or "80"
                ),
                **{
                    f"traefik.http.routers.r{index}.rule": YamlScalar(rule)
                    for index, rule in enumerate(rules)
                },
            }
        )

    def finalize_service(self, service: ImportedService) -> None:
        """Add a converted service's registry credentials, route options and health check."""
        block = service.block
        if registry_secret := self.registry_secrets.get(block.label):
            block.attributes["registry_auth"] = registry_secret
        proxy = self.proxied.get(block.label)
        if proxy is None:
            return
        limits = {
            "timeout": scalar_text(proxy.entries.get("response_timeout")),
            "max_body": scalar_text(
                as_mapping(proxy.entries.get("buffering")).entries.get("max_request_body")
            ).replace("_", ""),
        }
        has_certificate = isinstance(proxy.entries.get("ssl"), YamlMapping)
        uses_tls = has_certificate or scalar_text(proxy.entries.get("ssl")).lower() in _TRUE_VALUES
        for route in block.blocks:
            if route.kind != "route":
                continue
            if "path" in route.attributes and not _is_disabled(
                proxy.entries.get("strip_path_prefix")
            ):
                route.attributes["strip_prefix"] = True
            if uses_tls and not _is_disabled(proxy.entries.get("ssl_redirect")):
                route.attributes["tls"] = True
            if has_certificate:
                route.attributes["tls_secret"] = block.label
                for suffix, kamal_key in (("crt", "certificate_pem"), ("key", "private_key_pem")):
                    self.project.secrets.declare_secret(
                        f"{block.label}.{suffix}", f"ssl, {kamal_key}"
                    )
            route.attributes |= {
                name: f"{value}s" if name == "timeout" else int(value)
                for name, value in limits.items()
                if value.isdecimal()
            }
        run = proxy.entries.get("run") or as_mapping(self.config.get("proxy")).entries.get("run")
        addresses = [
            describe_local_address(PLACEHOLDER_RE.sub("0", scalar_text(node)))
            for node in as_sequence(as_mapping(run).entries.get("bind_ips"))
        ]
        if all(addresses):
            close_routes(block, [describe_private_proxy(addresses)])
        check = scalar_entries(as_mapping(proxy.entries.get("healthcheck")))
        health: dict[str, OutputValue] = {"path": check.get("path", "/up")}
        health |= {
            key: f"{check[key]}s"
            for key in ("interval", "timeout")
            if check.get(key, "").isdecimal()
        }
        if (deadline := scalar_text(self.config.get("deploy_timeout"))).isdecimal():
            health["deadline"] = f"{deadline}s"
        block.blocks.append(ManifestOutputBlock("health", attributes=health))

    def _declare_registry_secret(self, service: ImportedService, registry: YamlNode | None) -> None:
        settings = as_mapping(registry).entries
        if "password" not in settings:
            return
        is_global_registry = registry is self.config.get("registry")
        owner = (
            to_valid_mill_name(self.project.wishes.prefix + self.app)
            if is_global_registry
            else service.block.label
        )
        user = scalar_text(next(iter(as_sequence(settings.get("username"))), None))
        self.registry_secrets[service.block.label] = f"{owner}.registry"
        self.project.secrets.declare_secret(
            f"{owner}.registry",
            f"{replace_placeholders_with_readable_text(user) or 'USER'}:PASSWORD for the registry",
        )

    def header_comments(self) -> list[str]:
        """Return comments on Kamal features other than running containers: builds, hooks, assets
        and tags.
        """
        name, tool = (
            (self.tagged_image, "mill") if self.has_local_registry else (self.image, "docker")
        )
        build = render_manifest([self._convert_builder()], []).rstrip().replace("\n", "\n  ")
        condition = ""
        if not self.has_local_registry:
            condition = ', and set `pull = "always"`, without which a deploy keeps the old image'
        notes = [
            "Kamal built the image on each deploy. To have the cluster build it, replace "
            f"`image` with:\n  {build}\nOr build and push it before each deploy{condition}:\n"
            f"  docker build -t {name} . && {tool} push {name}"
        ]
        hooks = [
            name
            for name in self.project.beside.list_directory(".kamal/hooks") or ()
            if not name.startswith(".") and not name.endswith(".sample")
        ]
        if hooks:
            notes.append(
                f"TODO: the hooks {', '.join(hooks)} in .kamal/hooks are not run. Convert "
                'deploy steps to a `task` with run = "before" or "after".'
            )
        if "asset_path" in self.config:
            notes.append(
                "TODO: asset_path: old and new assets are not merged, so a page that was loaded "
                "before a deploy may miss its scripts. To keep them, see "
                "docs/reference/static-sites.md#keep-old-assets-available-after-a-deploy"
            )
        if "error_pages_path" in self.config:
            notes.append(
                'TODO: error_pages_path: set error_page = "FILE.html" in each `route`. It '
                "is shown when the service is unavailable."
            )
        if tags := as_mapping(as_mapping(self.config.get("env")).entries.get("tags")).entries:
            notes.append(
                f"TODO: env.tags ({', '.join(tags)}): these variables applied only to "
                "some servers. All replicas of a service share one environment, so add a "
                "separate service for each variant."
            )
        return notes

    def _convert_builder(self) -> ManifestOutputBlock:
        """Convert `builder` to a `build` block."""
        settings = as_mapping(self.config.get("builder")).entries
        block = ManifestOutputBlock("build")
        context = posixpath.normpath(scalar_text(settings.get("context")) or ".")
        # Kamal's Dockerfile path is relative to its working directory, mill's to the build context.
        dockerfile = posixpath.relpath(
            scalar_text(settings.get("dockerfile")) or "Dockerfile", context
        )
        for name, value, default in (
            ("context", context, "."),
            ("target", scalar_text(settings.get("target")), ""),
            ("dockerfile", dockerfile, "Dockerfile"),
        ):
            if value != default:
                block.attributes[name] = value
        if secrets := [scalar_text(item) for item in as_sequence(settings.get("secrets"))]:
            block.attributes["secrets"] = secrets
        args = scalar_entries(
            as_mapping(name_value_list_to_mapping(settings.get("args", YamlMapping())))
        )
        add_build_args(block, args)
        return block


_TRUE_VALUES = frozenset({"true", "yes", "on"})


def _convert_mount(node: YamlNode, kind: str, owner: str) -> YamlNode:
    """Convert `LOCAL:REMOTE:OPTIONS`, or the equivalent mapping, to a Compose mount.

    A directory is private to its accessory, even if others use the same name. A file is in the
    repository.
    """
    if isinstance(node, YamlMapping):
        settings = scalar_entries(node)
    else:
        settings = dict(
            zip(("local", "remote", "options"), scalar_text(node).split(":", 2), strict=False)
        )
    local = settings.get("local", "")
    if local.startswith("/"):
        kind = "bind"
    elif kind == "volume":
        local = f"{owner}/{posixpath.normpath(local)}"
    else:
        local = f"./{posixpath.normpath(local)}"
    fields = {
        "type": kind,
        "source": local,
        "target": settings.get("remote", ""),
        "read_only": str("ro" in settings.get("options", "").split(",")).lower(),
        "mode": settings.get("mode", ""),
        "owner": settings.get("owner", ""),
    }
    return YamlMapping(
        {key: YamlScalar(value, node.line) for key, value in fields.items()}, node.line
    )


def _replicas_node(count: int, line: int) -> YamlNode:
    return YamlMapping({"replicas": YamlScalar(str(count), line)}, line)


def _is_disabled(node: YamlNode | None) -> bool:
    return scalar_text(node).lower() in {"false", "no", "off"}
