"""Convert a Docker health check, from an image, a Dockerfile or a Compose file, to a `health`
block. Pure.
"""

from __future__ import annotations

import json
import re
from typing import NamedTuple

from reconciler.language.value_formatting import format_duration

MAX_RETRIES = 100
"""The largest value of `unhealthy`."""
_DOCKER_INTERVAL_S = 30.0
_DOCKER_TIMEOUT_S = 30.0
_DOCKER_RETRIES = 3
_DEFAULT_DEADLINE_S = 60
_MAX_DEADLINE_S = 3600
_MAX_COUNTED_INTERVAL_S = 60.0
"""Caps the interval used to compute `deadline`, because a service may be down for that long."""
_MAX_SHOWN_CHARS = 2_000
"""A block goes into a warning, which the cluster stores."""


class DockerHealthCheck(NamedTuple):
    """A health check as Docker stores it, with 0 or () for each setting that is not given.

    `test` is `CMD` and the arguments, `CMD-SHELL` and a script for `shell`, or `NONE`.
    """

    test: tuple[str, ...] = ()
    interval_s: float = 0.0
    timeout_s: float = 0.0
    start_period_s: float = 0.0
    retries: int = 0
    shell: tuple[str, ...] = ()

    @property
    def command(self) -> list[str]:
        """The program and its arguments, or [] if there is no check."""
        match self.test:
            case ("CMD", *argv):
                return argv
            case ("CMD-SHELL", *_, script):
                return [*(self.shell or ("/bin/sh", "-c")), script]
            case _:
                return []

    def inherit(self, parent: DockerHealthCheck) -> DockerHealthCheck:
        """Take each setting that is not given from `parent`, as a container does from its image."""
        return parent._replace(**{name: value for name, value in self._asdict().items() if value})

    def convert_timings(self) -> dict[str, str | int]:
        """Return the attributes besides `command`. Docker allows a check and a start more time
        than mill does, so `timeout` and `deadline` are set explicitly.
        """
        attributes: dict[str, str | int] = {}
        if self.interval_s:
            attributes["interval"] = _format_seconds(self.interval_s)
        attributes["timeout"] = _format_seconds(self.timeout_s or _DOCKER_TIMEOUT_S)
        retries = self.retries or _DOCKER_RETRIES
        if retries != _DOCKER_RETRIES:
            attributes["unhealthy"] = min(retries, MAX_RETRIES)
        interval_s = min(self.interval_s or _DOCKER_INTERVAL_S, _MAX_COUNTED_INTERVAL_S)
        deadline_s = round(self.start_period_s + interval_s * retries)
        if deadline_s > _DEFAULT_DEADLINE_S:
            attributes["deadline"] = f"{min(deadline_s, _MAX_DEADLINE_S)}s"
        return attributes

    def format_block(self) -> str:
        """Return the `health` block on one line, or "" if there is no check."""
        if not self.command:
            return ""
        is_long = sum(len(argument) + 1 for argument in self.command) > _MAX_SHOWN_CHARS
        attributes = {"command": ["…"] if is_long else self.command, **self.convert_timings()}
        text = "; ".join(
            f"{name} = {json.dumps(value, ensure_ascii=False)}"
            for name, value in attributes.items()
        )
        escaped = re.sub(r"([$%])\{", r"\1\1{", text)  # these would start a template
        return f"health {{ {escaped} }}"


def _format_seconds(seconds: float) -> str:
    return format_duration(max(round(seconds * 1000), 1))
