"""Decide whether a service runs the server of its well-known image, and on which port.

A backup loop or a cron container often uses a database's image. A probe of the image's port would
then fail the whole deploy.
"""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator, Mapping

from reconciler.importers.compose.dockerfiles import (
    dockerfile_base_images,
    read_copied_files,
    read_default_command,
)
from reconciler.importers.compose.mounts import read_mounted_files_by_target
from reconciler.importers.known_ports import DATASTORE_PORTS
from reconciler.importers.manifest_writer import ImportedService, ServerVerdict
from reconciler.language.known_images import KnownImage, image_base_name, lookup_image_defaults

_COMMAND_SEPARATOR_RE = re.compile(r"[;&|\n]")
_WRAPPER_RE = re.compile(
    r"""(?:(?:\S*/)?(?:(?:ba|a|da)?sh|exec|env|tini|dumb-init|nice|numactl|nohup|sudo|if|then|else
    |do|while|until|!|(?:gosu|su-exec|su|runuser)\s+(?:-\S*\s+)*\S+)\s+(?:-\S*\s+)*|\w+=\S*\s*)*""",
    re.VERBOSE,
)
"""The words before a program that only start it."""
_ENTRYPOINT_RE = re.compile(r".*entry-?point(\.sh)?|run\.sh")
_LAUNCHER_RE = re.compile(r".*\.(sh|bash|py)|supervisord|s6-.*|runsvdir|init|pg_ctl|\$.*")
"""Programs that may leave a server running."""
_DATABASE_CLIENT_RE = re.compile(
    r"pg_dump(all)?|pg_isready|pg_restore|psql|(mysql|mariadb)(-?(dump|admin))?|\w+-cli|mongo(dump|sh)?"
    r"|rabbitmqadmin|mc|kafka-topics(\.sh)?|sqlcmd|etcdctl|crond?"
)
_SERVER_WORD_RE = re.compile(r"\b(serve|server|start|apache2|php-fpm|run)\b")
_SERVER_ALIASES = {
    3306: r"(mysql|mariadb)d([-_]safe)?",
    5432: r"postmaster|patroni",
    6379: r"(redis|valkey|keydb)(-stack)?-server",
}
_MAX_SCRIPT_DEPTH = 3


def find_server_image(service: ImportedService) -> tuple[str, KnownImage]:
    """Return the name and defaults of the service's image, or else of the one it is built from."""
    if service.known.port or not (bases := dockerfile_base_images(service)):
        return image_base_name(service.base), service.known
    return image_base_name(bases[-1]), lookup_image_defaults(bases[-1])


def _read_command(service: ImportedService) -> str:
    """Return the entrypoint and the command, from the Compose file or else from the Dockerfile."""
    entrypoint, command = read_default_command(service)
    if service.get_yaml_node("entrypoint") is not None:
        entrypoint = " ".join(service.get_setting_strings("entrypoint"))
        command = ""
    return f"{entrypoint} {' '.join(service.get_setting_strings('command')) or command}".strip()


def _read_own_files(service: ImportedService) -> dict[str, str | None]:
    return {**read_copied_files(service), **read_mounted_files_by_target(service)}


def judge_image_server(service: ImportedService) -> ServerVerdict:
    """Return whether the service's command starts the server of its image.

    It does if it is the image's own, has only options, or starts the server as a program. Scripts
    of the project are followed.
    """
    (image, defaults), command = find_server_image(service), _read_command(service)
    if not (defaults.port and command) or command.startswith("-"):
        return "yes"
    scripts = {posixpath.basename(path): text for path, text in _read_own_files(service).items()}
    commands = list(_expand_commands(command, scripts))
    names = "|".join(map(re.escape, filter(None, (defaults.program, image))))
    server = _SERVER_ALIASES.get(defaults.port, rf"({names})[\w-]*(d|server|-start\.sh)")
    programs = [
        program
        for program, _ in commands
        if not _DATABASE_CLIENT_RE.fullmatch(program)  # `mysql` is also the name of an image
    ]
    if any(re.fullmatch(f"{names}|{server}|-.*", program) for program in programs):
        return "yes"
    has_launcher = any(map(_LAUNCHER_RE.fullmatch, programs))
    has_client = len(programs) < len(commands)
    if defaults.port in DATASTORE_PORTS:
        return "unknown" if has_launcher or not (defaults.program or has_client) else "no"
    if not has_client and any(
        _SERVER_WORD_RE.search(f"{program} {rest}") or re.search(names, program)
        for program, rest in commands
    ):
        return "yes"
    return "unknown" if has_launcher and not service.known.port else "no"


def _expand_commands(
    script: str, scripts: Mapping[str, str | None], depth: int = 0
) -> Iterator[tuple[str, str]]:
    """Yield the program and the arguments of each command; "-" is the image's default."""
    script = re.sub(r"(?m)^\s*#.*|\\\r?\n|\$\([^()]*\)|[\"'()]", "", script)
    for command in _COMMAND_SEPARATOR_RE.split(script):
        words = _WRAPPER_RE.sub("", " ".join(command.split()), count=1)
        path, _, arguments = words.partition(" ")
        program = path if path.startswith("-") else posixpath.basename(path)
        text = scripts.get(program)
        if depth < _MAX_SCRIPT_DEPTH and text:
            others = {name: item for name, item in scripts.items() if name != program}
            text = text.replace("$@", arguments).replace("${@}", arguments)
            yield from _expand_commands(text, others, depth + 1)
        elif depth < _MAX_SCRIPT_DEPTH and _ENTRYPOINT_RE.fullmatch(program):
            # The image's own entrypoint passes options to the server, and runs anything else.
            yield from _expand_commands(arguments or "-", scripts, depth + 1)
        elif program and (command == script or not program.startswith("-")):
            yield program, arguments


# The port that the server's configuration sets.

_ADDRESS = r"""["']?(?!127\.|localhost|\[::1\])(?:(?:[\w.*]*|\[::\]):)?(\d{2,5})\b(?![.\d]| udp)"""
_PORT_OPTION_RE = re.compile(
    r"(?:^|\s)(?:--(?:(?:http-|tls-)?port|(?:web\.listen-)?address|listen)[= ]|-c ?port=)"
    + _ADDRESS
)
_SHORT_PORT_OPTION_RE = re.compile(r"(?:^|\s)-[pP] (\d{2,5})\b")
_LISTEN_SETTING_RE = re.compile(
    r"(?im)(?:(?:^|[{;])[ \t]*(?:listen(?:er)?|(?:http|server|http_listen|client)[._]?port)"
    rf"[ \t]*[ \t=:][ \t]*|^(?=:\d)){_ADDRESS}"
)
_PORT_SETTING_RE = re.compile(rf"(?im)^[ \t]*(?:tls-|net\.)?port[ \t]*[ \t=:][ \t]*{_ADDRESS}")
"""Only for databases: in other programs' files, `port` is as often that of another server."""
_CONFIG_PATH_RE = re.compile(
    r"(?!.*initdb\.d/).*(\.(conf|cnf|cfg|ini|ya?ml|properties|template)|/Caddyfile"
    r"|/(conf\.d|sites-\w+|templates)(/[^/.]*)?)|/etc/(nginx|caddy|redis|mysql)"
)
_PROGRAMS_WITHOUT_DEFAULT_CONFIG = ("redis-server", "valkey-server", "postgres", "mongod")
"""These read a mounted file only if the command names it."""


def find_configured_ports(service: ImportedService) -> list[int]:
    """Return the ports that the command, a variable or a configuration file gives the server."""
    (image, defaults), command = find_server_image(service), _read_command(service)
    is_datastore = defaults.port in DATASTORE_PORTS
    variable = {5432: "PGPORT", 3306: "MYSQL_TCP_PORT"}.get(defaults.port, "")
    texts = _PORT_OPTION_RE.findall(command)
    texts += _SHORT_PORT_OPTION_RE.findall(command) if is_datastore else []
    texts += [
        service.variables.get(key) or "" for key in (variable, f"{image.upper()}_PORT_NUMBER")
    ]
    if not any(texts):
        for text in _read_config_files(service).values():
            expanded = re.sub(
                r"\$\{(\w+)\}", lambda match: service.variables.get(match[1]) or "$", text or ""
            )
            expanded = re.sub(r"(?m)#.*", "", expanded)
            texts += _LISTEN_SETTING_RE.findall(expanded)
            texts += _PORT_SETTING_RE.findall(expanded) if is_datastore else []
    return [int(text) for text in texts if text.isdecimal() and 0 < int(text) < 65536]


def read_server_settings(service: ImportedService) -> str:
    """Return the server's command, its variables as NAME=VALUE, and its configuration files."""
    variables = (f"{name}={value}" for name, value in service.env.items())
    files = filter(None, _read_config_files(service).values())
    return "\n".join((_read_command(service), *variables, *files))


def find_unreadable_config(service: ImportedService) -> str:
    """Return the path of a configuration file that may set the port but cannot be read, or ""."""
    return next(
        (
            path
            for path, text in _read_config_files(service).items()
            if text is None or re.search(r"(?im)^\s*(listen|port)\s+\S*[${]", text)
        ),
        "",
    )


def _read_config_files(service: ImportedService) -> dict[str, str | None]:
    command = _read_command(service)
    needs_name = service.known.program in _PROGRAMS_WITHOUT_DEFAULT_CONFIG
    return {
        path: text
        for path, text in _read_own_files(service).items()
        if _CONFIG_PATH_RE.fullmatch(path)
        and (not needs_name or "bitnami" in path or posixpath.basename(path) in command)
    }
