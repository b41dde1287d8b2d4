"""Generate the files that `mill new` writes to make a project directory deployable."""

from __future__ import annotations

import re
from typing import NamedTuple

from reconciler.importers.compose_container_settings import add_default_memory_max
from reconciler.importers.manifest_writer import (
    PLACEHOLDER_END,
    PLACEHOLDER_START,
    ManifestOutputBlock,
    generated_secret_block,
    render_manifest,
    to_valid_mill_name,
)
from reconciler.importers.project_detection import (
    DetectedApp,
    ProjectDirectory,
    detect_app,
    list_project_root,
)

MANIFEST_FILENAME = "app.mill"
_DOCKERIGNORE_DEFAULTS = (
    ".git",
    ".env",
    ".env.*",
    "!.env.example",
    "*.mill",
    "Dockerfile",
    ".dockerignore",
)
"""Paths excluded from every image, mainly to keep passwords out."""
_RANDOM_SECRET_CHARS = {"SECRET_KEY_BASE": 128}
"""The secret variables that accept any random value, and the length to generate."""


class ProjectScaffold(NamedTuple):
    """The result of `mill new`: the app detected in a directory, and the files that make it
    deployable.

    `files` is keyed by file name.
    """

    app: DetectedApp
    name: str
    files: dict[str, str]


def generate_scaffold(
    directory: ProjectDirectory, directory_name: str, domain: str
) -> ProjectScaffold | None:
    """Generate the files needed to deploy a directory, or return None if no app is detected."""
    app = detect_app(directory)
    if app is None:
        return None
    name = to_valid_mill_name(directory_name)
    files = {MANIFEST_FILENAME: _render_app_manifest(app, name, domain, directory)}
    if app.dockerfile:
        files["Dockerfile"] = app.dockerfile
        if ".dockerignore" not in list_project_root(directory):
            files[".dockerignore"] = "\n".join((*_DOCKERIGNORE_DEFAULTS, *app.dockerignore, ""))
    return ProjectScaffold(app, name, files)


def _render_app_manifest(
    app: DetectedApp, name: str, domain: str, directory: ProjectDirectory
) -> str:
    env = ManifestOutputBlock(
        "env",
        attributes={
            key: f"{PLACEHOLDER_START}secret({secret}){PLACEHOLDER_END}"
            for key, secret in secret_names_by_variable(app, name).items()
        },
    )
    build_block = _create_build_block(app)
    build_block.notes.append(
        f"Build the image from the {app.dockerfile_name} in this directory on each deploy."
    )
    init_attribute: dict[str, bool] = {"init": True} if app.needs_init else {}
    web = ManifestOutputBlock(
        "service",
        name,
        {"port": app.port, "watch": "1m", **init_attribute},
        [
            build_block,
            ManifestOutputBlock("health", attributes={"path": app.health_path}),
            ManifestOutputBlock("route", f"{name}.{domain}"),
        ],
    )
    web.add_comment("Roll back if a new version fails within its first minute.", "watch")
    if app.needs_init:
        web.add_comment("Run an init process, because Node.js ignores SIGTERM as PID 1.", "init")
    web.blocks[1].add_comment("Use any path that returns 2xx when the app is ready.")
    blocks = [web]
    for process, command in _other_procfile_processes(directory):
        is_release = process == "release"
        block = ManifestOutputBlock(
            "task" if is_release else "service",
            to_valid_mill_name(f"{name}-{process}"),
            {
                "command": ("sh", "-c", f"exec {command}"),
                **init_attribute,
                **({"run": "before"} if is_release else {}),
            },
            [_create_build_block(app)],
        )
        if is_release:
            block.add_comment("Run to completion before a new version receives traffic.", "run")
        blocks.append(block)
    for block in blocks:
        add_default_memory_max(block)
    if env.attributes:
        for block in blocks:
            block.blocks.insert(0, env)
    generated = [
        generated_secret_block(secret, _RANDOM_SECRET_CHARS[key])
        for key, secret in secret_names_by_variable(app, name).items()
        if key in _RANDOM_SECRET_CHARS
    ]
    return render_manifest([*generated, *blocks], [])


def _create_build_block(app: DetectedApp) -> ManifestOutputBlock:
    block = ManifestOutputBlock("build")
    if app.dockerfile_name != "Dockerfile":
        block.attributes["dockerfile"] = app.dockerfile_name
    return block


def secret_names_by_variable(app: DetectedApp, name: str) -> dict[str, str]:
    """Map each of the app's secret environment variables to the name of its secret."""
    return {key: f"{name}.{key.lower().replace('_', '-')}" for key in app.secrets}


def list_secrets_to_set(app: DetectedApp, name: str) -> list[str]:
    """Return the names of the app's secrets that the cluster cannot generate."""
    names = secret_names_by_variable(app, name)
    return [secret for key, secret in names.items() if key not in _RANDOM_SECRET_CHARS]


def _other_procfile_processes(directory: ProjectDirectory) -> list[tuple[str, str]]:
    """Return (name, command) for each Procfile process other than `web`."""
    processes = re.findall(
        r"(?m)^([A-Za-z][\w-]*):[ \t]*(\S.*?)\s*$", directory.read_text("Procfile") or ""
    )
    return [(name, command.removeprefix("exec ")) for name, command in processes if name != "web"]
