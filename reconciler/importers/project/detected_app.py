"""Describe a detected application, and render its Dockerfile."""

from __future__ import annotations

from collections.abc import Iterable

import msgspec

from reconciler.importers.manifest_writer import TODO_PREFIX


class DetectedApp(msgspec.Struct, frozen=True, kw_only=True):
    """An application detected in a project directory.

    - `description`: its kind, and the file that it was detected from.
    - `dockerfile`: the Dockerfile to write, or "" if one exists.
    - `dockerfile_name`: the name of the file to build.
    - `port`: the port that it listens on.
    - `is_port_known`: False if the port is a default that the code may ignore.
    - `notes`: guesses that the user should check, and TODOs, which start with `TODO_PREFIX`.
    - `secrets`: required environment variables that are secret.
    - `dockerignore`: paths to exclude from the image.
    - `health_path`: a path that returns 2xx once the app works, or "" if none is known.
    - `needs_init`: whether it needs an init process; as PID 1, Node.js ignores SIGTERM until it is
      killed.
    - `is_static`: whether the image only serves files.
    - `workdir`: the image's working directory, or "" if it is unknown.
    - `entrypoint`: the existing Dockerfile's ENTRYPOINT as written, or "".
    - `command`: the shell line that the Dockerfile starts, or "" if it names none. A generated
      `dockerfile` does not contain it yet.
    """

    description: str
    dockerfile: str = ""
    dockerfile_name: str = "Dockerfile"
    port: int = 8000
    is_port_known: bool = False
    notes: tuple[str, ...] = ()
    secrets: tuple[str, ...] = ()
    dockerignore: tuple[str, ...] = ()
    health_path: str = ""
    needs_init: bool = False
    is_static: bool = False
    workdir: str = "/app"
    entrypoint: str = ""
    command: str = ""


def render_dockerfile(base: str, steps: Iterable[str], *, port: int, settings: str = "") -> str:
    """Render a single-stage Dockerfile without its CMD. `settings` holds more variables."""
    env = f"ENV PORT={port} {settings}".rstrip()
    return "\n".join((f"FROM {base}", "WORKDIR /app", *steps, env, ""))


def missing_entry_point_hint(name: str) -> str:
    """Return instructions for the user when none of the usual entry point files exists."""
    return (
        f"{TODO_PREFIX}{name} not found: set the start command in the last line of the Dockerfile, "
        "and make the app listen on 0.0.0.0:$PORT"
    )
