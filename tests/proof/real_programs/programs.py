"""The programs of the table. Each has its project in `apps/`."""

from __future__ import annotations

from collections.abc import Callable, Mapping
from dataclasses import dataclass
from pathlib import Path

from tests.images.build import BuiltTestImage
from tests.proof.real_programs.images import build_node_image, build_python_image, build_ruby_image

DOMAIN = "shop.test"


@dataclass(frozen=True)
class Program:
    name: str
    """Also the name of its web service and of its git source."""
    build_base_image: Callable[[Path], BuiltTestImage]
    clean_exit_lines: Mapping[str, str]
    """For each service, the last text that it logs in a clean shutdown."""
    signal_line: str
    """The text that the worker logs when it gets its stop signal."""
    generator: tuple[str, ...] = ("new", "--domain", DOMAIN)
    web_stop_timeout_s: float = 10
    has_postgres: bool = False
    has_scheduler: bool = False
    has_websocket: bool = False

    @property
    def directory(self) -> Path:
        return Path(__file__).with_name("apps") / self.name

    @property
    def services(self) -> list[str]:
        return list(self.clean_exit_lines)

    @property
    def worker(self) -> str:
        return f"{self.name}-worker"


_PROGRAMS = (
    Program(
        "django",
        build_python_image,
        {
            "django": "Shutting down: Master",
            "django-worker": "shutdown complete",
            "django-beat": "shutdown complete",
        },
        "Warm shutdown",
        has_postgres=True,
        has_scheduler=True,
    ),
    Program(
        "fastapi",
        build_python_image,
        {"fastapi": "Finished server process", "fastapi-worker": "nsubscribing from channel"},
        "warm shut down requested",
        has_websocket=True,
    ),
    Program(
        "express",
        build_node_image,
        {"express": "shutdown complete", "express-worker": "shutdown complete"},
        "shutdown started",
    ),
    Program(
        "puma",
        build_ruby_image,
        {"puma": "Gracefully stopping", "puma-worker": "Bye!"},
        "Shutting down",
        generator=("import", "config/deploy.yml", "--output", "app.mill"),
        web_stop_timeout_s=30,
    ),
)
PROGRAMS = {program.name: program for program in _PROGRAMS}
