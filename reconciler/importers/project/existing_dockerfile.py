"""Detect an app from the project's own Dockerfile."""

from __future__ import annotations

import posixpath
import re
import shlex
from collections.abc import Iterator

from reconciler.importers.manifest_writer import TODO_PREFIX
from reconciler.importers.project.copied_sources import find_missing_sources
from reconciler.importers.project.detected_app import DOCKERFILE_HEADER, DetectedApp
from reconciler.importers.project.directory import ProjectDirectory, list_project_root, read_code
from reconciler.importers.project.exposed_ports import choose_port
from reconciler.importers.project.languages.ruby import read_rails_settings
from reconciler.importers.project.procfiles import add_exec, read_procfile

_NO_SHELL_RE = re.compile(r"(?is)\bFROM\s+(scratch\s|\S*distroless)(?!.*\n\s*FROM\s)")
_IMAGE_WITH_BASH_RE = re.compile(
    r"(docker\.io/)?(library/)?(buildpack-deps|debian|golang|node|php|python|ruby|ubuntu|oven/bun"
    r"|heroku/heroku)([:@](?!.*(alpine|distroless|\$)).*)?"
)
_PORT_OPTION_RE = re.compile(r"(?:--port[= ]|(?:--bind|-b)[= ][\d.]*:)(\d+)\b[^;&|]*$")
_PORT_80_IMAGES = ("caddy", "httpd", "nginx")
_INTERPRETER_IMAGES = ("alpine", "bun", "debian", "golang", "node", "python", "ruby", "ubuntu")
"""The default command of these images is a prompt, which exits at once."""


def detect_app_from_dockerfile(directory: ProjectDirectory, name: str = "") -> DetectedApp | None:
    """Detect an app from its existing Dockerfile, which takes precedence over other detectors."""
    name = name or next(
        (
            candidate
            for candidate in ("Dockerfile", "Containerfile")
            if candidate in list_project_root(directory)
        ),
        "",
    )
    if not name:
        return None
    text = _read_expanded(directory, name)
    instructions = _final_stage_instructions(text)
    base = _final_base_image(text)
    (secret, assumption, health) = read_rails_settings(directory)
    port, port_todo = _find_port(text, instructions)
    port = port or (80 if base in _PORT_80_IMAGES else 0)
    command = _read_start_command(instructions)
    if not port and (option := _PORT_OPTION_RE.search(command)):
        port, port_todo = choose_port([option[1]], "", is_php_fpm=False)
    lacks_command = base in _INTERPRETER_IMAGES and not (
        command or "web" in read_procfile(directory)
    )
    # The PORT of a generated Dockerfile is only a default, which the code may ignore.
    is_generated = (directory.read_text(name) or "").startswith(DOCKERFILE_HEADER)
    is_port_default = is_generated and "EXPOSE" not in instructions and base not in _PORT_80_IMAGES
    port_guess = "" if port else f"the app listens on port 8080 or $PORT (the {name} has no EXPOSE)"
    return DetectedApp(
        description=f"uses the existing {name}",
        dockerfile_name=name,
        port=port or 8080,
        is_port_known=bool(port) and not is_port_default,
        is_static=base in _PORT_80_IMAGES,
        workdir="" if "$" in instructions.get("WORKDIR", "$") else instructions["WORKDIR"],
        entrypoint=instructions.get("ENTRYPOINT", ""),
        command=command,
        needs_init=base == "node",
        health_path=health,
        secrets=(secret,) if secret else (),
        port_guess=port_guess,
        notes=tuple(
            filter(
                None,
                (
                    port_guess,
                    assumption,
                    port_todo and TODO_PREFIX + port_todo,
                    f"{TODO_PREFIX}the {name} has no CMD. Add one, or set the service's `command`."
                    if lacks_command
                    else "",
                    *(TODO_PREFIX + todo for todo in list_missing_source_todos(directory, name)),
                    f"{TODO_PREFIX}the image has no `sh`: remove it from the Procfile's commands "
                    "in the manifest."
                    if read_procfile(directory).keys() - {"web"} and _NO_SHELL_RE.search(text)
                    else "",
                ),
            )
        ),
    )


def list_missing_source_todos(directory: ProjectDirectory, name: str) -> Iterator[str]:
    if missing := find_missing_sources(directory, _read_expanded(directory, name)):
        yield (
            f"the {name} copies {', '.join(missing)}, which is missing or ignored by git, and so "
            "is not uploaded. Create it in a stage of the build."
        )


def read_default_command(directory: ProjectDirectory, name: str) -> str:
    """Return a Dockerfile's CMD as a shell line, without its ENTRYPOINT, or ""."""
    instructions = _final_stage_instructions(_read_expanded(directory, name))
    instructions.pop("ENTRYPOINT", None)
    return _read_start_command(instructions)


def provides_bash(dockerfile: str) -> bool:
    """Return True if a Dockerfile's image is known to have bash."""
    text = _expand_variables(re.sub(r"\\[ \t]*\n", " ", dockerfile))
    last_stage = re.split(r"(?mi)^[ \t]*FROM\s", text)[-1]
    return bool(
        _IMAGE_WITH_BASH_RE.fullmatch(_final_stage_instructions(text).get("FROM", ""))
        or re.search(
            r"\b(apk|apt(-get)?)\s[^\n;&]*\b(add|install)\b[^\n;&]*\sbash(?![\w-])", last_stage
        )
    )


def _read_expanded(directory: ProjectDirectory, name: str) -> str:
    return _expand_variables(re.sub(r"\\[ \t]*\n", " ", read_code(directory, name)))


def _expand_variables(text: str) -> str:
    """Replace the variables that have a literal value, in the instructions that Docker expands."""
    values: dict[str, str] = {}

    def look_up(match: re.Match[str]) -> str:
        return values.get(match[1] or match[3]) or match[2] or match[0]

    lines = []
    for line in text.split("\n"):
        keyword, rest = (*line.split(None, 1), "", "")[:2]
        if keyword.upper() not in ("ARG", "ENV", "FROM", "EXPOSE", "WORKDIR", "COPY", "ADD"):
            lines.append(line)
            continue
        rest = re.sub(r"\$\{(\w+)(?::-([^}]*))?\}|\$(\w+)", look_up, rest)
        lines.append(f"{keyword} {rest}")
        if keyword.upper() in ("ARG", "ENV"):
            values |= re.findall(r"""(\w+)(?:=| +(?=[^=]*$))["']?([^\s"']{1,200})""", rest)
    return "\n".join(lines)


def _read_start_command(instructions: dict[str, str]) -> str:
    """Return ENTRYPOINT and CMD as one shell line. The JSON form counts as `exec`."""
    parts = [instructions[name] for name in ("ENTRYPOINT", "CMD") if name in instructions]
    words: list[str] = []
    for part in parts:
        is_json = part.startswith("[")
        items = re.findall(r'"((?:\\.|[^"\\])*)"', part)
        words += (
            [re.sub(r'\\(["\\])', r"\1", item) for item in items] if is_json else ["sh", "-c", part]
        )
    for shell, option, script in zip(words, words[1:], words[2:], strict=False):
        if shell.endswith("sh") and option == "-c":
            return add_exec(script) if shell.endswith("bash") else script
    return f"exec {shlex.join(words)}" if words else ""


def _final_stage_instructions(text: str) -> dict[str, str]:
    """Return some instructions of a Dockerfile's last stage, also inherited ones.

    EXPOSE holds the arguments of all such instructions, and FROM the image below all stages.
    """
    stages: dict[str, dict[str, str]] = {}
    stage: dict[str, str] = {}
    pattern = r"(?mi)^[ \t]*(FROM|WORKDIR|EXPOSE|ENTRYPOINT|CMD)[ \t]+(.*\S)"
    for word, rest in re.findall(pattern, text):
        match word.upper(), [part for part in rest.lower().split() if not part.startswith("--")]:
            case "FROM", [base, *alias]:
                stage = stages["".join(alias[1:])] = dict(stages.get(base, {"FROM": base}))
            case "EXPOSE", ports:
                stage["EXPOSE"] = " ".join((stage.get("EXPOSE", ""), *ports))
            case "WORKDIR", _:
                path = posixpath.join(stage.get("WORKDIR", "/"), rest.strip("\"'"))
                stage["WORKDIR"] = posixpath.normpath(path)
            case keyword, _:
                stage[keyword] = rest
    return stage


def _final_base_image(text: str) -> str:
    """Return the bare name of the base image of a Dockerfile's last stage."""
    stages: dict[str, str] = {}
    base = ""
    for image, stage in re.findall(
        r"(?mi)^\s*FROM\s+(?:--\S+\s+)?(?:\S+/)?([\w.-]+)\S*(?:\s+AS\s+(\S+))?", text
    ):
        base = stages.get(image, image)
        stages[stage] = base
    return base


def _find_port(text: str, instructions: dict[str, str]) -> tuple[int, str]:
    """Return the port from a Dockerfile's EXPOSE or ENV PORT, or 0, and a TODO or ""."""
    exposed = instructions.get("EXPOSE", "").partition("#")[0].replace('"', "").split()
    variables = re.findall(r"""(?mi)^\s*ENV\s+(?:.*\s)?PORT[= ]["']?(\d+)""", text)
    is_php_fpm = "fpm" in instructions.get("FROM", "")
    return choose_port(exposed, variables[-1] if variables else "", is_php_fpm=is_php_fpm)
