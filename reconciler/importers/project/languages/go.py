"""Detect a Go app."""

from __future__ import annotations

import posixpath
import re
import shlex

from reconciler.importers.manifest_writer import TODO_PREFIX
from reconciler.importers.project import versions
from reconciler.importers.project.checklist import Checklist
from reconciler.importers.project.detected_app import DetectedApp
from reconciler.importers.project.directory import ProjectDirectory, read_sources
from reconciler.importers.project.procfiles import read_procfile

_CGO_RE = re.compile(
    r'mattn/go-sqlite3|driver/sqlite\b|dialects/sqlite|confluent-kafka-go|go-duckdb|import "C"'
)
"""Modules that compile without cgo, but then fail at run time, or that do not compile at all."""


def detect_go(directory: ProjectDirectory) -> DetectedApp | None:
    """Detect a Go app from go.mod."""
    module = directory.read_text("go.mod")
    if module is None:
        return None
    version = versions.find_go_version(directory)
    needs_cgo = _CGO_RE.search(module + "".join(read_sources(directory).values()))
    programs = [
        subdir
        for subdir in ("", "cmd")
        if any(
            _is_go_main_file(directory, f"{subdir}/{name}".strip("/"))
            for name in directory.list_directory(subdir) or ()
        )
    ][:1] or [
        f"cmd/{name}"
        for name in directory.list_directory("cmd") or ()
        if directory.list_directory(f"cmd/{name}")
    ]
    programs.sort(key=lambda path: not re.search(r"server|api|web|app", path))
    main_package = programs[0] if programs else ""
    alternatives = f" (one of {', '.join(programs)})" if len(programs) > 1 else ""
    processes = read_procfile(directory)
    build = f"-o /program {shlex.quote(f'./{main_package}')}"
    copy = "/program /program"
    if processes:  # it names programs by their packages, with or without `bin/`
        build = "-o /programs/ ./..."
        copy = "/programs /app/bin"
    program_name = posixpath.basename(main_package) if processes else "/program"
    start = processes.get("web") or (program_name and shlex.quote(program_name))
    if any(re.search(r"\bgo run\b", command) for command in processes.values()):
        note = f"{TODO_PREFIX}the image has no `go run`: start the programs in /app/bin instead."
    elif not programs or not start:
        note = f"{TODO_PREFIX}the web program was not found: set it in the Dockerfile."
    elif "web" in processes:
        note = "the Procfile's programs are built into /app/bin"
    else:
        program = f"{main_package or 'the program'}{alternatives}"
        note = f"{program} is the entry point and listens on $PORT or 8080"
    return DetectedApp(
        description="Go, detected from go.mod",
        port=8080,
        dockerignore=("*_test.go",),
        command=start or "server",
        notes=(note,),
        dockerfile="\n".join(
            (
                f"FROM golang:{version} AS build",
                "WORKDIR /app",
                "COPY . .",
                f"RUN CGO_ENABLED={int(bool(needs_cgo))} go build {build}",
                "",
                # With cgo, the program needs the C library of the build stage.
                f"FROM {'debian:stable-slim' if needs_cgo else 'alpine'}",
                "COPY --from=build /etc/ssl/certs/ca-certificates.crt /etc/ssl/certs/",
                "# The program may read templates, migrations or other files of the project.",
                "WORKDIR /app",
                "COPY . .",
                f"COPY --from=build {copy}",
                f"ENV PORT=8080{' PATH=/app/bin:$PATH' if processes else ''}",
                "",
            )
        ),
    )


def _is_go_main_file(directory: ProjectDirectory, name: str) -> bool:
    return name.endswith(".go") and bool(
        re.search(r"(?m)^package main\b", directory.read_text(name) or "")
    )


def check_go(checklist: Checklist) -> None:
    """Fill in the checklist for Go, whose server is concurrent and logs panics by itself."""
    checklist.check_client_address(r"\b(RemoteAddr|ClientIP|RealIP)\b", 'r.Header.Get("X-Real-IP")')
