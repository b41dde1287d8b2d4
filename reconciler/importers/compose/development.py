"""Recognize what a Compose file has for development, so that it does not become public."""

from __future__ import annotations

import posixpath
import re

from reconciler.importers.compose.dockerfiles import (
    build_context,
    dockerfile_base_images,
    read_default_command,
)
from reconciler.importers.compose.jobs import declared_dependencies
from reconciler.importers.compose.mounts import (
    has_source_code,
    is_directory_mount,
    is_source_file,
    read_mounts,
)
from reconciler.importers.development_servers import find_development_server
from reconciler.importers.gunicorn_workers import read_image_file
from reconciler.importers.known_ports import DATASTORE_PORTS
from reconciler.importers.manifest_writer import ImportedService, OmittedService
from reconciler.importers.project.directory import get_section, read_json_object
from reconciler.importers.yaml_loader import as_mapping, scalar_text
from reconciler.language.known_images import image_base_name

LANGUAGE_IMAGES = ("node", "bun", "deno", "python", "uv", "ruby", "golang", "php")
"""A service with such an image runs code that is mounted from the project."""
_PROXY_IMAGES = ("caddy", "haproxy", "httpd", "nginx", "nginx-unprivileged", "traefik")
_NAMES_BY_TOOL = {
    "database console": r"adminer\w*|php(my|pg|redis)admin|pgadmin\d?|pgweb|cloudbeaver|dbgate"
    r"|sqlpad|mongo-?(express|ku|client|gui)|redis-?(commander|insight)|dynamodb-admin|kafka-ui"
    r"|kafdrop|akhq|sqlite-web|whodb|(^|celery.*)flower(?!\S)|(prisma|drizzle-kit) studio",
    "mail catcher": r"mail(hog|pit|dev|catcher|crab|slurper|trap)|smtp4dev|inbucket|papercut"
    r"|greenmail|fake-?smtp",
}
_APP_DIRECTORIES = (".", "src", "app", "api", "backend", "server")
_CONSOLE_RE = re.compile(r"redis-stack(?!-server)|rabbitmq:.*management")
_DEBUG_RE = re.compile(r"(?i)((APP|DJANGO|FLASK)_)?DEBUG=(1|true|on|yes)")
_DEVELOPMENT_MODE_RE = re.compile(r"(APP|FLASK|NODE|RACK|RAILS)_ENV=dev(elopment)?")
_ASSET_PATH_RE = re.compile(r"(^|/)(static\w*|public|assets|media|uploads|dist)(/|$)")
_SETTINGS_FILE_RE = re.compile(r"(?i)settings|conf|secret|(?<![a-z])env")
"""Production mounts such files too, although they are written in a programming language."""
_DEVELOPMENT_NAME_RE = re.compile(r"(?i)(?<![a-z])dev(elopment)?(?![a-z])")


def select_for_production(
    services: list[ImportedService],
) -> tuple[list[ImportedService], tuple[OmittedService, ...]]:
    """Return the services to convert, and those to omit, as the option `development` says.

    Each converted service that is for development gets a TODO.
    """
    signs = {service.name: _find_development_sign(service) for service in services}
    is_development_file = any(signs.values())
    omitted: dict[str, str] = {}
    for service in services:
        mode = service.project.wishes.development
        tool = find_tool(f"{image_base_name(service.base)} {_describe_build(service)}")
        has_console = service.known.port in DATASTORE_PORTS and _CONSOLE_RE.search(service.base)
        tool = "database with a console" if has_console and not is_development_file else tool
        service.is_private = mode == "hide" or (
            mode == "omit" and bool(tool or is_development_file)
        )
        if is_development_file and mode == "omit":
            if reason := signs[service.name] or _find_reason_to_omit(service, tool, services):
                omitted[service.name] = reason
        elif tool:
            _add_tool_todo(service, tool)
        elif signs[service.name]:
            _add_development_todo(service, signs[service.name])
        elif _runs_project_code(service) and (name := _find_variable(service, _DEBUG_RE)):
            service.block.add_todo(f"{name} is on, so error pages may show secrets. Turn it off.")
    for service in services if omitted else ():
        if service.name not in omitted and (user := _find_used_service(service, list(omitted))):
            omitted[service.name] = f"depends on {user}"
    return [service for service in services if service.name not in omitted], tuple(
        _describe_omitted(service, omitted[service.name])
        for service in services
        if service.name in omitted
    )


def find_tool(names: str) -> str:
    """Return the kind of a developer's tool whose name is in a text, or ""."""
    for kind, pattern in _NAMES_BY_TOOL.items():
        if re.search(rf"(?i)(?<![a-z])({pattern})(?![a-z])", names):
            return kind
    return ""


def _find_variable(service: ImportedService, pattern: re.Pattern[str]) -> str:
    """Return the name of the first variable whose `NAME=VALUE` matches a pattern, or ""."""
    variables = service.get_setting_mapping("environment").items()
    return next((name for name, value in variables if pattern.fullmatch(f"{name}={value}")), "")


def _builds(service: ImportedService) -> bool:
    return service.get_yaml_node("build") is not None and service.known.port not in DATASTORE_PORTS


def _runs_project_code(service: ImportedService) -> bool:
    return _builds(service) or image_base_name(service.base) in LANGUAGE_IMAGES


def _describe_build(service: ImportedService) -> str:
    """Return the words that may reveal a tool that has no image of its own."""
    if not _runs_project_code(service):
        return ""
    images = map(image_base_name, dockerfile_base_images(service))
    return " ".join((service.name, *images, *service.get_setting_strings("command")[:4]))


def _find_development_sign(service: ImportedService) -> str:
    """Return what shows that a service is set up for development, as a predicate, or ""."""
    if service.known.port in DATASTORE_PORTS:
        return ""
    if server := find_development_server(_read_start_commands(service)):
        return f"runs the development server `{server}`"
    if _runs_project_code(service) and (name := _find_variable(service, _DEVELOPMENT_MODE_RE)):
        return f"sets {name} for development"
    if service.get_yaml_node("develop") is not None:
        return "has a `develop` section"
    for mount in read_mounts(service):
        path = posixpath.normpath(mount.source)
        # Other directories often extend a finished product, with plugins or jobs.
        if not _runs_project_code(service) and path not in _APP_DIRECTORIES:
            continue
        is_asset = _ASSET_PATH_RE.search(path) and not service.project.beside.has_file(
            f"{path}/index.php"
        )
        if is_directory_mount(service, mount):
            is_context = _builds(service) and path == build_context(service)
            is_code = is_context or has_source_code(service, path)
        else:
            is_code = is_source_file(service, path) and not _SETTINGS_FILE_RE.search(path)
        if is_code and not is_asset:
            return f"mounts the project's code at {mount.target}"
    for key in ("target", "dockerfile") if _builds(service) else ():
        if _DEVELOPMENT_NAME_RE.search(name := service.get_setting_text("build", key)):
            return f"builds the {'stage' if key == 'target' else 'file'} {name}"
    return ""


def _read_start_commands(service: ImportedService) -> str:
    """Return a service's command, and the unconditional lines of the scripts that it names."""
    entrypoint = " ".join(service.get_setting_strings("entrypoint"))
    command = " ".join(service.get_setting_strings("command"))
    if not entrypoint:
        entrypoint, default_command = read_default_command(service)
        command = command or default_command
    lines = [f"{entrypoint} {command}".strip()]
    if not _runs_project_code(service):
        return lines[0]
    files = service.project.beside
    context = build_context(service)
    package = read_json_object(files, posixpath.normpath(f"{context}/package.json"))
    for word in re.findall(r"[\w.:/-]+", lines[0]):
        lines.append(str(get_section(package, "scripts").get(word, "")))
        if word.endswith(".sh") or ("/" in word and "." not in posixpath.basename(word)):
            lines += re.findall(r"(?m)^\S.*", read_image_file(files, context, word))
    return "\n".join(lines)


def _find_reason_to_omit(
    service: ImportedService, tool: str, services: list[ImportedService]
) -> str:
    """Return why a service is not one that backs the app, or ""."""
    if tool:
        return f"is a {tool}"
    if _runs_project_code(service):
        return "runs the project's code"
    if service.base and any(
        other.base == service.base and _find_development_sign(other) for other in services
    ):
        return "has the app's image"
    return "is a proxy for the app" if image_base_name(service.base) in _PROXY_IMAGES else ""


def _find_used_service(service: ImportedService, names: list[str]) -> str:
    """Return the first of `names` that a service other than a database waits for or connects to."""
    if service.known.port in DATASTORE_PORTS:
        return ""
    settings = repr([service.get_yaml_node(key) for key in ("environment", "command")])
    for name in names:
        address = rf"//{re.escape(name)}(?![\w.-])|(?<![\w.-]){re.escape(name)}:\d"
        if name in declared_dependencies(service) or re.search(address, settings):
            return name
    return ""


def _describe_omitted(service: ImportedService, reason: str) -> OmittedService:
    is_app = _runs_project_code(service) and not reason.startswith("is a")
    variables = service.get_setting_mapping("environment") if is_app else {}
    mounts = {
        posixpath.normpath(mount.source): mount.target
        for mount in read_mounts(service)
        if is_directory_mount(service, mount)
    }
    ports = re.findall(r"(?m)\b([1-9]\d{0,3})$", "\n".join(service.get_setting_strings("ports")))
    env_files = [
        posixpath.normpath(path)
        for node in service.get_setting_list("env_file")
        if (path := scalar_text(as_mapping(node).entries.get("path", node)))
    ]
    return OmittedService(
        service.name,
        reason,
        build_context(service) if is_app else "",
        {name: value or "" for name, value in variables.items()},
        {path: target for path, target in mounts.items() if has_source_code(service, path)},
        int(ports[0]) if len(ports) == 1 else 0,
        tuple(path for path in env_files if service.project.beside.read_text(path) is None),
    )


def _add_tool_todo(service: ImportedService, tool: str) -> None:
    if service.is_private:
        service.block.add_todo(
            f"this is a {tool}, so it got no route. Remove it if the app does not need it, or "
            "reach it with `mill forward`."
        )
    else:
        service.block.add_todo(
            f"this is a {tool}, which must not be public. Remove any route to it, or protect that "
            "with `auth` or `allow`."
        )


def _add_development_todo(service: ImportedService, sign: str) -> None:
    step = "and then add a `route`" if service.is_private else "before it becomes public"
    service.block.add_todo(
        f"this service is set up for development: it {sign}. Give it the image, the command and "
        f"the settings for production, {step}."
    )
