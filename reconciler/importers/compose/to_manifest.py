"""Convert parsed services to manifest blocks, and assemble the blocks into a file."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Mapping

from msgspec.structs import replace

from reconciler.importers.compose import (
    addresses,
    backups,
    container_settings,
    docker_assumptions,
    jobs,
    mounts,
    placement_constraints,
    ports,
    unconverted_keys,
    unreached_variables,
    upgrades,
)
from reconciler.importers.compose.container_settings import move_secrets_to_env
from reconciler.importers.compose.dockerfiles import read_dockerfile
from reconciler.importers.compose.external_networks import add_external_host_todos
from reconciler.importers.compose.gpus import convert_gpus
from reconciler.importers.compose.mounts import is_global_mode_service
from reconciler.importers.compose.ports import find_upstream_services
from reconciler.importers.compose.projects import add_aliases
from reconciler.importers.compose.repeated_todos import merge_repeated_todos
from reconciler.importers.compose.secret_merging import merge_secrets
from reconciler.importers.compose.shared_directories import share_nested_directories
from reconciler.importers.dockerfile_health_check import (
    parse_duration_s,
    parse_health_check,
    read_health_check,
)
from reconciler.importers.known_ports import DATABASE_STOP_TIMEOUT, DATASTORE_PORTS
from reconciler.importers.manifest_writer import (
    TODO_PREFIX,
    ImportedService,
    ImportResult,
    ManifestOutputBlock,
    OutputValue,
    ProjectImportContext,
    generated_secret_block,
    join_manifest_parts,
    render_manifest,
    replace_placeholders_with_readable_text,
    secret_setup_comments,
)
from reconciler.importers.project.procfiles import split_last_command
from reconciler.importers.release_settings import (
    SCRIPT_RUNNER_RE,
    SIGNAL_GUIDE,
    keeps_schedule_in_file,
    mark_scheduler,
)
from reconciler.importers.yaml_loader import ProjectFiles, YamlScalar, YamlSequence
from reconciler.language.docker_health_check import MAX_RETRIES, DockerHealthCheck
from reconciler.language.formatter import format_manifest
from reconciler.language.read import ManifestReadResult, read_manifest
from reconciler.language.source_text_and_errors import Problem
from reconciler.language.top_level_blocks import find_referenced_files
from reconciler.language.value_formatting import format_cores
from reconciler.util.sizes import format_approximate_size


def convert_services(services: list[ImportedService]) -> None:
    """Convert parsed Compose services by filling in each one's manifest block.

    Each step runs for all services before any step that depends on it.
    """
    if not services:
        return
    container_settings.convert_environment(services)
    ports.mark_image_servers(services)
    share_nested_directories(services)
    mounts.assign_volume_names(services)
    jobs.convert_jobs_to_tasks(services)
    add_aliases(services)
    for service in services:
        container_settings.convert_image(service)
        ports.infer_container_ports(service, services)
    for service in services:
        container_settings.convert_command(service)
        container_settings.convert_runtime_options(service)
        mounts.convert_mounts(service)
        unreached_variables.add_dotenv_todo(service)
        unreached_variables.add_missing_value_todos(service)
    mounts.mark_shared_volumes(services)
    backups.add_backups(services)
    placement_constraints.add_folder_registration_todos(services)
    dependencies = infer_dependencies(services)
    for service in services:
        ports.convert_ingress(service)
        convert_lifecycle_settings(service, dependencies[service.block.label])
        add_comments_for_unsupported_keys(service)
    upgrades.add_upgrade_blocks(services, dependencies)
    jobs.schedule_tasks(services, dependencies)
    addresses.add_renamed_host_todos(services)
    for service in services:
        addresses.add_certificate_todos(service)
    add_external_host_todos(services)
    addresses.add_skipped_dependency_todos(services)
    addresses.add_start_order_todos(services, dependencies)
    addresses.convert_local_urls(services)
    docker_assumptions.add_docker_assumption_todos(services)
    services[0].project.notes += [
        *merge_secrets(services),
        *unreached_variables.unset_variable_comments(services),
        *unreached_variables.optional_secret_comments(services),
        *unreached_variables.empty_secret_comments(services),
        *addresses.missing_route_comments(services),
    ]


def assemble_manifest(
    project: ProjectImportContext,
    services: list[ImportedService],
    notes: list[str],
    skipped: Mapping[str, str],
) -> ImportResult:
    """Assemble the manifest: setup instructions first, then variables, then all blocks."""
    blocks = [item.block for item in services]
    if project.wishes.adjust_block:
        for block in blocks:
            project.wishes.adjust_block(block)
    merge_repeated_todos(blocks)
    manifest_text = "\n".join(
        line
        for line in render_manifest(blocks, []).split("\n")
        if not line.lstrip().startswith("#")
    )
    used = {
        *re.findall(r"secret\(([^)]*)\)", manifest_text),
        *re.findall(r'\b(?:registry_)?auth += "(.*)"', manifest_text),
        *(
            f"{name}.{suffix}"
            for name in re.findall(r'\btls_secret += "(.*)"', manifest_text)
            for suffix in ("crt", "key")
        ),
    }
    needed = [item for item in project.secrets.by_name.values() if item.name in used]
    secrets = tuple(
        replace(item, name=project.names.secret_name(item.name))
        for item in needed
        if not item.generated_chars
    )
    blocks[:0] = [
        generated_secret_block(item.name, item.generated_chars)
        for item in needed
        if item.generated_chars
    ]
    unset = sorted(
        set(re.findall(r"(?<!\$)\$\{var\.(\w+)\}", manifest_text)) - {*project.host_variables}
    )
    block = ManifestOutputBlock("variables", attributes=dict(project.host_variables))
    if unset:
        block.attributes |= {name: _default_for_variable(name, manifest_text) for name in unset}
        block.add_todo(
            "these variables have no value. Set them here"
            + (
                "."
                if project.beside.read_text(".env") is not None
                else ", or import again with a .env file next to the original file."
            ),
            unset[0],
        )
    if block.attributes:
        blocks.insert(0, block)
    header = [f"Generated from {project.file} by mill import. Review the lines marked TODO."]
    if project_name := project.names.name:
        header.append(
            f"In commands such as `mill secret set`, the names in this file end in -{project_name}."
        )
    header += secret_setup_comments(secrets)
    header += [*project.notes, *notes]
    if any(inner.kind == "volume" and inner.blocks for item in blocks for inner in item.blocks):
        header.append("Backups require a location. Set it once with: mill volume store LOCATION")
    header += [
        f"{TODO_PREFIX * jobs.is_job_name(name)}{name} was skipped: {reason}."
        for name, reason in skipped.items()
    ]
    tasks = sum(item.is_task for item in services)
    text, parsed = comment_out_invalid_manifest_parts(
        join_manifest_parts(render_manifest(blocks, header, project_name)),
        project.beside,
        project.wishes.folder,
    )
    return ImportResult(
        text, secrets, len(services) - tasks, tasks, tuple(skipped), _format_reservations(parsed)
    )


def _format_reservations(parsed: ManifestReadResult) -> str:
    """Describe what all replicas of a manifest's services reserve, or return "" if it has none."""
    services = parsed.manifest.services
    if not services:
        return ""
    cpu_milli = sum(service.guaranteed_cpu_milli * service.replicas for service in services)
    memory_bytes = sum(service.memory_bytes * service.replicas for service in services)
    cores = f"{format_cores(cpu_milli)} {'core' if cpu_milli == 1000 else 'cores'}"
    memory = f"{format_approximate_size(memory_bytes)} of memory"
    return f"{cores} and {memory}" if cpu_milli else memory


_VARIABLE_DEFAULTS_BY_CONTEXT = (
    (r'image += "[^"]*:', "latest"),
    (r'image += "[^"]*', "example"),
    (r'route "', "app.example.com"),
    (r'route "[^"]*', "example"),
    (r'user += "[^"]*', "1000"),
    (r"groups += \[[^\]]*", "1000"),
    (r'(path|workdir) += "', "/data"),
)
"""Patterns for the text before a variable, each with a default value that keeps the manifest valid.
"""


def _default_for_variable(name: str, manifest_text: str) -> str:
    """Choose a value for an unset variable: "" as in Compose, unless that would make the manifest
    invalid.
    """
    reference = re.escape(f"${{var.{name}}}")
    return next(
        (
            value
            for prefix, value in _VARIABLE_DEFAULTS_BY_CONTEXT
            if re.search(prefix + reference, manifest_text)
        ),
        "",
    )


# Tasks, dependencies and health checks.

_SERVICE_ONLY_ATTRIBUTES = ("port", "replicas", "stop_timeout")


def infer_dependencies(services: list[ImportedService]) -> dict[str, set[str]]:
    """Return each service's dependencies: the declared ones, and the services that it connects to.

    Compose restarts a program that exits because its database is not up yet, but in mill that fails
    the deploy.
    """
    labels = {
        dependent.name: dependent.block.label for dependent in services if not dependent.is_task
    }
    graph = {
        dependent.block.label: {
            labels[name] for name in jobs.declared_dependencies(dependent) if name in labels
        }
        - {dependent.block.label}
        for dependent in services
    }
    # Unlike `graph`, this includes the tasks, so that none depends on a service that awaits it.
    all_labels = {service.name: service.block.label for service in services}
    waits = {
        service.block.label: {
            all_labels[name] for name in jobs.declared_dependencies(service) if name in all_labels
        }
        for service in services
    }
    datastores = {
        dependent.block.label for dependent in services if dependent.known.port in DATASTORE_PORTS
    }
    references = [
        (dependent.block.label, name)
        for dependent in services
        for name, _ in find_upstream_services(dependent)
        if name in labels.values() and name != dependent.block.label
    ]
    for dependent, name in sorted(
        dict.fromkeys(references), key=lambda pair: pair[1] not in datastores
    ):
        if dependent not in jobs.transitive_dependencies(name, waits):
            waits[dependent].add(name)
            graph[dependent].add(name)
    return graph


def convert_lifecycle_settings(service: ImportedService, dependencies: set[str]) -> None:
    """Convert `depends_on`, the health check, the replica count and the stop settings."""
    block = service.block
    if dependencies:
        block.attributes["depends_on"] = sorted(dependencies)
    _convert_stop_signal(service)
    if service.is_task:
        for name in _SERVICE_ONLY_ATTRIBUTES:
            block.attributes.pop(name, None)
        return
    if is_global_mode_service(service):
        if any(child.kind == "volume" and "size" in child.attributes for child in block.blocks):
            block.add_todo(
                "this service ran on every machine (deploy.mode: global), each with its own "
                "data. Here it runs on one node, because a persistent volume is stored on a "
                "single node."
            )
        else:
            block.attributes["per_node"] = True
    elif service.replicas != 1:
        block.attributes["replicas"] = service.replicas
    grace_period = service.get_setting_text("stop_grace_period")
    if stop := convert_duration(grace_period):
        block.attributes["stop_timeout"] = stop
    elif grace_period.startswith("0"):
        block.attributes["stop_timeout"] = "1ms"
    elif not grace_period and _is_database_with_data(service):
        _add_database_stop_timeout(service)
    command = " ".join(
        (*service.get_setting_strings("entrypoint"), *service.get_setting_strings("command"))
    )
    mark_scheduler(block, service.name, command)
    if keeps_schedule_in_file(command) and not mounts.persistent_volumes(service):
        block.add_todo(
            "each release restarts Celery beat's intervals, unless its settings keep them in a "
            "database. Schedule with crontab()."
        )
    if runner := SCRIPT_RUNNER_RE.search(split_last_command(command)[1]):
        block.add_comment(
            f"Under {runner[0]}, a program may get no stop signal: see {SIGNAL_GUIDE}"
        )
    _convert_healthcheck(service)
    ports.add_udp_health_check(service)


def _convert_stop_signal(service: ImportedService) -> None:
    block = service.block
    is_server = not service.is_task and service.runs_image_server != "no"
    if name := service.get_setting_text("stop_signal"):
        block.attributes["stop_signal"] = name
    elif is_server and service.known.program == "postgres":
        block.attributes["stop_signal"] = "SIGINT"
        block.add_comment(
            "After SIGTERM, PostgreSQL waits for all clients to leave.", "stop_signal"
        )


def _is_database_with_data(service: ImportedService) -> bool:
    """Return True for a known database that stores data.

    Without a volume, the old container runs beside the new one, and would keep its clients for the
    whole `stop_timeout`.
    """
    known = service.third_party_image
    is_database = known.role != "app" if known else service.known.port in DATASTORE_PORTS
    has_folder = any(block.kind == "folder" for block in service.block.blocks)
    has_data = has_folder or bool(mounts.persistent_volumes(service))
    return is_database and has_data and service.runs_image_server != "no"


def _add_database_stop_timeout(service: ImportedService) -> None:
    """Give a database the time to stop, with a comment if it may spend that time waiting."""
    block = service.block
    command = str([block.attributes.get(name) for name in ("entrypoint", "command")])
    is_behind_shell = re.search(r"sh'\W+-\w*c'", command) and "exec " not in command
    if is_behind_shell and service.known.program == "postgres":
        # A shell catches SIGINT, and goes on waiting for the server.
        block.add_comment(
            "A shell may not pass this signal on. Start the server with `exec`, and then\n"
            f"allow a last checkpoint with a `stop_timeout` of {DATABASE_STOP_TIMEOUT}.",
            "stop_signal",
        )
        return
    block.attributes["stop_timeout"] = DATABASE_STOP_TIMEOUT
    if is_behind_shell:
        block.add_comment(
            "Each stop may take this long, unless the shell starts the server with `exec`.",
            "stop_timeout",
        )


def _convert_healthcheck(service: ImportedService) -> None:
    """Convert `healthcheck`, with the Dockerfile's `HEALTHCHECK` for the settings that it omits."""
    if service.is_setting_enabled("healthcheck", "disable"):
        return
    own_check = _read_healthcheck(service)
    build_args = service.get_setting_mapping("build", "args")
    image_check = read_health_check(
        read_dockerfile(service), {name: value for name, value in build_args.items() if value}
    )
    check = own_check.inherit(image_check)
    if not check.command:
        return
    has_own_command = any(service.get_yaml_node(key) for key in ("command", "entrypoint"))
    if has_own_command and not any(own_check) and "port" not in service.block.attributes:
        # A worker often shares the web server's image. Docker lets it run although it fails.
        service.block.add_todo(
            "the Dockerfile's HEALTHCHECK was not converted, because this service has its own "
            f"command and no port. If the check suits it, add:\n  {check.format_block()}"
        )
        return
    attributes: dict[str, OutputValue] = {
        "command": move_secrets_to_env(service, check.command, "healthcheck"),
        **check.convert_timings(),
    }
    block = ManifestOutputBlock("health", attributes=attributes)
    if not own_check.test:
        block.add_comment("The HEALTHCHECK of the Dockerfile.")
    if check.retries > MAX_RETRIES:
        block.add_comment(
            f"The Compose file allowed {check.retries} consecutive failures.", "unhealthy"
        )
    service.block.blocks.append(block)


def _read_healthcheck(service: ImportedService) -> DockerHealthCheck:
    test = tuple(filter(None, service.get_setting_strings("healthcheck", "test")))
    is_list = isinstance(service.get_yaml_node("healthcheck", "test"), YamlSequence)
    if test and test[0] not in ("NONE", "CMD", "CMD-SHELL"):
        test = ("CMD" if is_list else "CMD-SHELL", *test)
    names = ("interval", "timeout", "start_period", "retries")
    return parse_health_check(
        test, {name: service.get_setting_text("healthcheck", name) for name in names}
    )


def convert_duration(text: str) -> str:
    """Convert a Compose duration such as `1m30s` to manifest syntax, or return "" if it is empty or
    zero.
    """
    seconds = parse_duration_s(text)
    if not seconds:
        return ""
    if seconds < 1 or seconds != int(seconds):
        return f"{max(round(seconds * 1000), 1)}ms"
    return f"{int(seconds) // 60}m" if seconds % 60 == 0 else f"{int(seconds)}s"


# Anything that is still invalid is commented out, with the reason.


VALIDATION_FILENAME = "import.mill"
_MAX_VALIDATION_PASSES = 10
"""Validation is repeated, because one error may hide another."""


def comment_out_invalid_manifest_parts(
    text: str, project_files: ProjectFiles, directory: str
) -> tuple[str, ManifestReadResult]:
    """Comment out each invalid part of a generated manifest, and return its text and its content.

    `directory` prefixes the paths of referenced files.
    """
    for _ in range(_MAX_VALIDATION_PASSES):
        parsed = _validate_manifest(text, project_files, directory)
        if not parsed.problems:
            break
        lines = text.split("\n")
        last = len(lines)
        for problem in sorted(parsed.problems, key=lambda item: -item.line):
            first = problem.line - 1
            if first < last:  # otherwise it was commented out with its enclosing block
                _comment_out(lines, first, problem)
                last = first
        text = format_manifest("\n".join(lines))
    return text, parsed


def _validate_manifest(
    text: str, project_files: ProjectFiles, directory: str
) -> ManifestReadResult:
    files = {VALIDATION_FILENAME: text.encode()}
    for reference in find_referenced_files(files, {}):
        path = posixpath.relpath(reference.path, directory or ".")
        if project_files.has_file(path):
            files[reference.path] = (project_files.read_text(path) or "").encode()
    return read_manifest(files)


def _comment_out(lines: list[str], first: int, problem: Problem) -> None:
    """Comment out an attribute or a whole block. The text is formatted, so indentation locates the
    block's end.
    """
    line = lines[first]
    indent = line[: len(line) - len(line.lstrip())]
    end = first
    if line.endswith("{"):
        end = next(index for index in range(first, len(lines)) if lines[index] == f"{indent}}}")
    elif line.endswith("<<END"):
        end = next(index for index in range(first, len(lines)) if lines[index].strip() == "END")
    todo = f"{TODO_PREFIX}{problem.message}" + (f": {problem.hint}" if problem.hint else "")
    lines[first : end + 1] = [
        f"{indent}# {todo}",
        *(f"{indent}# {original}".rstrip() for original in lines[first : end + 1]),
    ]


# Keys without an equivalent: advice on what to do instead, or "" if none is needed.


_UNSUPPORTED_KEY_ADVICE = {
    "network_mode": "",
    "volumes_from": "declare the other service's volumes here too, each with `shared = true`.",
    "dns": "the cluster resolves service names, and forwards other queries to the node's DNS "
    "servers.",
    "dns_search": "containers use the node's DNS search domains.",
    "dns_opt": "containers use the node's resolver options.",
    "pid": "each container has its own PID namespace.",
    "ipc": "each container has its own shared memory; set its size with `shm_size`.",
    "userns_mode": "containers use the node's user namespace.",
    "cgroup": "each container has its own cgroup.",
    "runtime": "containers run with runc; to use a GPU, list its CDI name in `devices`.",
    "device_cgroup_rules": "list the devices in `devices`.",
    "credential_spec": "Windows containers cannot run on the nodes.",
    "storage_opt": "set the size of each `volume` instead.",
    "pre_start": 'run each step in a `task` with run = "before".',
    "post_start": 'run the command in the image\'s entrypoint, or in a `task` with run = "after".',
    "pre_stop": "do this in the program's SIGTERM handler.",
    "provider": "run the provider as a separate service.",
    "models": "run the model as a separate service.",
    "use_api_socket": "the cluster does not provide the Docker API.",
}
_KEYS_NEEDING_TODO = frozenset(
    {
        "volumes_from",
        "runtime",
        "device_cgroup_rules",
        "credential_spec",
        "pid",
        "ipc",
        "pre_start",
        "post_start",
        "provider",
        "models",
        "use_api_socket",
    }
)
"""Unsupported keys without which a service may not work."""


def add_comments_for_unsupported_keys(service: ImportedService) -> None:
    """Add a comment to a service's manifest block for each Compose key that was not converted, with
    advice if there is any.
    """
    explained = (
        ["build.additional_contexts", "build.dockerfile_inline", "build.ssh", "build.secrets"]
        if "image" not in service.block.attributes
        else []
    )
    for key, node in service.table.entries.items():
        if key not in _UNSUPPORTED_KEY_ADVICE or (isinstance(node, YamlScalar) and not node.text):
            continue
        value = (
            replace_placeholders_with_readable_text(node.text or "")
            if isinstance(node, YamlScalar)
            else ""
        )
        if key != "network_mode":
            add_comment = (
                service.block.add_todo if key in _KEYS_NEEDING_TODO else service.block.add_comment
            )
            add_comment(
                f"{key}{f': {value}' if value else ''} is not supported: "
                f"{_UNSUPPORTED_KEY_ADVICE[key]}"
            )
        elif value == "none":
            service.block.add_todo(
                "this service had no network (network_mode: none). Here it can make outbound "
                "connections. To isolate it from other services, add:\n"
                f'  network = "{service.block.label}"'
            )
        elif value.startswith(("service:", "container:")):
            service.block.add_todo(
                "this service shared another container's network (network_mode: "
                f"{value}), which is not supported. Connect to the other service by its name."
            )
        elif value not in ("host", "bridge", "default") or service.is_task:
            # `ports.convert_ingress` comments on host networking.
            continue
        explained.append(key)
    placement_constraints.convert_placement_constraints(service)
    explained += convert_gpus(service)
    unconverted_keys.add_unconverted_service_key_comments(service, explained)
