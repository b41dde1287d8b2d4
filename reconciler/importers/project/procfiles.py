"""Read a Procfile, and run its shell commands so that the program receives stop signals."""

from __future__ import annotations

import posixpath
import re
import shlex

from reconciler.importers.project.directory import ODD_SPACE_RE, ProjectDirectory, read_code

_QUOTED_RE = re.compile(r"""\\.|'[^']*'|"(?:\\.|[^"\\])*"|`[^`]*`|\$\([^()]*\)|\$\{[^}]*\}""")
_SEPARATOR_RE = re.compile(r"&&|\|\||;|(?<![<>])&(?!>)")
_NO_EXEC_RE = re.compile(
    r"[|(){}]|\]\]|^\s*(#|$|(exec|time|fi|done|esac|wait|eval|exit|source|\.|!)(\s|$))"
)
"""Pipelines, compound commands and shell built-ins, which `exec` cannot run."""
_PASS_THROUGH_PROGRAMS = ("tini", "dumb-init", "env", "gosu", "su-exec")
_TRAILING_COMMENT_RE = re.compile(r"\s//(?![\w-]*[./]\S)")
"""Dokku's comment, but not a URL without its scheme."""
_COMMAND_START = r"(^|[;&|({`!]|\b(if|elif|while|until|then|else|do|exec)\s)\s*"
_BASH_SYNTAX_RE = re.compile(
    rf"{_COMMAND_START}(source|\.|\[\[|declare|typeset|let|function|shopt|pushd|popd|disown|time"
    r"|mapfile|readarray|wait -n|exec -a|echo -n?e|trap .* (SIG\w+|ERR)|set .*pipefail)(?![^\s;&])"
    r"|&>|\|&|<<<|[<>]\(|(?<!\$)\(\(|\w\+?=\(|\w\+=|\s==\s|>&\s*[^\s\d-]|\$'"
    r"|(?<!\$)\{[^\s{}]*(,|\.\.)[^\s{}]*\}"
)
"""What dash, the `sh` of Debian, rejects or runs differently. A sourced file may use any of it."""
_BASH_EXPANSION_RE = re.compile(
    r"\$\{(!|#?\w+([/^,\[@]|:(?![-=?+])))|\$\{?(RANDOM|SECONDS|E?UID|BASH\w*)\b"
)
_PROCESS_RE = re.compile(r"([\w-]+)[ \t]*:[ \t]*(\S.*)")


def read_procfile(directory: ProjectDirectory) -> dict[str, str]:
    """Return the command of each process in the Procfile."""
    matches = map(_PROCESS_RE.fullmatch, _read_procfile_lines(directory))
    return {match[1]: match[2] for match in matches if match}


def list_unconverted_process_todos(directory: ProjectDirectory) -> list[str]:
    """Return the TODO that names a Procfile's processes, if a Compose file was used instead."""
    processes = read_procfile(directory)
    if not processes:
        return []
    return [
        f"the Procfile's processes ({', '.join(processes)}) were not converted, because the "
        "manifest comes from the Compose file. Add a service or task for each that is missing, or "
        "rename the Compose file and run `mill new --force`."
    ]


def list_unread_procfile_lines(directory: ProjectDirectory) -> list[str]:
    return [line for line in _read_procfile_lines(directory) if not _PROCESS_RE.fullmatch(line)]


def _read_procfile_lines(directory: ProjectDirectory) -> list[str]:
    """Return the Procfile's lines without comments, and with plain spaces outside quotes."""
    pattern = re.compile(f"({_QUOTED_RE.pattern})|{ODD_SPACE_RE.pattern}")
    lines = [
        pattern.sub(lambda match: match[1] or " ", line).strip()
        for line in read_code(directory, "Procfile").splitlines()
    ]
    return [_remove_trailing_comment(line) for line in lines if line and not line.startswith("#")]


def _remove_trailing_comment(line: str) -> str:
    comment = _TRAILING_COMMENT_RE.search(mask_quotes(line))
    return line[: comment.start()].rstrip() if comment else line


def choose_shell(command: str) -> str:
    """Return "bash", with which Heroku runs every command, if a line needs it, or else "sh"."""
    strings = r"""\\.|'[^']*'|("(?:\\.|[^"\\])*")|\s#.*"""
    expanded = re.sub(strings, lambda match: match[1] or "''", command)
    unquoted = re.sub(strings, "''", command)
    needs_bash = _BASH_SYNTAX_RE.search(unquoted) or _BASH_EXPANSION_RE.search(expanded)
    return "bash" if needs_bash else "sh"


def starts_bash(directory: ProjectDirectory, command: str) -> bool:
    """Return True if a shell line runs bash by its name, or through a script's first line."""
    programs = re.finditer(rf"{_COMMAND_START}(?=(?P<path>[\w./-]+))", mask_quotes(command))
    return any(
        posixpath.basename(path) == "bash"
        or re.match(r"#!.*\bbash\b", directory.read_text(path.removeprefix("./")) or "")
        for path in (program["path"] for program in programs)
    )


def mask_quotes(command: str) -> str:
    """Blank out the quoted parts of a shell line, and drop its comment and final semicolon."""
    masked = _QUOTED_RE.sub(lambda match: "_" * len(match[0]), command)
    return re.split(r"\s#", masked, maxsplit=1)[0].rstrip("; \t")


def split_last_command(command: str) -> tuple[str, str]:
    """Split a shell line before its last command."""
    masked = mask_quotes(command)
    start = max((match.end() for match in _SEPARATOR_RE.finditer(masked)), default=0)
    return command[:start], command[start : len(masked)].strip()


def split_commands(line: str) -> list[list[str]]:
    """Return the words of each command in a shell line, also of those inside `sh -c`."""
    masked = mask_quotes(line)
    separators = list(_SEPARATOR_RE.finditer(masked))
    starts = [0, *(match.end() for match in separators)]
    ends = [*(match.start() for match in separators), len(masked)]
    commands = []
    for start, end in zip(starts, ends, strict=True):
        try:
            words = shlex.split(line[start:end])
        except ValueError:  # an unclosed quote
            words = line[start:end].split()
        match words[1:] if words[:1] == ["exec"] else words:
            case [shell, "-c", script] if shell.endswith("sh"):
                commands += split_commands(script)
            case program:
                commands.append(program)
    return commands


def is_same_command(first: str, second: str) -> bool:
    """Return True if two shell lines differ only in their quotes, spaces, braces and `exec`."""

    def normalize(line: str) -> list[list[str]]:
        return split_commands(add_exec(re.sub(r"\$\{(\w+)\}", r"$\1", line)))

    return normalize(first) == normalize(second)


def add_exec(command: str) -> str:
    """Put `exec` before the last command of a shell line, so that it replaces the shell."""
    before, last = split_last_command(command)
    if _NO_EXEC_RE.search(mask_quotes(last)):
        return command
    # `exec` would take an assignment for the program's name.
    prefix = "exec env" if re.match(r"\w+=", last) else "exec"
    return f"{before} {prefix} {last}".lstrip()


def replaces_shell(command: str) -> bool:
    """Return True if a shell line leaves one program, in place of the shell."""
    last = mask_quotes(split_last_command(command)[1])
    has_background_job = "&" in _SEPARATOR_RE.findall(mask_quotes(command))
    return last.startswith("exec ") and "|" not in last and not has_background_job


def entrypoint_runs_arguments(directory: ProjectDirectory, entrypoint: str) -> bool:
    """Return True if a Dockerfile's ENTRYPOINT, given as written, runs the container's command."""
    if not entrypoint:
        return True
    if not entrypoint.startswith("["):
        return False  # the shell form ignores arguments
    words = [word for word in re.findall(r'"([^"]*)"', entrypoint) if not word.startswith("-")]
    if not words or posixpath.basename(words[-1]) in _PASS_THROUGH_PROGRAMS:
        return True
    # The script's path in the project is some ending of its path in the image.
    parts = words[-1].strip("/").split("/")
    paths = ["/".join(parts[index:]) for index in range(len(parts))]
    paths += [f"{parent}/{parts[-1]}" for parent in ("bin", "docker", "scripts")]
    script = next(filter(None, (read_code(directory, path) for path in paths)), "")
    return bool(re.search(r'(?m)^\s*(exec\s+((gosu|su-exec)\s+\S+\s+)?)?"?\$\{?@\}?"?\s*$', script))
