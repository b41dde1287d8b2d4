"""Detect an app from the project's own Dockerfile."""

from __future__ import annotations

import posixpath
import re
import shlex

from reconciler.importers.manifest_writer import TODO_PREFIX
from reconciler.importers.project.copied_sources import find_missing_sources
from reconciler.importers.project.detected_app import DetectedApp
from reconciler.importers.project.directory import ProjectDirectory, list_project_root, read_code
from reconciler.importers.project.languages.ruby import read_rails_settings
from reconciler.importers.project.procfiles import add_exec, read_procfile

_NO_SHELL_RE = re.compile(r"(?is)\bFROM\s+(scratch\s|\S*distroless)(?!.*\n\s*FROM\s)")
_PORT_80_IMAGES = ("caddy", "httpd", "nginx")


def detect_app_from_dockerfile(directory: ProjectDirectory) -> DetectedApp | None:
    """Detect an app from its existing Dockerfile, which takes precedence over other detectors."""
    name = next(
        (
            candidate
            for candidate in ("Dockerfile", "Containerfile")
            if candidate in list_project_root(directory)
        ),
        "",
    )
    if not name:
        return None
    text = re.sub(r"\\[ \t]*\n", " ", read_code(directory, name))
    instructions = _final_stage_instructions(text)
    base, (secret, assumption, health) = _final_base_image(text), read_rails_settings(directory)
    port = _dockerfile_port(text) or (80 if base in _PORT_80_IMAGES else 0)
    return DetectedApp(
        description=f"uses the existing {name}",
        dockerfile_name=name,
        port=port or 8080,
        is_port_known=bool(port),
        is_static=base in _PORT_80_IMAGES,
        workdir="" if "$" in instructions.get("WORKDIR", "$") else instructions["WORKDIR"],
        entrypoint=instructions.get("ENTRYPOINT", ""),
        command=_read_start_command(instructions),
        needs_init=base == "node",
        health_path=health,
        secrets=(secret,) if secret else (),
        notes=tuple(
            filter(
                None,
                (
                    ""
                    if port
                    else f"the app listens on port 8080 or $PORT (the {name} has no EXPOSE)",
                    assumption,
                    f"{TODO_PREFIX}the {name} copies {', '.join(missing)}, which is missing or "
                    "ignored by git, and so is not uploaded. Create it in a stage of the build."
                    if (missing := find_missing_sources(directory, text))
                    else "",
                    f"{TODO_PREFIX}the image has no `sh`: remove it from the Procfile's commands "
                    "in the manifest."
                    if read_procfile(directory).keys() - {"web"} and _NO_SHELL_RE.search(text)
                    else "",
                ),
            )
        ),
    )


def _read_start_command(instructions: dict[str, str]) -> str:
    """Return ENTRYPOINT and CMD as one shell line. The JSON form counts as `exec`."""
    parts = [instructions[name] for name in ("ENTRYPOINT", "CMD") if name in instructions]
    words: list[str] = []
    for part in parts:
        is_json = part.startswith("[")
        words += re.findall(r'"((?:\\.|[^"\\])*)"', part) if is_json else ["sh", "-c", part]
    for shell, option, script in zip(words, words[1:], words[2:], strict=False):
        if shell.endswith("sh") and option == "-c":
            return add_exec(script) if shell.endswith("bash") else script
    return f"exec {shlex.join(words)}" if words else ""


def _final_stage_instructions(text: str) -> dict[str, str]:
    """Return the WORKDIR, ENTRYPOINT and CMD of a Dockerfile's last stage, also inherited ones."""
    stages: dict[str, dict[str, str]] = {}
    stage: dict[str, str] = {}
    for word, rest in re.findall(r"(?mi)^[ \t]*(FROM|WORKDIR|ENTRYPOINT|CMD)[ \t]+(.*\S)", text):
        match word.upper(), [part for part in rest.lower().split() if not part.startswith("--")]:
            case "FROM", [base, *alias]:
                stage = stages["".join(alias[1:])] = dict(stages.get(base, {}))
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


def _dockerfile_port(text: str) -> int:
    """Return the port from a Dockerfile's EXPOSE or ENV PORT, or 0."""
    ports = re.findall(r"(?mi)^\s*EXPOSE\s+(\d+)", text) or re.findall(
        r"(?mi)^\s*ENV\s+(?:.*\s)?PORT[= ](\d+)", text
    )
    return int(ports[-1]) if ports else 0
