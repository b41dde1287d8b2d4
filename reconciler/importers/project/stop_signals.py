"""Rewrite a start command so that its program receives the stop signal.

npm, pnpm and Bun signal only the shell that runs a script. dash then dies, but bash has replaced
itself with the script's last command, unless that has a redirection. Yarn 1 exits without waiting
for its script. Later versions of Yarn need no help.
"""

from __future__ import annotations

import re
from typing import NamedTuple

from reconciler.importers.project.directory import (
    SOURCE_SUFFIXES,
    ProjectDirectory,
    get_section,
    list_npm_dependencies,
    read_code,
    read_json_object,
    read_sources,
)
from reconciler.importers.project.languages.javascript_packages import uses_modern_yarn
from reconciler.importers.project.procfiles import (
    add_exec,
    mask_quotes,
    replaces_shell,
    split_last_command,
)
from reconciler.importers.release_settings import SCRIPT_RUNNER_RE, SIGNAL_GUIDE

SCRIPT_SHELL_SETTING = "npm_config_script_shell=/bin/bash"
_MAX_NESTED_SCRIPTS = 8
"""Scripts may call each other in a cycle."""
_RUNNER_CALL_RE = re.compile(
    r"(?:exec\s+)?(?:(?:cross-)?env\s+)?(?P<variables>(?:\w+=\S*\s+)*)"
    r"(?P<runner>npm|npx|pnpm|yarn|bun(?= run))(?:\s+(?:run|run-script|-s|--silent))*"
    r"\s+(?P<name>\S+)(?:\s+--(?=\s))?(?P<arguments>.*)"
)
_EXPORT_PATH = 'export PATH="$PWD/node_modules/.bin:$PATH"; '
_CODE_SUFFIXES = (*SOURCE_SUFFIXES, ".cts", ".jsx", ".tsx", ".astro", ".svelte", ".vue")
_RUNNER_VARIABLE_RE = re.compile(r"\b(npm_|INIT_CWD)")
_YARN_VARIABLE_RE = re.compile(r"\bnpm_package_(?!name|version|config_|engines_|bin_|json)")
"""Yarn 1 exports every field of package.json, but npm exports only these."""


class StartCommand(NamedTuple):
    """A shell line, and whether its program gets the stop signal."""

    line: str
    gets_signal: bool

    @property
    def comment(self) -> str:
        """The reason why the line bypasses the package manager, or "" if it does not."""
        if not self.line.startswith(_EXPORT_PATH):
            return ""
        return (
            "A copy of the script in package.json: the package manager would lose the stop signal."
        )


def pass_signal_on(directory: ProjectDirectory, command: str, *, has_bash: bool) -> StartCommand:
    """Return a command that does the same as `command`, and passes the stop signal on if possible.

    `has_bash` says that the image has `SCRIPT_SHELL_SETTING`. A script is copied into the command
    only as a last resort, because the copy misses later changes to package.json.
    """
    scripts = _PackageScripts(directory, has_bash=has_bash)
    if re.search(r"\byarn\b", command) and scripts.needs_classic_yarn(command):
        return StartCommand(add_exec(command), False)
    line = scripts.replace_classic_yarn(command)
    prefix = ""
    for _ in range(_MAX_NESTED_SCRIPTS):
        if replaces_shell(add_exec(line)) and scripts.forwards_signal(line):
            return StartCommand(prefix + add_exec(line), True)
        line = scripts.expand(line)
        prefix = _EXPORT_PATH
    return StartCommand(add_exec(command), False)


class _PackageScripts:
    """The scripts of package.json, and how the image's package managers run them."""

    def __init__(self, directory: ProjectDirectory, *, has_bash: bool) -> None:
        package = read_json_object(directory, "package.json")
        self._scripts = {name: str(text) for name, text in get_section(package, "scripts").items()}
        self._programs = {"node", *list_npm_dependencies(package)}
        self._is_yarn_modern = uses_modern_yarn(directory, package)
        self._has_bash = has_bash
        self._has_pnp = bool(get_section(package, "installConfig").get("pnp"))
        self._directory = directory
        self._sources = read_sources(directory, _CODE_SUFFIXES) if package else {}

    def needs_classic_yarn(self, line: str) -> bool:
        """Return True if a line's program needs Yarn 1, for Plug'n'Play or for a variable."""
        if self._is_yarn_modern:
            return False
        scripts = " ".join(self._scripts.get(word, word) for word in line.split())
        return self._has_pnp or self._reads_variable(scripts, _YARN_VARIABLE_RE)

    def _reads_variable(self, script: str, pattern: re.Pattern[str]) -> bool:
        """Return True if a script, a file that it names, or the app's code mentions a variable."""
        named = (read_code(self._directory, path) for path in re.findall(r"[\w./-]+", script))
        return any(map(pattern.search, (script, *named, *self._sources.values())))

    def replace_classic_yarn(self, line: str) -> str:
        """Let npm run the script that a line ends with, if Yarn 1 would."""
        before, call = _find_runner_call(line)
        if not call or call["runner"] != "yarn" or self._is_yarn_modern or not self._has_bash:
            return line
        script = call["name"]
        arguments = call["arguments"]
        option = {"workspace": "--workspace", "--cwd": "--prefix"}.get(script)
        if option and (target := re.fullmatch(r"\s+(\S+)\s+(?:run\s+)?(\S+)(.*)", arguments)):
            script = f"{target[2]} {option} {target[1]}"
            arguments = target[3]
        elif script not in self._scripts and script != "start":
            return line
        return f"{before} {call['variables']}npm run {script}{arguments and ' --'}{arguments}"

    def forwards_signal(self, line: str) -> bool:
        """Return True if no package manager between a line and its program loses the signal."""
        for _ in range(_MAX_NESTED_SCRIPTS):
            call = _find_runner_call(line)[1]
            if not call:
                return not SCRIPT_RUNNER_RE.search(mask_quotes(split_last_command(line)[1]))
            if call["runner"] == "yarn" and not self._is_yarn_modern:
                return False
            if call["runner"] not in ("yarn", "bun") and not self._has_bash:
                return False
            line = self._scripts.get(call["name"], "program")
            is_redirected = re.match(r"(?!exec ).*[<>]", mask_quotes(split_last_command(line)[1]))
            if call["runner"] != "yarn" and (is_redirected or not replaces_shell(add_exec(line))):
                return False
        return False

    def expand(self, line: str) -> str:
        """Replace the call that a line ends with by its script, if that keeps its meaning."""
        before, call = _find_runner_call(line)
        if not call or re.search(r"\bcd\s|\|\|$", before):
            return line
        runner, name, arguments = call.group("runner", "name", "arguments")
        if runner == "npm" and re.search(r"\s-", line[len(before) :].partition(" -- ")[0]):
            return line  # an option of npm itself, which may select another package
        if runner != "npx" and name in self._scripts:
            script = self._scripts[name]
        elif runner != "npm" and name in self._programs:
            script = name
        else:
            return line
        if "\n" in script or f"post{name}" in self._scripts:
            return line
        if self._reads_variable(script + arguments, _RUNNER_VARIABLE_RE):
            return line
        steps = [f"export {call['variables'].strip()}"] if call["variables"] else []
        if f"pre{name}" in self._scripts:
            steps.append(f"{runner} run pre{name}")
        return f"{before} {' && '.join((*steps, script))}{arguments}".lstrip()


def _find_runner_call(line: str) -> tuple[str, re.Match[str] | None]:
    """Return the text before a line's last command, and that command if it runs a script."""
    before, last = split_last_command(line)
    return before, _RUNNER_CALL_RE.fullmatch(last)


def describe_lost_signal(process: str) -> str:
    """Return the TODO for a command that cannot be rewritten."""
    return (
        f"{process} may get no stop signal, so a release would cut off its work. End its command "
        f"with `exec PROGRAM`, without a package manager, `|` or `&`: see {SIGNAL_GUIDE}"
    )
