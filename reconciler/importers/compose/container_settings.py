"""Convert the common settings of a Compose service: image, build, environment, command and
resources.
"""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Callable, Mapping
from decimal import Decimal, InvalidOperation
from functools import partial
from typing import NamedTuple, assert_never

import msgspec

from reconciler.importers.compose.mounts import add_tmpfs_todo, is_global_mode_service
from reconciler.importers.known_ports import DATASTORE_PORTS
from reconciler.importers.manifest_writer import (
    PLACEHOLDER_END,
    PLACEHOLDER_RE,
    PLACEHOLDER_START,
    SECRET_PLACEHOLDER_RE,
    ImportedService,
    ManifestOutputBlock,
    ProjectImportContext,
    SecretOrigin,
    contains_password,
    is_connection_string_variable,
    looks_like_secret_variable,
    may_be_secret_variable,
    replace_placeholders_with_readable_text,
    scalar_entries,
    variable_placeholder,
)
from reconciler.importers.templates import coolify
from reconciler.importers.yaml_loader import (
    YamlMapping,
    YamlNode,
    YamlScalar,
    YamlSequence,
    as_mapping,
)
from reconciler.language.build_block import is_image_reference
from reconciler.language.env_lines import split_env_lines
from reconciler.language.known_images import image_base_name
from reconciler.language.shared_limits_and_parsers import RESERVED_ENV_VARS
from reconciler.language.sysctls import is_namespaced_sysctl

PLACEHOLDER_REGISTRY = "registry.example.com"
_SHELLS = {"sh", "bash", "ash", "dash", "/bin/sh", "/bin/bash", "/bin/ash", "/usr/bin/bash"}
_COMMON_SUBCOMMANDS = frozenset(
    {
        "start",
        "start-dev",
        "server",
        "serve",
        "daemon",
        "agent",
        "standalone",
        "tunnel",
        "web",
        "worker",
        "api",
    }
)
"""First arguments that are subcommands of the image's entrypoint (as in `minio server`), not
programs.
"""
_UNSET_VARIABLE_ARG_RE = re.compile(
    rf"(?<!\S)(?P<option>--?[\w-]+\s+)?({PLACEHOLDER_START}var\.\w+{PLACEHOLDER_END})+(?!\S)"
)
_ARG_SEPARATOR = "\x1f"
"""Joins arguments for pattern matching: it counts as whitespace, but does not occur in an argument.
"""


def convert_image(service: ImportedService) -> None:
    """Set the service's `image` attribute or `build` block."""
    raw = re.sub(r"\s", "", service.get_setting_text("image"))
    is_valid = is_image_reference(PLACEHOLDER_RE.sub("x", raw))
    name = raw if is_valid else f"{PLACEHOLDER_REGISTRY}/{service.block.label}:latest"
    if service.get_yaml_node("build") is None:
        service.block.attributes["image"] = name
        if raw and not is_valid:
            service.block.add_todo(
                f"{replace_placeholders_with_readable_text(raw)} is not a valid image reference. "
                "Set the image here.",
                "image",
            )
        if raw and service.get_setting_text("pull_policy") == "never":
            service.block.add_todo(
                "this image was never pulled (pull_policy: never), so it may exist only on the old "
                f"machine. Upload it with `mill push {raw}`, and write the name that it prints.",
                "image",
            )
        if not raw:
            service.block.add_todo(
                "the file sets no image for this service. If it overrides another "
                "file, import both: mill import compose.yml compose.prod.yml",
                "image",
            )
        return
    block = convert_build(service)
    if block is not None:
        service.block.blocks.insert(0, block)
        if is_valid and re.search(r"/|:v?\d", raw):
            block.add_comment(
                "The Compose file also names an image. To pull it instead of building, replace "
                f'this block with:\n  image = "{raw}"'
            )
        return
    service.block.attributes["image"] = name
    service.block.add_todo(
        "the build context is outside this file's directory. Move this file to a "
        'parent directory of the context and write `build { context = "DIR" }`, '
        "or push the image and set its name here.",
        "image",
    )


class _EnvValue(NamedTuple):
    """A container variable's value. `variable` is the Compose variable that supplied all of it."""

    text: str | None
    origin: SecretOrigin = SecretOrigin("")
    variable: str = ""


def convert_environment(services: list[ImportedService]) -> None:
    """Convert each service's variables to an `env` block, replacing secrets with references.

    A variable without a value is left unset, as in Compose, unless it is a database's password.
    """
    environments = [(service, _read_environment(service)) for service in services]
    required = {
        key
        for service, variables in environments
        if service.known.port in DATASTORE_PORTS
        for key in variables
        if _DATABASE_PASSWORD_RE.fullmatch(key)
    }
    for service, variables in environments:
        service.variables = {key: value.text for key, value in variables.items()}
        env = ManifestOutputBlock("env")
        for key, value in variables.items():
            if not key or key in RESERVED_ENV_VARS or re.search(r'[=$%"\\\x00-\x1f]', key):
                continue
            if value.text is not None or key in required:
                env.attributes[key] = _convert_env_value(service, key, value)
        if env.attributes:
            service.block.blocks.append(env)


_DATABASE_PASSWORD_RE = re.compile(r"(POSTGRES|MYSQL|MARIADB|MONGO_INITDB)(_ROOT)?_PASSWORD")


def _read_environment(service: ImportedService) -> dict[str, _EnvValue]:
    """Read `env_file` (in order) and `environment`, which overrides it."""
    dotenv = service.project.given
    project_files = service.project.beside
    inline = {
        key.strip(): _EnvValue(dotenv.get(key.strip()), SecretOrigin(f".env: {key}"), key.strip())
        if value.text is None
        else _EnvValue(value.text, service.secret_origin(value), value.variable)
        for key, value in as_mapping(service.get_yaml_node("environment")).entries.items()
        if isinstance(value, YamlScalar)
    }
    variables: dict[str, _EnvValue] = {}

    def lookup(name: str) -> str | None:
        return dotenv.get(name, inline.get(name, _EnvValue(None)).text)

    def lookup_previous(name: str) -> str | None:
        return variables.get(name, _EnvValue(None)).text

    for node in service.get_setting_list("env_file"):
        fields = (
            scalar_entries(node)
            if isinstance(node, YamlMapping)
            else {"path": (node.text or "") if isinstance(node, YamlScalar) else ""}
        )
        path = posixpath.normpath(fields["path"]) if fields.get("path") else ""
        text = project_files.read_text(path) if path else None
        if text is not None:
            is_raw = fields.get("format") == "raw"
            parsed = (
                _parse_raw_env_file(text) if is_raw else parse_dotenv(text, lookup, lookup_previous)
            )
            aliases = {} if is_raw else _find_aliases(text)
            for key, value in parsed.items():
                name = aliases.get(key, key)
                is_dotenv = dotenv.get(name) == value and (path == ".env" or key in aliases)
                variables[key] = _EnvValue(value, SecretOrigin(f"{path}: {key}"), name * is_dotenv)
        elif path:  # also an optional file, which production may well have
            service.block.add_todo(
                f"could not read {path} (env_file). Add its variables to `env`, and "
                'write secrets as "${secret(NAME)}".'
            )
    return variables | inline


def _find_aliases(text: str) -> dict[str, str]:
    """Return the lines of an env file that only repeat another variable, as in `A=${B}`."""
    return {
        line.name: alias[1]
        for line in split_env_lines(text)
        if line.separator and line.quote != "'"
        if (alias := re.fullmatch(r"\$\{?(\w+)\}?", line.value))
    }


def _parse_raw_env_file(text: str) -> dict[str, str]:
    """Parse an env file with `format: raw`. Values are literal, as with Docker's `--env-file`."""
    pairs = (
        line.partition("=")
        for line in text.splitlines()
        if line.strip() and not line.lstrip().startswith("#")
    )
    return {name.strip(): value for name, equals, value in pairs if equals}


def _convert_env_value(service: ImportedService, key: str, source: _EnvValue) -> str:
    project = service.project
    label = service.block.label
    value = source.text
    if value and is_connection_string_variable(key):
        value = service.hostname_map.rewrite_hostnames(value, key)
    if (value is None or looks_like_secret_variable(key, value)) and not (
        value and PLACEHOLDER_RE.search(value)
    ):
        if source.variable:
            return project.secrets.placeholder_for_variable(
                label, source.variable, value, is_default=source.variable not in project.given
            )
        return project.secrets.placeholder_for_value(label, key, value, source.origin)
    origin = SecretOrigin(f"${{{source.variable}}}") if source.variable else source.origin
    return service.hostname_map.rewrite_hostnames(
        project.secrets.extract_passwords(label, value or "", origin), key
    )


def convert_command(service: ImportedService) -> None:
    """Convert `command` and `entrypoint`. Like Compose, split a string into arguments without a
    shell. An empty value removes the image's default, and null keeps it.
    """
    entrypoint = _read_argv(service, "entrypoint")
    command = _read_argv(service, "command")
    if service.get_yaml_node("entrypoint") is not None and not any(entrypoint):
        entrypoint = []
        if command:
            service.block.attributes["entrypoint"] = []
        else:
            service.block.add_todo(
                "the image's entrypoint was removed, but no command was given. Set `entrypoint` to "
                "the program to run."
            )
    elif service.get_yaml_node("command") is not None and not (
        command or entrypoint or PLACEHOLDER_RE.search(service.get_setting_text("command"))
    ):
        service.block.attributes["command"] = []
    if command and _has_secret(service, command):
        if entrypoint:  # the shell that expands the secret must run both
            entrypoint = entrypoint + command
            command = []
        elif command[0].startswith("-") and service.known.program:
            command = [service.known.program, *command]
    for name, argv in (("entrypoint", entrypoint), ("command", command)):
        if argv:
            service.block.attributes[name] = move_secrets_to_env(service, argv, name)


def _read_argv(service: ImportedService, name: str) -> list[str]:
    """Return a command as arguments. An unset variable yields no argument, since Compose
    interpolates first, unless it is the value of an option.
    """
    if isinstance(service.get_yaml_node(name), YamlSequence):
        return [
            item.text or ""
            for item in service.get_setting_list(name)
            if isinstance(item, YamlScalar)
        ]
    raw = service.get_setting_text(name)
    text = _UNSET_VARIABLE_ARG_RE.sub(lambda match: match[0] if match["option"] else "", raw)
    if text != raw:
        service.block.add_todo(
            "variables without a value were removed. Add those that you need. Original: "
            f"{replace_placeholders_with_readable_text(raw)}",
            name,
        )
    try:
        return shlex.split(text)
    except ValueError:
        return text.split()


def _has_secret(service: ImportedService, argv: list[str]) -> bool:
    return bool(
        SECRET_PLACEHOLDER_RE.search(" ".join(_extract_arg_passwords(service, argv, "command")))
    )


def move_secrets_to_env(service: ImportedService, argv: list[str], name: str) -> list[str]:
    """Rewrite a command to take its secrets from the environment, because commands appear
    in plans.
    """
    argv = service.hostname_map.rewrite_hostnames(
        _ARG_SEPARATOR.join(_extract_arg_passwords(service, argv, name))
    ).split(_ARG_SEPARATOR)
    if not any(SECRET_PLACEHOLDER_RE.search(arg) for arg in argv):
        return argv
    if len(argv) == 3 and argv[0] in _SHELLS and "c" in argv[1]:
        return [*argv[:2], _refer_to_secrets_in_script(service, argv[2])]
    if argv[0].startswith("-") or (name == "command" and argv[0] in _COMMON_SUBCOMMANDS):
        service.block.add_todo(
            "a secret was replaced by CHANGE-ME, because commands cannot contain "
            "secrets. Pass it in `env` or a `file`, whichever the image supports.",
            name,
        )
        return [SECRET_PLACEHOLDER_RE.sub("CHANGE-ME", arg) for arg in argv]
    # Still go through the image's entrypoint, which drops root when it sees the program's name.
    use_entrypoint = name == "command" and argv[0] == service.known.program
    prefix = "exec $(command -v docker-entrypoint.sh)" if use_entrypoint else "exec"
    return ["/bin/sh", "-c", f"{prefix} {' '.join(_quote_shell_arg(service, arg) for arg in argv)}"]


def _refer_to_secrets_in_script(service: ImportedService, script: str) -> str:
    """Replace each secret in a shell script with a variable that expands at its position."""

    def replace_secret(match: re.Match[str]) -> str:
        name = _env_var_for_secret(service, match[0], match[1])
        variable = f"${{{name}}}" if re.match(r"\w", script[match.end() :]) else f"${name}"
        before = _CLOSED_QUOTES_RE.sub("", script[: match.start()])
        is_single_quoted = re.match(r"""[^"]*'""", before)
        return f"'\"{variable}\"'" if is_single_quoted else variable

    return SECRET_PLACEHOLDER_RE.sub(replace_secret, script)


_CLOSED_QUOTES_RE = re.compile(r"""\\.|'[^']*'|"(?:[^"\\]|\\.)*"|(?:^|\s)#.*""")
"""Escapes, complete quoted strings and comments of a shell script."""


def _extract_arg_passwords(service: ImportedService, argv: list[str], name: str) -> list[str]:
    """Replace passwords in arguments with placeholders, including a value that follows
    its option.
    """
    origin = service.secret_origin(
        service.get_yaml_node("healthcheck", "test")
        if name == "healthcheck"
        else service.get_yaml_node("command") or service.get_yaml_node("entrypoint")
    )
    joined_args = _ARG_SEPARATOR.join(argv)
    return service.project.secrets.extract_passwords(
        service.block.label, joined_args, origin
    ).split(_ARG_SEPARATOR)


def _quote_shell_arg(service: ImportedService, arg: str) -> str:
    """Quote an argument for a shell, replacing each secret with an environment variable."""
    parts = []
    offset = 0
    for match in SECRET_PLACEHOLDER_RE.finditer(arg):
        parts += [
            shlex.quote(arg[offset : match.start()]) if match.start() > offset else "",
            f'"${_env_var_for_secret(service, match[0], match[1])}"',
        ]
        offset = match.end()
    rest = arg[offset:]
    return "".join(parts) + (shlex.quote(rest) if rest or not parts else "")


def _env_var_for_secret(service: ImportedService, placeholder: str, name: str) -> str:
    """Return the environment variable that carries a secret, adding one if necessary."""
    env = next((block for block in service.block.blocks if block.kind == "env"), None)
    if env is None:
        env = ManifestOutputBlock("env")
        service.block.blocks.append(env)
    for key, value in env.attributes.items():
        if value == placeholder and re.fullmatch(r"\w+", key):
            return key
    key = re.sub(r"\W", "_", name).upper()
    while key in env.attributes:
        key += "_ARG"
    env.attributes[key] = placeholder
    return key


_USER_RE = re.compile(r"[\w.-]+(:[\w.-]+)?")


def convert_runtime_options(service: ImportedService) -> None:
    """Convert the user, host name, security options, devices, tmpfs mounts and resource limits."""
    block = service.block
    if _USER_RE.fullmatch(PLACEHOLDER_RE.sub("x", service.get_setting_text("user"))):
        block.attributes["user"] = service.get_setting_text("user")
    elif user := service.get_setting_text("user"):
        block.add_todo(
            f"could not convert the user {replace_placeholders_with_readable_text(user)}. Set it "
            "explicitly, such as user = "
            '"1000:1000".'
        )
    if groups := service.get_setting_strings("group_add"):
        block.attributes["groups"] = list(dict.fromkeys(groups))
    _convert_hostname(service)
    if service.get_setting_text("pull_policy") == "always" or service.is_setting_enabled(
        "build", "pull"
    ):
        block.attributes["pull"] = "always"
    if directory := service.get_setting_text("working_dir"):
        block.attributes["workdir"] = directory
    for name in ("read_only", "init", "privileged"):
        if service.is_setting_enabled(name):
            block.attributes[name] = True
    for option in service.get_setting_strings("security_opt"):
        if re.fullmatch(r"no-new-privileges([:=]true)?", option):
            block.attributes["no_new_privileges"] = True
        elif re.fullmatch(r"seccomp[:=]unconfined", option):
            block.attributes["seccomp"] = "unconfined"
        elif not re.fullmatch(r"no-new-privileges[:=]false", option):
            block.add_todo(
                f"security_opt {replace_placeholders_with_readable_text(option)} is not converted."
            )
    for compose_key, attribute in (
        ("cap_add", "capabilities"),
        ("cap_drop", "drop_capabilities"),
        ("devices", "devices"),
    ):
        if names := service.get_setting_strings(compose_key):
            block.attributes[attribute] = list(dict.fromkeys(names))
    if directories := [
        item.split(":")[0].rstrip("/") for item in service.get_setting_strings("tmpfs")
    ]:
        block.attributes["tmpfs"] = list(dict.fromkeys(directories))
    for mount in service.get_setting_strings("tmpfs"):
        path, _, options = mount.partition(":")
        add_tmpfs_todo(service, path, options)
    if size := convert_docker_size(service.get_setting_text("shm_size")):
        block.attributes["shm_size"] = size
    _convert_ulimits_and_hosts(service)
    _convert_sysctls(service)
    _convert_resources(service)


def _convert_hostname(service: ImportedService) -> None:
    """Convert `hostname`. RabbitMQ always gets one, because it stores its data under that name."""
    raw = ".".join(
        item
        for item in (service.get_setting_text("hostname"), service.get_setting_text("domainname"))
        if item
    )
    name = raw or (service.block.label if image_base_name(service.base) == "rabbitmq" else "")
    if (
        not name
        or PLACEHOLDER_RE.search(name)
        or service.replicas > 1
        or is_global_mode_service(service)
    ):
        return
    parts = (re.sub(r"[^A-Za-z0-9]+", "-", part).strip("-") for part in name[:64].split("."))
    hostname = ".".join(part for part in parts if part)
    if not hostname:
        return
    if hostname != name:
        service.block.add_comment(
            f"The original hostname {name} is not a valid host name.", "hostname"
        )
    service.block.attributes["hostname"] = hostname


_DEFAULT_CPU_PERIOD_US = 100_000


def _convert_resources(service: ImportedService) -> None:
    """Convert the CPU reservation and the CPU and memory limits."""
    resources = ("deploy", "resources")
    cpu_limit = _parse_cores(
        service.get_setting_text(*resources, "limits", "cpus") or service.get_setting_text("cpus")
    )
    quota, period = (service.get_setting_text(key) for key in ("cpu_quota", "cpu_period"))
    if not cpu_limit and quota.isdecimal():
        period_us = (int(period) if period.isdecimal() else 0) or _DEFAULT_CPU_PERIOD_US
        cpu_limit = _parse_cores(str(Decimal(quota) / period_us))
    cpu_reserved = _parse_cores(service.get_setting_text(*resources, "reservations", "cpus"))
    if cpu_reserved:
        service.block.attributes["cpu"] = min(cpu_reserved, cpu_limit or cpu_reserved)
    if cpu_limit:
        service.block.attributes["cpu_max"] = cpu_limit
    _convert_memory(service)


def _convert_memory(service: ImportedService) -> None:
    """Convert the memory reservation and limit. Without a limit, allow a generous `memory_max`."""
    resources = ("deploy", "resources")
    block = service.block
    limit, reserved = (
        convert_docker_size(
            service.get_setting_text(*resources, kind, "memory") or service.get_setting_text(key),
            4_000_000,
        )
        for kind, key in (("limits", "mem_limit"), ("reservations", "mem_reservation"))
    )
    if limit:
        is_below_limit = reserved and _size_bytes(reserved) < _size_bytes(limit)
        block.attributes |= (
            {"memory": reserved, "memory_max": limit} if is_below_limit else {"memory": limit}
        )
        return
    if reserved := reserved or service.known.memory:
        block.attributes["memory"] = reserved
    add_default_memory_max(block, max(_size_bytes(reserved or "0"), _java_heap_bytes(service)))


def _java_heap_bytes(service: ImportedService) -> int:
    """Return the largest heap that an `-Xmx` option in the service's settings allows, or 0."""
    texts = [*filter(None, service.variables.values()), *service.get_setting_strings("command")]
    heaps = re.findall(r"-Xmx(\d{1,6})([mMgG])\b", " ".join(texts))
    return max((_size_bytes(f"{number}{unit.upper()}i") for number, unit in heaps), default=0)


def _size_bytes(size: str) -> int:
    """Return the number of bytes in a manifest size such as `512M` or `2Gi`."""
    number = size.rstrip("KMGi")
    unit = size.removeprefix(number)
    base: int = 1024 if unit.endswith("i") else 1000
    return int(int(number) * base ** ("", "K", "M", "G").index(unit[:1]))


def add_default_memory_max(block: ManifestOutputBlock, reserved_bytes: int = 0) -> None:
    """Give a container without a known limit 2G, or twice its reservation if that is more."""
    block.attributes["memory_max"] = f"{max(2, -(-2 * reserved_bytes // 10**9))}G"
    block.add_comment(
        "A guess at the limit. Only `memory` is reserved; see `mill top`.", "memory_max"
    )


def _convert_sysctls(service: ImportedService) -> None:
    """Convert the `sysctls` (kernel parameters) that affect only the container, and list the others
    in a comment.
    """
    block = ManifestOutputBlock("sysctls")
    for name, value in service.get_setting_mapping("sysctls").items():
        if value and is_namespaced_sysctl(name) and not PLACEHOLDER_RE.search(value):
            block.attributes[name] = " ".join(value.split())
        elif is_namespaced_sysctl(name):
            service.block.add_todo(f"the sysctl {name} has no value. Set it in a `sysctls` block.")
        else:
            service.block.add_todo(
                f"the sysctl {replace_placeholders_with_readable_text(name)} applies to the whole "
                "machine. Set it on the nodes."
            )
    if block.attributes:
        service.block.blocks.append(block)


def _parse_cores(text: str) -> Decimal | None:
    """Parse a number of cores. Return None if it is invalid, or zero, which means no limit."""
    try:
        if Decimal(text) <= 0:
            return None
    except InvalidOperation:
        return None
    cores = min(max(Decimal(text), Decimal("0.01")), Decimal(1024))
    return cores.quantize(Decimal("0.001")).normalize() + 0


def means_no_limit(text: str) -> bool:
    """Return True for the values by which Docker disables a limit: zero in any unit, and -1."""
    return re.fullmatch(r"-1|0+(\.0*)?\s*[a-z]{0,3}", text.lower()) is not None


def convert_docker_size(text: str, min_bytes: int = 1) -> str:
    """Convert a Docker size such as `512m` to `512Mi` (Docker's units are binary). Return "" if
    invalid, or zero, which means that it is not set.
    """
    match = re.fullmatch(r"(\d+(?:\.\d+)?)\s*([bkmgt]?)i?b?", text.strip().lower())
    if not match or not Decimal(match[1]):
        return ""
    size = int(Decimal(match[1]) * 1024 ** "bkmgt".index(match[2] or "b"))
    size = max(size, min_bytes)
    for unit, power in (("Gi", 3), ("Mi", 2), ("Ki", 1)):
        if size and size % 1024**power == 0:
            return f"{size // 1024**power}{unit}"
    return str(size)


def _convert_ulimits_and_hosts(service: ImportedService) -> None:
    """Convert `ulimits` and `extra_hosts` to blocks."""
    ulimits_node = service.get_yaml_node("ulimits")
    limits = ManifestOutputBlock("ulimits")
    for name, value in (
        ulimits_node.entries.items() if isinstance(ulimits_node, YamlMapping) else ()
    ):
        if not name.isalpha() or not name.isascii():
            continue
        if isinstance(value, YamlScalar) and re.fullmatch(r"-?\d+", value.text or ""):
            limits.attributes[name] = _convert_ulimit(value.text or "")
        elif isinstance(value, YamlMapping):
            numbers = {
                key: item
                for key, item in scalar_entries(value).items()
                if re.fullmatch(r"-?\d+", item)
            }
            soft = numbers.get("soft")
            hard = numbers.get("hard")
            same = soft == hard or not soft or not hard
            limits.attributes[name] = (
                _convert_ulimit(soft or hard or "-1")
                if same
                else f"{_convert_ulimit(soft or '')}:{_convert_ulimit(hard or '')}"
            )
    hosts = ManifestOutputBlock("hosts")
    for name, address in service.get_setting_mapping("extra_hosts").items():
        _convert_extra_host(service, hosts, name, address or "")
    service.block.blocks += [item for item in (limits, hosts) if item.attributes]


def _convert_ulimit(text: str) -> int | str:
    return "unlimited" if text.startswith("-") else int(text)


def _convert_extra_host(
    service: ImportedService, hosts: ManifestOutputBlock, name: str, address: str
) -> None:
    if address == "host-gateway":
        value_lists = (service.variables.values(), service.get_setting_strings("command"))
        if not any(name in (item or "") for values in value_lists for item in values):
            return
        service.block.add_todo(
            f"{name} referred to the Docker host (extra_hosts: host-gateway). Use "
            "the machine's IP address instead, or run that program as a service."
        )
    elif re.fullmatch(r"[\w.-]+", name) and address:
        hosts.attributes[name] = address.strip("[]")


# Converting Compose's `build` to a `build` block.


_BUILD_ARG_NAME_RE = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,255}")
_UNSUPPORTED_BUILD_OPTIONS = ("additional_contexts", "dockerfile_inline", "ssh")


def convert_build(service: ImportedService) -> ManifestOutputBlock | None:
    """Convert `build` to a block, or return None if its inputs are outside the manifest's
    directory.
    """
    context = service.get_setting_text("build", "context")
    directory = posixpath.normpath(posixpath.join(service.project.wishes.folder, context or "."))
    dockerfile = service.get_setting_text("build", "dockerfile")
    if (
        "://" in context
        or context.startswith("git@")
        or _is_outside_directory(directory)
        or _is_outside_directory(posixpath.normpath(dockerfile or "."))
        or PLACEHOLDER_RE.search(context)
    ):
        return None
    block = ManifestOutputBlock("build")
    if directory != ".":
        block.attributes["context"] = directory
    if dockerfile and dockerfile != "Dockerfile":
        block.attributes["dockerfile"] = posixpath.normpath(dockerfile)
    if target := service.get_setting_text("build", "target"):
        block.attributes["target"] = target
    dotenv = service.project.given
    add_build_args(
        block,
        {
            name: dotenv.get(name) if value is None else value
            for name, value in service.get_setting_mapping("build", "args").items()
        },
    )
    for name in _UNSUPPORTED_BUILD_OPTIONS:
        if service.get_yaml_node("build", name) is not None:
            block.add_todo(
                f"the build option {name} is not supported. Configure it in the Dockerfile "
                "if possible."
            )
    if service.get_yaml_node("build", "secrets") is not None:
        block.add_todo(
            "the build uses secrets. Create them with `mill secret set`, and list them in "
            "`secrets`."
            + (
                " Also list them in `global_secrets`; their names get no suffix."
                if service.project.names.name
                else ""
            )
        )
    return block


def add_build_args(block: ManifestOutputBlock, values: Mapping[str, str | None]) -> None:
    """Add build arguments to a block, with a TODO in place of each unknown or secret value."""
    args = ManifestOutputBlock("args")
    for name, value in values.items():
        if (
            value is None
            or PLACEHOLDER_RE.search(value)
            or looks_like_secret_variable(name, value)
            or contains_password(value)
            or not _BUILD_ARG_NAME_RE.fullmatch(name)
        ):
            block.add_todo(
                f"the build argument {name} could not be imported. Set it in `args`; if it "
                "is a secret, list it in `secrets` and read it with RUN --mount=type=secret."
            )
        else:
            args.attributes[name] = value
    if args.attributes:
        block.blocks.append(args)


def _is_outside_directory(path: str) -> bool:
    return path.startswith(("/", "~")) or path.split("/", maxsplit=1)[0] == ".."


# Compose-compatible `${VAR:-default}` interpolation and `.env` parsing.


_VARIABLE_NAME_RE = re.compile(r"[A-Za-z_][A-Za-z0-9_]*")
MAX_INTERPOLATION_DEPTH = 10

VariableLookup = Callable[[str], str | None]
"""A function that returns a variable's value, or None if it is unset."""


def interpolate_variables(
    text: str,
    lookup: VariableLookup,
    on_unset: Callable[[str], str],
    on_default: Callable[[str, str], str] = lambda _, default: default,
    depth: int = 0,
) -> str:
    """Interpolate variables as Compose does. `on_unset` supplies the text for a variable without a
    value, and `on_default` for one that takes its default.
    """
    if "$" not in text or depth > MAX_INTERPOLATION_DEPTH:
        return text
    parts = []
    offset = 0
    while (dollar := text.find("$", offset)) >= 0:
        parts.append(text[offset:dollar])
        next_char = text[dollar + 1 : dollar + 2]
        if next_char == "$":
            parts.append("$")
            offset = dollar + 2
        elif next_char == "{" and (end := _find_closing_brace(text, dollar + 1)) > 0:
            inner = text[dollar + 2 : end]
            parts.append(_expand_braced_variable(inner, lookup, on_unset, on_default, depth))
            offset = end + 1
        elif name := _VARIABLE_NAME_RE.match(text, dollar + 1):
            value = lookup(name[0])
            parts.append(on_unset(name[0]) if value is None else value)
            offset = name.end()
        else:
            parts.append("$")
            offset = dollar + 1
    return "".join(parts) + text[offset:]


def _find_closing_brace(text: str, start: int) -> int:
    """Return the index of the brace that closes the one at `start`, or -1."""
    depth = 0
    for offset in range(start, len(text)):
        depth += {"{": 1, "}": -1}.get(text[offset], 0)
        if depth == 0:
            return offset
    return -1


def _expand_braced_variable(
    inner: str,
    lookup: VariableLookup,
    on_unset: Callable[[str], str],
    on_default: Callable[[str, str], str],
    depth: int,
) -> str:
    name = _VARIABLE_NAME_RE.match(inner)
    if name is None:
        return "${" + inner + "}"
    value = lookup(name[0])
    modifier = inner[name.end() :]
    if not modifier:
        return on_unset(name[0]) if value is None else value
    operator = modifier[1:2] if modifier[0] == ":" else modifier[0]
    fallback = modifier[2:] if modifier[0] == ":" else modifier[1:]
    missing = value is None or (modifier[0] == ":" and value == "")
    if operator == "+":
        return (
            ""
            if missing
            else interpolate_variables(fallback, lookup, on_unset, on_default, depth + 1)
        )
    if not missing:
        return value or ""
    if operator == "-":
        default = interpolate_variables(fallback, lookup, on_unset, on_default, depth + 1)
        return on_default(name[0], default)
    return on_unset(name[0])


_ESCAPE_RE = re.compile(r"\\(?:([abcfnrtv$\"\\])|0([0-7]{1,3}))")
_ESCAPES = {
    "a": "\a",
    "b": "\b",
    "c": "\\c",
    "f": "\f",
    "n": "\n",
    "r": "\r",
    "t": "\t",
    "v": "\v",
    "$": "$$",
    '"': '"',
    "\\": "\\",
}


def parse_dotenv(
    text: str, external: VariableLookup = lambda _: None, fallback: VariableLookup = lambda _: None
) -> dict[str, str]:
    """Parse a `.env` file as Compose does.

    References resolve through `external` first, then this file, then `fallback` (earlier files). A
    name without a value takes its value from `external`.
    """
    variables: dict[str, str] = {}

    def lookup(name: str) -> str | None:
        value = external(name)
        return variables.get(name, fallback(name)) if value is None else value

    for line in split_env_lines(text.replace("\r\n", "\n")):
        if not line.separator:
            if not line.value and (inherited := external(line.name)) is not None:
                variables[line.name] = inherited
            continue
        value = line.value.replace(f"\\{line.quote}", line.quote) if line.quote else line.value
        if line.quote == '"':
            value = _ESCAPE_RE.sub(_decode_escape, value)
        if line.quote != "'":
            value = interpolate_variables(value, lookup, lambda _: "")
        variables[line.name] = value
    return variables


def _decode_escape(match: re.Match[str]) -> str:
    return _ESCAPES[match[1]] if match[1] else chr(int(match[2], 8) & 0xFF)


class VariableInterpolator:
    """Substitutes variables in a Compose service's definition from `.env` and their defaults. Unset
    names become manifest variables or secrets.
    """

    def __init__(self, project: ProjectImportContext) -> None:
        self.project = project
        self.aliases = _find_aliases(project.beside.read_text(".env") or "")

    def interpolate(self, definition: YamlMapping, owner: str) -> YamlMapping:
        """Return a service's definition with all values interpolated."""
        entries = {
            key: _interpolate_node(node, partial(self._interpolate_text, owner, key))
            for key, node in definition.entries.items()
        }
        return YamlMapping(entries, definition.line, definition.tag)

    def _interpolate_text(self, owner: str, key: str, text: str) -> str:
        """Interpolate a text below the service's top-level `key`."""
        given = self.project.given
        secrets = self.project.secrets

        def lookup(name: str) -> str | None:
            self.project.interpolated.setdefault(owner, set()).add(name)
            value = given.get(name, "." if name == "PWD" and key in _PATH_KEYS else None)
            if value is not None and looks_like_secret_variable(name, value):
                original = self.aliases.get(name, name)
                return secrets.placeholder_for_variable(
                    owner, original if given.get(original) == value else name, value
                )
            return value

        def on_unset(name: str) -> str:
            if recipe := coolify.describe_random_variable(name):
                return secrets.placeholder_for_random_variable(owner, name, *recipe)
            if may_be_secret_variable(name):
                return secrets.placeholder_for_variable(owner, name, None)
            return variable_placeholder(name)

        def on_default(name: str, value: str) -> str:
            if key in _KEYS_WITH_SECRETS and looks_like_secret_variable(name, value):
                return secrets.placeholder_for_variable(owner, name, value, is_default=True)
            return value

        return interpolate_variables(text, lookup, on_unset, on_default)


_PATH_KEYS = ("volumes", "build", "env_file", "configs", "secrets")
"""The keys in which the shell's `$PWD` is the project's directory."""
_KEYS_WITH_SECRETS = ("environment", "command", "entrypoint", "healthcheck", "configs")
_SINGLE_VARIABLE_RE = re.compile(r"(?:[\w.-]+=)?(?:\$(\w+)|\$\{(\w+)(?::?[-?][^${}]*)?\})")
"""A value that is one variable, also as an item `NAME=${VARIABLE}` of a list."""


def _interpolate_node(node: YamlNode, fill: Callable[[str], str]) -> YamlNode:
    match node:
        case YamlScalar():
            if not node.text or "$" not in node.text:
                return node
            single = _SINGLE_VARIABLE_RE.fullmatch(node.text)
            variable = (single[1] or single[2]) if single else ""
            return msgspec.structs.replace(
                node, text=fill(node.text), plain=False, variable=variable
            )
        case YamlSequence():
            return YamlSequence(
                tuple(_interpolate_node(item, fill) for item in node.items), node.line, node.tag
            )
        case YamlMapping():
            return YamlMapping(
                {
                    key: item
                    if key == "content" and coolify.is_inline_file_mount(node)
                    else _interpolate_node(item, fill)
                    for key, item in node.entries.items()
                },
                node.line,
                node.tag,
            )
        case _:
            assert_never(node)
