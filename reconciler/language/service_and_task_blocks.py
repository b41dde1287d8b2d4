"""Schemas and readers for the `service` and `task` blocks."""

from __future__ import annotations

from collections.abc import Mapping

import msgspec

from reconciler.language import (
    container_settings,
    env_health_volume_blocks,
    error_suggestions,
    routes,
    value_formatting,
)
from reconciler.language.build_block import (
    read_build_block,
    read_image_reference,
    render_build,
    resolve_image_or_build,
)
from reconciler.language.container_settings import parsed_blocks_of_type, validate_mounts
from reconciler.language.cron import read_schedule, read_timezone
from reconciler.language.env_file import read_env_files
from reconciler.language.image_tags import FOLLOW_PATTERN, image_tag, match_tag_numbers
from reconciler.language.placement_settings import (
    read_allowed_nodes,
    read_folder_block,
    render_folder_mounts,
)
from reconciler.language.project_settings import read_aliases
from reconciler.language.schema import (
    AttributeSchema,
    BlockContents,
    BlockSchema,
    NestedBlockSchema,
    read_block,
)
from reconciler.language.shared_limits_and_parsers import MAX_REPLICAS, NAME_RE
from reconciler.language.source_text_and_errors import DiagnosticError, quote_for_message
from reconciler.language.spec import (
    DEFAULT_CPU_MILLI,
    DEFAULT_MEMORY_BYTES,
    DEFAULT_STOP_TIMEOUT_MS,
    STATED_DEFAULT_STOP_TIMEOUT_MS,
    CpuOrigin,
    EnvVar,
    HealthCheckSpec,
    ListenPortSpec,
    Route,
    ServiceSpec,
    TaskSpec,
    Volume,
)
from reconciler.language.stop_signals import read_stop_signal
from reconciler.language.symbol_table import ManifestReadCursor
from reconciler.language.syntax_tree import Block, SyntaxValue
from reconciler.language.sysctls import read_sysctls_block, render_sysctls
from reconciler.language.upgrade_block import read_upgrade_block, render_upgrade_block
from reconciler.language.value_parsers import (
    InvalidValueError,
    make_choice_parser,
    make_integer_parser,
    make_pattern_parser,
    make_size_parser,
    read_argv,
    read_bool,
    read_container_path,
    read_container_paths,
    read_cpu_milli,
    read_duration_ms,
    read_duration_ms_or_false,
    read_mount_paths,
    read_registry_auth_secret,
    read_string_list,
)

_PERSISTENT_VOLUME_STRATEGIES = ("auto", "recreate")

read_port = make_integer_parser(1, 65535, error_suggestions.suggest_port)
_read_memory = make_size_parser(4_000_000, 16 * 1_000**4, "4M to 16T")


def _read_entrypoint(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[str, ...]:
    argv = read_argv(cursor, value)
    if argv and not argv[0]:
        raise InvalidValueError(value.start, "starts with an empty program name")
    if argv and argv[0] != argv[0].strip():
        raise InvalidValueError(
            value.start,
            f"has leading or trailing whitespace in its program name: {quote_for_message(argv[0])}",
            f"write {error_suggestions.suggest_without_whitespace(argv[0])}",
        )
    return argv


def _read_depends_on(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[str, ...]:
    """Read dependency names, sorted. Whether they exist is checked later, across the whole
    manifest.
    """
    names: set[str] = set()
    for name, item in read_string_list(cursor, value):
        if not NAME_RE.fullmatch(name):
            raise InvalidValueError(
                item.start, f"contains an invalid service name: {quote_for_message(name)}"
            )
        if name in names:
            raise InvalidValueError(item.start, f"contains {quote_for_message(name)} twice")
        names.add(name)
        usage = cursor.create_name_reference(name, item.start)
        cursor.symbols.dependencies.append(usage._replace(field="depends_on"))
    return tuple(sorted(names))


# One entry per attribute: see `schema.AttributeSchema`. A plan shows them in this order.
_COMMON_ATTRIBUTES = {
    "image": AttributeSchema("image", read_image_reference, '"registry.example.com/web:v1"'),
    "cpu": AttributeSchema("cpu_milli", read_cpu_milli, "0.5", value_formatting.format_cores),
    "cpu_max": AttributeSchema("cpu_max_milli", read_cpu_milli, "2", value_formatting.format_cores),
    "memory": AttributeSchema("memory_bytes", _read_memory, '"512M"', value_formatting.format_size),
    "memory_max": AttributeSchema(
        "memory_max_bytes",
        _read_memory,
        '"2G"',
        lambda size: value_formatting.format_size(size) if size else "",
    ),
    "command": AttributeSchema(
        "command", read_argv, '["serve", "-v"]', value_formatting.format_list
    ),
    "entrypoint": AttributeSchema(
        "entrypoint", _read_entrypoint, '["/bin/web"]', value_formatting.format_list
    ),
    "user": AttributeSchema("user", container_settings.read_user, '"1000:1000"'),
    "groups": AttributeSchema(
        "groups", container_settings.read_groups, '["4242"]', value_formatting.format_nonempty_list
    ),
    "stop_signal": AttributeSchema("stop_signal", read_stop_signal, '"SIGINT"'),
    "workdir": AttributeSchema("workdir", read_container_path, '"/srv"'),
    "read_only": AttributeSchema("read_only", read_bool, "true", value_formatting.format_bool),
    "tmpfs": AttributeSchema(
        "tmpfs", read_mount_paths, '["/tmp"]', value_formatting.format_nonempty_list
    ),
    "shm_size": AttributeSchema(
        "shm_bytes",
        make_size_parser(4_000, 16 * 1_000**4, "4K to 16T"),
        '"1Gi"',
        value_formatting.format_size,
    ),
    "no_new_privileges": AttributeSchema(
        "no_new_privileges", read_bool, "true", value_formatting.format_bool
    ),
    "seccomp": AttributeSchema(
        "seccomp", make_choice_parser("default", "unconfined"), '"unconfined"'
    ),
    "init": AttributeSchema("init", read_bool, "true", value_formatting.format_bool),
    "capabilities": AttributeSchema(
        "capabilities",
        container_settings.read_capabilities,
        '["NET_ADMIN"]',
        value_formatting.format_nonempty_list,
    ),
    "drop_capabilities": AttributeSchema(
        "drop_capabilities",
        container_settings.read_capabilities,
        '["ALL"]',
        value_formatting.format_nonempty_list,
    ),
    "devices": AttributeSchema(
        "devices",
        container_settings.read_devices,
        '["/dev/net/tun"]',
        container_settings.format_device_list,
    ),
    "privileged": AttributeSchema("privileged", read_bool, "true", value_formatting.format_bool),
    "nodes": AttributeSchema(
        "nodes", read_allowed_nodes, '["gpu"]', value_formatting.format_nonempty_list
    ),
    "pull": AttributeSchema("pull", make_choice_parser("missing", "always"), '"always"'),
    "registry_auth": AttributeSchema("registry_auth", read_registry_auth_secret, '"ghcr"'),
    "follow": AttributeSchema(
        "follow",
        make_pattern_parser(
            FOLLOW_PATTERN,
            "a tag pattern with `*` in place of numbers, such as 1.4.*",
            "write 1.4.* for the newest 1.4, *.*.* for the newest release",
        ),
        '"v*"',
    ),
    "env_file": AttributeSchema("env_file", read_env_files, '["app.env"]'),
    "hostname": AttributeSchema("hostname", container_settings.read_hostname, '"mq.internal"'),
    "network": AttributeSchema(
        "network", make_pattern_parser(NAME_RE.pattern, 'a name such as "shop"'), '"shop"'
    ),
}
_COMMON_BLOCKS = {
    "build": NestedBlockSchema("build", read_build_block, render_build),
    "env": NestedBlockSchema(
        "env", env_health_volume_blocks.read_env_block, env_health_volume_blocks.render_env_block
    ),
    "file": NestedBlockSchema(
        "files",
        container_settings.read_file_block,
        container_settings.render_file_blocks,
        1,
        repeatable=True,
    ),
    "volume": NestedBlockSchema(
        "volumes",
        env_health_volume_blocks.read_volume_block,
        env_health_volume_blocks.render_volumes,
        1,
        repeatable=True,
    ),
    "folder": NestedBlockSchema(
        "folders", read_folder_block, render_folder_mounts, 1, repeatable=True
    ),
    "ulimits": NestedBlockSchema(
        "ulimits", container_settings.read_ulimits_block, container_settings.render_ulimits
    ),
    "hosts": NestedBlockSchema(
        "hosts", container_settings.read_hosts_block, container_settings.render_hosts
    ),
    "sysctls": NestedBlockSchema("sysctls", read_sysctls_block, render_sysctls),
}
SERVICE_SCHEMA = BlockSchema(
    "a service",
    {
        "port": AttributeSchema("port", read_port, "8080"),
        "replicas": AttributeSchema("replicas", make_integer_parser(0, MAX_REPLICAS), "2"),
        "per_node": AttributeSchema("per_node", read_bool, "true", value_formatting.format_bool),
        **_COMMON_ATTRIBUTES,
        "aliases": AttributeSchema(
            "aliases", read_aliases, '["my_db"]', value_formatting.format_nonempty_list
        ),
        "depends_on": AttributeSchema(
            "depends_on", _read_depends_on, '["api"]', value_formatting.format_nonempty_list
        ),
        "strategy": AttributeSchema(
            "strategy", make_choice_parser("auto", "surge", "rolling", "recreate"), '"surge"'
        ),
        "max_parallel": AttributeSchema("max_parallel", make_integer_parser(1, MAX_REPLICAS), "2"),
        "max_unavailable": AttributeSchema("max_unavailable", make_integer_parser(0, 1), "1"),
        "singleton": AttributeSchema("singleton", read_bool, "true", value_formatting.format_bool),
        "bake": AttributeSchema(
            "bake_ms", read_duration_ms, '"5s"', value_formatting.format_duration
        ),
        "watch": AttributeSchema(
            "watch_ms",
            read_duration_ms_or_false,
            '"1m"',
            lambda ms: value_formatting.format_duration(ms) if ms else "",
        ),
        "watch_errors": AttributeSchema(
            "watch_errors",
            make_integer_parser(1, 99),
            "5",
            lambda percent: str(percent) if percent else "",
        ),
        "disposable_paths": AttributeSchema(
            "disposable_paths",
            read_container_paths,
            '["/app/thumbnails"]',
            value_formatting.format_nonempty_list,
        ),
        "standby": AttributeSchema("standby", read_bool, "true", value_formatting.format_bool),
        "stop_timeout": AttributeSchema(
            "stop_timeout_ms", read_duration_ms, '"1m"', value_formatting.format_stop_timeout
        ),
    },
    {
        **_COMMON_BLOCKS,
        "health": NestedBlockSchema(
            "health",
            env_health_volume_blocks.read_health_block,
            env_health_volume_blocks.render_health_block,
        ),
        "route": NestedBlockSchema(
            "routes", routes.read_route_block, routes.render_routes, 1, repeatable=True
        ),
        "listen": NestedBlockSchema(
            "listens", routes.read_listen_block, routes.render_listen_blocks, 1, repeatable=True
        ),
        "upgrade": NestedBlockSchema("upgrade", read_upgrade_block, render_upgrade_block),
    },
)
TASK_SCHEMA = BlockSchema(
    "a task",
    {
        **_COMMON_ATTRIBUTES,
        "timeout": AttributeSchema(
            "timeout_ms", read_duration_ms, '"10m"', value_formatting.format_duration
        ),
        "schedule": AttributeSchema("schedule", read_schedule, '"0 3 * * *"'),
        "timezone": AttributeSchema("timezone", read_timezone, '"Europe/Berlin"'),
        "overlap": AttributeSchema(
            "overlap", make_choice_parser("skip", "queue", "allow"), '"queue"'
        ),
        "run": AttributeSchema("run", make_choice_parser("before", "after"), '"after"'),
        "start_within": AttributeSchema(
            "start_within_ms", read_duration_ms, '"10m"', value_formatting.format_duration
        ),
        "depends_on": AttributeSchema(
            "depends_on", _read_depends_on, '["api"]', value_formatting.format_nonempty_list
        ),
    },
    _COMMON_BLOCKS,
)


def manifest_field_name(field: str) -> str:
    """Return the manifest name of a spec field: `cpu` for `cpu_milli`, `route` for `routes`."""
    return _MANIFEST_NAME_BY_FIELD.get(field, field)


_MANIFEST_NAME_BY_FIELD = {
    row.spec_field: name
    for schema in (SERVICE_SCHEMA, TASK_SCHEMA)
    for name, row in schema.attributes.items()
}
_MANIFEST_NAME_BY_FIELD |= {row.spec_field: name for name, row in SERVICE_SCHEMA.blocks.items()}
_MANIFEST_NAME_BY_FIELD["needs_backup"] = "backup = false"
_MANIFEST_NAME_BY_FIELD["skips_watch"] = "watch = false"
_MANIFEST_NAME_BY_FIELD["is_manual"] = "schedule = false"
_MANIFEST_NAME_BY_FIELD["UpgradeSpec"] = "upgrade"


def render_spec_fields(spec: ServiceSpec | TaskSpec) -> dict[str, str]:
    """Render each field of a spec in manifest syntax, keyed by its manifest name, in
    display order.
    """
    schema = SERVICE_SCHEMA if isinstance(spec, ServiceSpec) else TASK_SCHEMA
    # Its variables are already merged into `env`.
    rendered = {
        name: attribute.formatter(getattr(spec, attribute.spec_field))
        for name, attribute in schema.attributes.items()
        if name != "env_file"
    }
    if isinstance(spec, ServiceSpec):
        if spec.skips_watch:
            rendered["watch"] = "false"
        if spec.standby and not spec.requests_standby:
            rendered["standby"] = ""
    for block in schema.blocks.values():
        rendered |= block.formatter(getattr(spec, block.spec_field))
    return rendered


def read_service_block(cursor: ManifestReadCursor, block: Block) -> ServiceSpec | None:
    """Read a `service` block and fill in defaults, or return None if it has errors."""
    errors_before = len(cursor.symbols.diagnostics)
    contents = read_block(cursor, block, SERVICE_SCHEMA)
    values = contents.values
    listens = parsed_blocks_of_type(values, "listens", ListenPortSpec)
    resolve_image_or_build(cursor, block, contents)
    _check_port(cursor, contents)
    _check_follow(cursor, contents)
    _check_memory_max(cursor, contents)
    _check_replicas(cursor, contents)
    _check_watch_errors(cursor, contents)
    health = _resolve_health_check(cursor, contents)
    mounted = validate_mounts(cursor, contents)
    if len(cursor.symbols.diagnostics) > errors_before or health is None:
        return None
    values |= {
        "name": cursor.owner,
        "health": health,
        "env": _merge_env(cursor, contents),
        **mounted,
        "cpu_origin": _cpu_origin(values),
        "skips_watch": values.get("watch_ms") == 0,
        "requests_standby": values.get("standby") is True,
        "routes": tuple(sorted(parsed_blocks_of_type(values, "routes", Route))),
        "listens": tuple(sorted(listens)),
    }
    if values.get("stop_timeout_ms") == DEFAULT_STOP_TIMEOUT_MS and not values["routes"]:
        values["stop_timeout_ms"] = STATED_DEFAULT_STOP_TIMEOUT_MS
    return msgspec.convert(values, ServiceSpec)


def read_task_block(cursor: ManifestReadCursor, block: Block) -> TaskSpec | None:
    """Read a `task` block and fill in defaults, or return None if it has errors."""
    errors_before = len(cursor.symbols.diagnostics)
    contents = read_block(cursor, block, TASK_SCHEMA)
    resolve_image_or_build(cursor, block, contents)
    _check_follow(cursor, contents)
    _check_memory_max(cursor, contents)
    if contents.values.get("run") == "before":
        cursor.symbols.pre_deploy_tasks.add(cursor.owner)
    elif contents.has_attribute_or_block("depends_on"):
        cursor.report_error(
            DiagnosticError(
                contents.offsets["depends_on"],
                '`depends_on` in a task requires `run = "before"`',
                "remove it: at any other time, the services are already deployed",
            )
        )
    for name in ("timezone", "overlap", "start_within"):
        if contents.has_attribute_or_block(name) and not contents.has_attribute_or_block(
            "schedule"
        ):
            cursor.report_error(
                DiagnosticError(
                    contents.offsets[name],
                    f"`{name}` requires `schedule`",
                    'add schedule = "0 3 * * *", or remove this attribute',
                )
            )
    for volume in parsed_blocks_of_type(contents.values, "volumes", Volume):
        if volume.backup is not None:
            location = cursor.symbols.field_offsets[cursor.owner][f"volume.{volume.name}"]
            cursor.symbols.report_error(
                location,
                "a task's volume cannot have a `backup`",
                "move `backup` to a service that mounts the volume",
            )
    mounted = validate_mounts(cursor, contents)
    if len(cursor.symbols.diagnostics) > errors_before:
        return None
    env = _merge_env(cursor, contents)
    values = {"name": cursor.owner, **contents.values, **mounted, "env": env}
    return msgspec.convert({**values, "cpu_origin": _cpu_origin(values)}, TaskSpec)


def _cpu_origin(values: Mapping[str, object]) -> CpuOrigin:
    """Mark a stated `cpu` that could not otherwise be told from the default."""
    return "stated" if values.get("cpu_milli") == DEFAULT_CPU_MILLI else ""


HIDDEN_VARIABLE_FIELD_PREFIX = "env_file."
"""Starts the key of a position that marks a variable of an env file which `env` replaces."""


def _merge_env(cursor: ManifestReadCursor, contents: BlockContents) -> tuple[EnvVar, ...]:
    """Merge `env_file` and `env` variables, with `env` taking precedence."""
    merged: dict[str, EnvVar] = {}
    for field in ("env_file", "env"):
        variables = contents.values.pop(field, ())
        assert isinstance(variables, tuple)
        for variable in variables:
            if merged.get(variable.key, variable) != variable:
                cursor.record_field_position(
                    HIDDEN_VARIABLE_FIELD_PREFIX + variable.key, contents.offsets["env_file"]
                )
            merged[variable.key] = variable
    return tuple(merged[key] for key in sorted(merged))


def _check_follow(cursor: ManifestReadCursor, contents: BlockContents) -> None:
    """Check that `follow` matches the image's tag, which is the baseline for newer tags."""
    follow = contents.values.get("follow")
    image = contents.values.get("image")
    if not (isinstance(follow, str) and isinstance(image, str)):
        return
    if "@" in image:
        cursor.report_error(
            DiagnosticError(
                contents.offsets["follow"],
                "`follow` cannot update an image that has a digest",
                "remove the digest from `image`, or remove `follow`",
            )
        )
    elif match_tag_numbers(follow, image_tag(image)) is None:
        cursor.report_error(
            DiagnosticError(
                contents.offsets["follow"],
                f"`follow` does not match the tag of {image}",
                "put the current tag in `image`, and the same tag in `follow` with `*` "
                "for each number that may increase",
            )
        )


def _check_memory_max(cursor: ManifestReadCursor, contents: BlockContents) -> None:
    """Reject a memory limit that is below the reservation."""
    limit = contents.values.get("memory_max_bytes")
    is_explicit = contents.has_attribute_or_block("memory")
    reserved = contents.values.get("memory_bytes") if is_explicit else DEFAULT_MEMORY_BYTES
    if isinstance(limit, int) and isinstance(reserved, int) and limit < reserved:
        cursor.report_error(
            DiagnosticError(
                contents.offsets["memory_max"],
                "`memory_max` is less than `memory`, which is "
                f"{value_formatting.format_size(reserved)}"
                + ("" if is_explicit else " by default"),
                "`memory` is reserved and `memory_max` is the limit: lower the first, or raise "
                "the second",
            )
        )


def _check_port(cursor: ManifestReadCursor, contents: BlockContents) -> None:
    """Reject `route` and `listen` on a service without a port, which cannot receive traffic."""
    if contents.has_attribute_or_block("port"):
        return
    for name in ("route", "listen"):
        if contents.has_attribute_or_block(name):
            cursor.report_error(
                DiagnosticError(
                    contents.offsets[name],
                    f"`{name}` requires the service to have a `port`",
                    "add port = N with the port that the container listens on",
                )
            )


def _check_watch_errors(cursor: ManifestReadCursor, contents: BlockContents) -> None:
    """Reject `watch_errors` if it could never cause a rollback."""
    if not contents.has_attribute_or_block("watch_errors"):
        return
    start = contents.offsets["watch_errors"]
    if not contents.has_attribute_or_block("route"):
        cursor.report_error(
            DiagnosticError(
                start,
                "`watch_errors` needs a `route`",
                "only requests through a route are counted: add one, or remove `watch_errors`",
            )
        )


def _check_replicas(cursor: ManifestReadCursor, contents: BlockContents) -> None:
    values = contents.values
    offsets = contents.offsets
    per_node = values.get("per_node") is True
    replicas = values.get("replicas", 1)
    assert isinstance(replicas, int)
    if per_node and contents.has_attribute_or_block("replicas"):
        cursor.report_error(
            DiagnosticError(
                offsets["replicas"],
                "`replicas` and `per_node` are mutually exclusive",
                "remove one of them",
            )
        )
    if contents.has_attribute_or_block("hostname") and (per_node or replicas > 1):
        cursor.report_error(
            DiagnosticError(
                offsets["hostname"],
                "`hostname` requires a single replica, because each replica has its own host name",
                "remove `hostname`, or remove `replicas` and `per_node`",
            )
        )
    if values.get("singleton") is True and (per_node or replicas > 1):
        cursor.report_error(
            DiagnosticError(
                offsets["singleton"],
                "a singleton service cannot have more than one replica",
                "remove `singleton`, or remove `replicas` and `per_node`",
            )
        )
    persistent = [
        volume
        for volume in parsed_blocks_of_type(values, "volumes", Volume)
        if not volume.ephemeral
    ]
    if persistent and per_node:
        cursor.report_error(
            DiagnosticError(
                offsets["per_node"],
                "`per_node` cannot be used with a persistent volume, "
                "which is stored on a single node",
                "remove `per_node`, or write ephemeral = true in the volume",
            )
        )
    if all(volume.shared for volume in persistent):
        return
    if replicas > 1:
        cursor.report_error(
            DiagnosticError(
                offsets["replicas"],
                "a service with a persistent volume cannot have more than one replica",
                "write replicas = 1, or shared = true in the volume if replicas can "
                "safely write to it concurrently",
            )
        )
    if values.get("strategy", "auto") not in _PERSISTENT_VOLUME_STRATEGIES:
        cursor.report_error(
            DiagnosticError(
                offsets["strategy"],
                "a service with a persistent volume requires the `recreate` strategy",
                'write strategy = "recreate", or remove `strategy`',
            )
        )


def _resolve_health_check(
    cursor: ManifestReadCursor, contents: BlockContents
) -> HealthCheckSpec | None:
    """Build the health check. The default kind is `tcp` if the service has a port, and `running`
    otherwise.
    """
    block = contents.values.get("health")
    if block is None:
        if contents.has_attribute_or_block("health"):
            return None
        return HealthCheckSpec(kind="tcp" if contents.has_attribute_or_block("port") else "running")
    assert isinstance(block, BlockContents)
    kind = block.values.setdefault(
        "kind", "tcp" if contents.has_attribute_or_block("port") else "running"
    )
    if kind in {"http", "tcp"} and not contents.has_attribute_or_block("port"):
        name = "path" if kind == "http" else "tcp"
        cursor.report_error(
            DiagnosticError(
                block.offsets[name],
                f"`{name}` requires the service to have a `port`",
                "add port = N, or use a health check with command = [...]",
            )
        )
    return msgspec.convert(block.values, HealthCheckSpec)
