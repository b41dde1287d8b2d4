"""Read the `HEALTHCHECK` of a Dockerfile, and Docker's durations."""

from __future__ import annotations

import json
import re
from collections.abc import Iterator, Mapping
from contextlib import suppress

from reconciler.language.docker_health_check import DockerHealthCheck

_DURATION_PART_RE = re.compile(r"(\d+(?:\.\d+)?)(ms|us|ns|h|m|s)?")
_SECONDS_PER_UNIT = {"h": 3600, "m": 60, "s": 1, "": 1, "ms": 0.001, "us": 1e-6, "ns": 1e-9}
_HEALTH_CHECK_RE = re.compile(r"((?:--\S+\s+)*)(\w*)\s*(.*)")
_HEREDOC_RE = re.compile(r"""(?:^|\s)\d*<<-?["']?([A-Za-z_][\w.-]*)""")
_VARIABLE_RE = re.compile(r"\$\{(\w+)(?::?-([^}]*))?\}|\$(\w+)")


def parse_duration_s(text: str) -> float:
    """Parse a duration such as `1m30s`. Return 0 if `text` has none."""
    return sum(
        float(number) * _SECONDS_PER_UNIT[unit] for number, unit in _DURATION_PART_RE.findall(text)
    )


def parse_health_check(test: tuple[str, ...], options: Mapping[str, str]) -> DockerHealthCheck:
    """Return the check with these options, which are named as in a Compose file."""
    retries = options.get("retries", "")
    return DockerHealthCheck(
        test=test,
        interval_s=parse_duration_s(options.get("interval", "")),
        timeout_s=parse_duration_s(options.get("timeout", "")),
        start_period_s=parse_duration_s(options.get("start_period", "")),
        retries=int(retries) if retries.isdecimal() else 0,
    )


def read_health_check(dockerfile: str, build_args: Mapping[str, str]) -> DockerHealthCheck:
    """Return the check of a Dockerfile's last stage, which may come from an earlier stage.

    A check that comes from a base image is not seen here. The deploy warns about it.
    """
    stages: dict[str, DockerHealthCheck] = {}
    variables: dict[str, str] = {}
    check = DockerHealthCheck()
    stage_name = None
    for keyword, arguments in _iter_instructions(dockerfile):
        if keyword == "ARG" and stage_name is None:
            for name, _, default in (word.partition("=") for word in arguments.split()):
                variables[name] = build_args.get(name, default.strip("\"'"))
        elif keyword == "FROM":
            expanded = _VARIABLE_RE.sub(
                lambda match: variables.get(match[1] or match[3]) or match[2] or "", arguments
            )
            base, *alias = re.sub(r"--\S+\s+", "", expanded).lower().split() or [""]
            check = stages.get(base, DockerHealthCheck())
            stage_name = "".join(alias[1:])
        elif keyword == "SHELL":
            check = check._replace(shell=_parse_exec_form(arguments))
        elif keyword == "HEALTHCHECK":
            check = _parse_instruction(arguments)._replace(shell=check.shell)
        if stage_name:
            stages[stage_name] = check
    return check


def _parse_instruction(arguments: str) -> DockerHealthCheck:
    match = _HEALTH_CHECK_RE.match(arguments)
    assert match is not None, "every part is optional"
    flags, kind, command = match.groups()
    if kind.upper() != "CMD" or not command:
        return DockerHealthCheck(("NONE",))
    argv = _parse_exec_form(command)
    test = ("CMD", *argv) if argv else ("CMD-SHELL", command)
    options = re.findall(r"""--([\w-]+)=["']?([^\s"']*)""", flags)
    return parse_health_check(test, {name.replace("-", "_"): value for name, value in options})


def _parse_exec_form(text: str) -> tuple[str, ...]:
    """Return the strings of a JSON list, or () for other text, which Docker passes to a shell."""
    with suppress(ValueError, RecursionError):
        argv = json.loads(text)
        if isinstance(argv, list) and all(isinstance(item, str) for item in argv):
            return tuple(argv)
    return ()


def _iter_instructions(dockerfile: str) -> Iterator[tuple[str, str]]:
    """Yield each instruction's keyword in upper case and its arguments, without here-documents."""
    escape = "`" if re.search(r"(?mi)^\W*#\s*escape\s*=\s*`", dockerfile) else "\\"
    lines = iter(dockerfile.splitlines())
    instruction = ""
    for line in lines:
        if line.lstrip()[:1] in ("", "#"):
            continue
        if line.rstrip().endswith(escape):
            instruction += line.rstrip()[:-1]
            continue
        keyword, *rest = (instruction + line).split(maxsplit=1)
        arguments = "".join(rest).strip()
        instruction = ""
        yield keyword.upper(), arguments
        if keyword.upper() in ("RUN", "COPY", "ADD"):
            for end in _HEREDOC_RE.findall(re.sub(r"""\s("[^"]*"|'[^']*')""", " ", arguments)):
                next((body_line for body_line in lines if body_line.strip() == end), None)
