"""Find the keys of an imported file that were not converted, and name them in comments.

The rules list what is converted, so a key that no rule knows, at any depth, is always named. Values
are left out of the comments, because they may be passwords.
"""

from __future__ import annotations

import re
from collections.abc import Callable, Iterable, Iterator, Mapping

from reconciler.importers.compose import gpus
from reconciler.importers.compose.container_settings import convert_docker_size, means_no_limit
from reconciler.importers.compose.dockerfiles import read_dockerfile
from reconciler.importers.compose.mounts import read_mounts
from reconciler.importers.manifest_writer import (
    TODO_PREFIX,
    ImportedService,
    ManifestOutputBlock,
    ProjectImportContext,
    replace_placeholders_with_readable_text,
)
from reconciler.importers.templates import coolify
from reconciler.importers.yaml_loader import (
    YamlMapping,
    YamlNode,
    YamlSequence,
    as_mapping,
    scalar_text,
)

CoverageRule = bool | Mapping[str, "CoverageRule"] | Callable[[YamlNode], "CoverageRule"]
"""Whether a value is converted. A mapping has a rule for each key (`*` for any other); it applies
to every item of a list, and counts a scalar as converted short syntax. A function inspects the
value and returns the rule, or itself to inspect each item of a list."""

KeyPath = tuple[str, ...]


def find_unconverted_key_paths(
    node: YamlNode, rule: CoverageRule, path: KeyPath = ()
) -> Iterator[KeyPath]:
    """Yield the path of every innermost key below a YAML node that the importer did not convert,
    according to `rule`.
    """
    if callable(rule):
        rule = rule(node)
    if rule is True:
        return
    if isinstance(node, YamlSequence) and node.items:
        for item in node.items:
            yield from find_unconverted_key_paths(item, rule, path)
    elif isinstance(node, YamlMapping) and node.entries:
        rules = rule if isinstance(rule, Mapping) else {}
        for key, value in node.entries.items():
            inner = rules.get(key, rules.get("*", False))
            if key.startswith("x-") and inner is False:
                yield (*path, key)  # an extension, mostly an anchor that is used elsewhere
            else:
                yield from find_unconverted_key_paths(value, inner, (*path, key))
    elif rule is False:
        yield path


def format_unconverted_key_comments(
    paths: Iterable[KeyPath], harmless: re.Pattern[str], important: tuple[str, ...] = ()
) -> list[str]:
    """Return manifest comments that list unconverted keys: a TODO for those that may matter, and a
    plain comment for the `harmless` ones and for extensions that are not `important`.
    """
    names = list(
        dict.fromkeys(
            replace_placeholders_with_readable_text(".".join(path)).replace("\n", " ")
            for path in paths
        )
    )
    minor = [name for name in names if harmless.match(name) or re.search(r"(^|\.)x-[^.]*$", name)]
    minor = [name for name in minor if name not in important]
    major = sorted(set(names) - set(minor))
    comments = []
    if major:
        comments.append(
            f"{TODO_PREFIX}not converted, check whether it is needed: {', '.join(major)}."
        )
    if minor:
        comments.append(f"Not converted, and usually not needed: {', '.join(minor)}.")
    return comments


def compile_key_prefix_pattern(names: str) -> re.Pattern[str]:
    """Compile a pattern for these space-separated key paths and everything below them."""
    paths = (re.escape(name).replace(r"\*", ".+") for name in names.split())
    return re.compile(rf"({'|'.join(paths)})(\.|$)")


def patterns_of_converted_keys(names: str) -> dict[str, CoverageRule]:
    """Return the import coverage rules that mark the space-separated keys in `names` as converted
    to the manifest.
    """
    return dict.fromkeys(names.split(), True)


_HARMLESS_SERVICE_KEYS_RE = compile_key_prefix_pattern("""
    annotations attach blkio_config cgroup_parent container_name cpu_count cpu_percent cpu_period
    cpu_quota cpu_shares cpuset develop domainname expose external_links hostname image isolation
    label_file labels logging mac_address mem_reservation mem_swappiness memswap_limit name networks
    oom_kill_disable oom_score_adj platform profiles pull_policy pull_refresh_after restart
    pids_limit deploy.resources.limits.pids
    stdin_open tty uts version depends_on extra_hosts healthcheck
    build.cache_from build.cache_to build.labels build.tags build.platforms build.provenance
    build.sbom deploy.endpoint_mode deploy.labels deploy.placement deploy.restart_policy
    deploy.rollback_config deploy.update_config deploy.resources.reservations
    ports.name ports.mode ports.app_protocol volumes.bind volumes.consistency volumes.volume
    exclude_from_hc volumes.is_directory volumes.isDirectory
    gpus pre_start credential_spec storage_opt post_start pre_stop provider models
""")
"""Keys whose loss rarely changes how a service works, or that have a comment of their own."""
_UNCLOUD_SERVICE_KEYS = ("x-pre_deploy", "x-ports", "x-caddy")
"""These extensions hold a service's migration, its routes and their passwords."""
_HARMLESS_FILE_KEYS_RE = re.compile(
    r"(version|name)$|(volumes|configs|secrets)\.|networks\.(?!.*\.internal$)"
)


def add_unconverted_service_key_comments(
    service: ImportedService, explained: Iterable[str]
) -> None:
    """Add comments to a service's manifest block that list its unconverted Compose keys.

    The `explained` keys have a comment already, so only the keys below them are named.
    """
    skipped = {tuple(name.split(".")) for name in explained}
    paths = (
        path
        for path in find_unconverted_key_paths(service.table, _service_rules(service))
        if path not in skipped
    )
    harmless = _HARMLESS_SERVICE_KEYS_RE
    if _starts_without_root(service):
        # The container's user owns a mounted file, and only root can change to another user.
        harmless = re.compile(rf"{harmless.pattern}|(configs|secrets)\.[ug]id$")
    for comment in format_unconverted_key_comments(paths, harmless, _UNCLOUD_SERVICE_KEYS):
        service.block.add_comment(comment)


def _starts_without_root(service: ImportedService) -> bool:
    stage = re.split(r"(?mi)^[ \t]*FROM\s", read_dockerfile(service))[-1]
    users = re.findall(r"(?mi)^[ \t]*USER\s+(\S+)", stage)
    user = service.get_setting_text("user") or (users[-1] if users else "")
    return bool(re.match(r"(?!root\b|0\b)\w", user))


def unconverted_file_key_comments(
    document: YamlMapping, project: ProjectImportContext, services: list[ImportedService]
) -> list[str]:
    """Return comments that name the unconverted keys outside of `services`."""
    volumes = {mount.source for service in services for mount in read_mounts(service)}
    configs = {
        scalar_text(as_mapping(node).entries.get("source", node))
        for service in services
        for node in service.get_setting_list("configs")
    }
    rules: CoverageRule = {
        "services": True,
        "include": patterns_of_converted_keys("path env_file project_directory"),
        "volumes": {name: {} for name in volumes},
        "configs": {name: patterns_of_converted_keys("file content") for name in configs},
        "secrets": {
            name: patterns_of_converted_keys("file environment") for name in project.declared
        },
    }
    return format_unconverted_key_comments(
        find_unconverted_key_paths(document, rules), _HARMLESS_FILE_KEYS_RE
    )


def _service_rules(service: ImportedService) -> CoverageRule:
    """Return the rules that say which Compose keys of one service were converted.

    Many keys are converted only in some cases, so the rules look at the block that was written.
    """
    attributes = service.block.attributes
    is_service = not service.is_task
    inner = {block.kind: block for block in service.block.blocks}

    def keys_of(kind: str) -> dict[str, CoverageRule]:
        return dict.fromkeys(inner.get(kind, ManifestOutputBlock(kind)).attributes, True)

    def flag(name: str) -> CoverageRule:
        return name in attributes or service.get_setting_text(name).lower() in {
            "false",
            "no",
            "off",
        }

    def labels(node: YamlNode) -> CoverageRule:
        return {key: key.lower() in service.used_labels for key in as_mapping(node).entries}

    def has_replicas(node: YamlNode) -> CoverageRule:
        if not is_service:
            return scalar_text(node) in ("0", "1")
        return scalar_text(node).isdecimal() and "per_node" not in attributes

    gpu_rules, reserved_device_rules = (
        gpus.are_gpu_requests_convertible(service, key)
        and patterns_of_converted_keys("driver count device_ids capabilities")
        for key in gpus.GPU_KEYS
    )
    mounted_file = patterns_of_converted_keys("source target mode")
    awaited = {
        name
        for name in as_mapping(service.get_yaml_node("depends_on")).entries
        if name in service.project.tasks
        or ("depends_on" in attributes and name in service.project.hosts.by_name)
    }
    return patterns_of_converted_keys("""
        command entrypoint user working_dir cap_add cap_drop devices tmpfs security_opt links
        group_add
    """) | {
        "image": "image" in attributes,
        "build": "build" in inner
        and patterns_of_converted_keys("context dockerfile target args")
        | {"pull": "pull" in attributes},
        "pull_policy": "pull" in attributes,
        "gpus": gpu_rules,
        "environment": keys_of("env")
        | {key: True for key, value in service.variables.items() if value is None},
        "env_file": patterns_of_converted_keys("path format required"),
        **{name: flag(name) for name in ("read_only", "init", "privileged")},
        "hostname": "hostname" in attributes,
        "domainname": "hostname" in attributes,
        "shm_size": _is_size,
        "ulimits": {name: patterns_of_converted_keys("soft hard") for name in keys_of("ulimits")},
        "extra_hosts": keys_of("hosts"),
        **dict.fromkeys(("cpus", "cpu_quota"), "cpu_max" in attributes or _is_unlimited),
        "pids_limit": _is_unlimited,
        "mem_limit": _is_size,
        "mem_reservation": _is_size,
        "sysctls": dict.fromkeys(service.get_setting_mapping("sysctls"), True),
        "scale": has_replicas,
        "deploy": {
            "replicas": has_replicas,
            "mode": service.get_setting_text("deploy", "mode")
            in (("global", "replicated") if is_service else ("replicated", "replicated-job")),
            "placement": patterns_of_converted_keys("constraints"),
            "labels": labels,
            "resources": {
                "limits": {
                    "cpus": "cpu_max" in attributes or _is_unlimited,
                    "memory": _is_size,
                    "pids": _is_unlimited,
                },
                "reservations": {
                    "devices": reserved_device_rules,
                    "cpus": "cpu" in attributes or _is_unlimited,
                    "memory": _is_size,
                },
            },
        },
        "labels": labels,
        "volumes": _mount_rules,
        "volumes_from": not service.get_setting_strings("volumes_from"),
        "configs": mounted_file,
        "secrets": mounted_file,
        "ports": is_service and patterns_of_converted_keys("target published protocol host_ip"),
        "expose": all(
            port.partition("/")[0] == str(attributes.get("port"))
            for port in service.get_setting_strings("expose")
        ),
        "depends_on": {name: patterns_of_converted_keys("condition") for name in awaited},
        "networks": {
            name: patterns_of_converted_keys("aliases") if as_mapping(node).entries else False
            for name, node in as_mapping(service.get_yaml_node("networks")).entries.items()
        },
        "healthcheck": "health" in inner
        and patterns_of_converted_keys("test interval timeout retries start_period disable"),
        "stop_grace_period": "stop_timeout" in attributes,
        "stop_signal": "stop_signal" in attributes,
    }


def _mount_rules(node: YamlNode) -> CoverageRule:
    """Return the rules that say which keys of a Compose service's `volumes` were converted.

    A mount has options only under the name of its type.
    """
    if isinstance(node, YamlSequence):
        return _mount_rules
    kind = scalar_text(as_mapping(node).entries.get("type")) or "volume"
    options = {"volume": "subpath", "image": "subpath", "tmpfs": "size"}.get(kind, "")
    return patterns_of_converted_keys("type source target read_only mode owner") | {
        "content": coolify.is_inline_file_mount(node),
        kind: patterns_of_converted_keys(options),
    }


def _is_size(node: YamlNode) -> CoverageRule:
    return bool(convert_docker_size(scalar_text(node))) or _is_unlimited(node)


def _is_unlimited(node: YamlNode) -> CoverageRule:
    return means_no_limit(scalar_text(node))
