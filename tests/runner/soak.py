"""Run the long soak tests, one part at a time: `make soak`, or `make soak PARTS="disk vm"`.

A part in `FULL_SIZES` can run at another size, as in `seeds=500`. A failed part does not stop the
others. Each result is recorded in tests/README.md. The exit status is 1 if any part failed.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import signal
import subprocess
import sys
import tempfile
import time
from collections.abc import Callable, Mapping, Sequence
from datetime import timedelta

from reconciler.version import VERSION
from tests.runner.parallel import CLEANUP_TIMEOUT_S, ROOT, Lane, end_at_the_first_signal
from tests.runner.report_plugin import RECORD_FILE_ENV
from tests.runner.soak_results import PAGE, RESULTS_FILE, PartResult, record_result, write_table
from tests.upgrade.versions import LAST_RELEASE_COMMIT

Command = Sequence[str]
MUTATION_SEED = int(time.time())
"""New for each run, because tests for earlier survivors spoil a draw."""
MUTATION_BASE = os.environ.get("MILL_MUTATE_SINCE", LAST_RELEASE_COMMIT)
"""A later commit leaves mechanical changes out of the draw."""
FULL_SIZES = {
    "seeds": (10_000, "seeds"),
    "good-deploys": (1_000, "deploys"),
    "release-gates": (50, "seeds"),
    "promises": (10, "minutes"),
    "releases": (1_000, "seeds"),
    "workload-moves": (20, "seeds"),
    "leaderless": (300, "seeds"),
    "linearizability": (50, "rounds"),
    "pushes": (20, "killed leaders"),
    "pipelines": (5, "minutes"),
    "witness": (113, "rounds of one fault"),
    "false-alarms": (30, "minutes"),
    "disk": (300, "builds"),
    "ageing": (24, "months"),
    "fresh-servers": (3, "Debian releases"),
    "rehearsals": (20, "rehearsals"),
    "fuzz-parsers": (100, "times the inputs"),
}
"""The default size, and its unit, of each part that has seeds or a duration."""
DEBIAN_SUITES = ("trixie", "testing", "bookworm")
"""A smaller size leaves out Debian 12 first, because CI runs on it."""


class ConcurrentCommands(list[Command]):
    """Commands that run side by side. Each runs to its end, even if another fails."""


def _module(arguments: str) -> Command:
    return [sys.executable, "-m", *arguments.split()]


def _pytest(variables: str, *paths: str) -> Command:
    pytest = _module("pytest -q -ra --timeout 0")
    return ["env", *variables.split(), *pytest, "-ptests.runner.report_plugin", *paths]


def _find_tests(pattern: str, containing: str = "") -> list[str]:
    paths = sorted((ROOT / "tests").rglob(pattern))
    return [str(p.relative_to(ROOT)) for p in paths if re.search(containing, p.read_text())]


def _split_long_tests() -> ConcurrentCommands:
    """Return four lanes of the tests that are marked `soak`, which mostly wait for clusters."""
    files = _find_tests("test_*.py", r"mark\.soak")
    machines = [path for path in files if path.startswith("tests/machines/")]
    end_to_end = [path for path in files if path.startswith("tests/end_to_end/")]
    others = [path for path in files if path not in machines + end_to_end]
    lanes = (end_to_end, machines[::2], machines[1::2], others)
    return ConcurrentCommands(_pytest("", *lane, "-m", "soak") for lane in lanes)


def build_parts(sizes: Mapping[str, int] = {}) -> dict[str, Sequence[Command]]:
    """Return the commands of each part. A part stops at its first failed command."""
    size = {name: sizes.get(name, full) for name, (full, _) in FULL_SIZES.items()}
    sampled = _find_tests("test_*.py", r"support.fault_points import|support import .*fault_points")
    sampled = [path for path in sampled if not path.startswith("tests/sim/")]
    suites = DEBIAN_SUITES[: size["fresh-servers"]]
    return {
        "seeds": [_module(f"tests.sim.soak --goal {size['seeds']}")],
        "good-deploys": [_module(f"tests.sim.whole.good_deploys {size['good-deploys']}")],
        "release-gates": [
            _module(f"tests.sim.whole.release_gates --seeds {size['release-gates']}")
        ],
        "check-histories": [
            _module("tests.git.real_gitea_checks"),
            _module("tests.git.check_histories"),
        ],
        "promises": [
            _module(f"tests.releases.exhaust --minutes {size['promises']}"),
            _module("tests.releases.exhaust --mutants --depth 6"),
        ],
        "releases": [_module(f"tests.releases.run --seeds 0..{size['releases']}")],
        "overlaps": [_module("tests.releases.overlaps")],
        "watches": [_pytest("MILL_ALL_WATCHES=1", "tests/releases/test_watch_accuracy.py")],
        "workload-moves": [
            _module(f"tests.sim.whole.workload_moves --seeds {size['workload-moves']}")
        ],
        "sicknesses": [
            _pytest("MILL_EVERY_POINT=1", "tests/sim/whole", "-k", "test_sickness or test_suspect")
        ],
        "leaderless": [
            _module(f"tests.sim.whole.leaderless --seeds 0..{size['leaderless']}"),
            _pytest("", "tests/machines/leaderless.py"),
        ],
        "mutation": [_module(f"tests.mutation --since {MUTATION_BASE} --seed {MUTATION_SEED}")],
        "growth": [_module("tests.sim.scale.growth")],
        "linearizability": [_module(f"tests.proof.rounds --rounds {size['linearizability']}")],
        "pushes": [_module(f"tests.proof.pushes {size['pushes']}")],
        "pipelines": [_module(f"tests.proof.pipelines {size['pipelines']}")],
        "registry": [_module("tests.proof.registry")],
        "new-projects": [_module("tests.proof.new_projects")],
        "real-programs": [
            _module("tests.proof.real_programs --nodes 1"),
            _module("tests.proof.real_programs --nodes 3"),
        ],
        "incidents": [_module("tests.proof.incidents")],
        "frameworks": [_module("tests.proof.frameworks")],
        "drivers": [
            _pytest("", "tests/proof/drivers/probes.py", "tests/proof/drivers/scenario.py")
        ],
        "witness": [_module(f"tests.witness --pairs --sample {size['witness']}")],
        "false-alarms": [_module(f"tests.witness --quiet {size['false-alarms']}")],
        "traffic": [_module("tests.proof.traffic")],
        "disk": [_module(f"tests.proof.disk --builds {size['disk']}")],
        "ageing": [_module(f"tests.proof.ageing --months {size['ageing']}")],
        "fresh-servers": [[*_module("tests.packaging.fresh_server"), *suites]],
        "docker": [_module("tests.packaging.beside_docker")],
        "boxes": [_module("tests.vm.soak"), _module("tests.packaging.shutdowns")],
        "vm": [_module("tests.vm.machine")],
        "ansible": [
            _pytest("", "tests/machines/scripted_setup.py"),
            _module("tests.packaging.unattended"),
        ],
        "ssh-setup": [_module("tests.packaging.over_ssh setup")],
        "ssh-upgrade": [_module("tests.packaging.over_ssh upgrade")],
        "drill": [_pytest("", "tests/machines/rebuild_and_drill.py")],
        "rolling-upgrade": [_module("tests.machines.rolling")],
        "twenty-nodes": [_module("tests.machines.twenty_nodes")],
        "deploys": [
            _pytest(
                "MILL_DEPLOYS=50 MILL_UPDATES=20",
                "tests/end_to_end/test_nothing_leaks.py",
                "tests/end_to_end/test_zero_failed_requests.py",
            )
        ],
        "long-tests": _split_long_tests(),
        "rehearsals": [
            _pytest(f"MILL_REHEARSALS={size['rehearsals']}", "tests/end_to_end/test_rehearsals.py")
        ],
        "fault-points": [_pytest("MILL_EVERY_POINT=1", "tests/sim", *sampled)],
        "failures": [_pytest("", *_find_tests("scenarios_*.py"))],
        "floods": [_pytest("MILL_FLOOD=10000", "tests/pki/test_floods.py")],
        "recovery": [_pytest("", "tests/proof/recovery.py")],
        "databases": [
            _pytest("", "-s", "tests/proof/databases.py", "tests/proof/volume_cancels.py")
        ],
        "slow-databases": [_pytest("", "-s", "tests/proof/slow_databases.py")],
        "postgres-upgrade": [_pytest("", "tests/proof/postgres_upgrade.py")],
        "recipes": [_pytest("", "tests/proof/recipes/data.py", "tests/proof/recipes/access.py")],
        **{
            f"upgrade-{app}": [_pytest("", "-s", "tests/proof/app_upgrades.py", "-k", app)]
            for app in ("redis", "mysql", "gitea")
        },
        "ended-commands": [_pytest("", "-s", "tests/proof/ended_commands.py")],
        "store-faults": [_module("tests.proof.store_faults")],
        "service-names": [_pytest("", "tests/proof/service_names.py")],
        "clients": [_pytest("", "-s", "tests/proof/real_clients/scenario.py")],
        "auth-services": [_pytest("", "tests/proof/auth_services.py")],
        "log-export": [_pytest("", "tests/proof/log_export.py")],
        "envoy-module": [
            ["make", "envoy-module"],
            ["git", "--no-pager", "diff", "--exit-code", "reconciler/edge/envoy/*.so"],
        ],
        "fuzz-envoy-module": [_module("tests.edge.fuzz_http1_fixup")],
        "fuzz-parsers": [
            _pytest(f"MILL_ODD_INPUT={size['fuzz-parsers']}", *_find_tests("test_fuzz.py"))
        ],
    }


def run_part(commands: Sequence[Command]) -> str:
    """Run a part's commands and return its result: passed, failed or interrupted.

    A skipped test proves nothing, so the result says how many there were. It names failed tests.
    """
    tests = Lane("soak", ())
    with tempfile.NamedTemporaryFile("r") as record:
        result = _run_commands(commands, os.environ | {RECORD_FILE_ENV: record.name})
        tests.read_record(record.read())
    if result == "passed" and tests.skipped:
        return f"passed, with {len(tests.skipped)} of its tests skipped"
    if result.startswith("failed") and tests.failed:
        names = dict.fromkeys(test.partition("[")[0] for test in tests.failed)
        return f"failed in {len(tests.failed)} of its tests: `{'`, `'.join(names)}`"
    return result


def _run_commands(commands: Sequence[Command], env: Mapping[str, str]) -> str:
    batches = [commands] if isinstance(commands, ConcurrentCommands) else [[c] for c in commands]
    for batch in batches:
        children = [_start_command(command, env) for command in batch]
        try:
            if codes := [code for child in children if (code := child.wait())]:
                return f"failed with exit code {codes[0]}"
        except KeyboardInterrupt:
            _interrupt_commands([child for child in children if child.poll() is None])
            return "interrupted"
    return "passed"


def _start_command(command: Command, env: Mapping[str, str]) -> subprocess.Popen[bytes]:
    print(shlex.join(command), flush=True)
    # In its own session, the command gets exactly one SIGINT, however often Ctrl-C is pressed.
    return subprocess.Popen(
        command, cwd=ROOT, env=env, stdin=subprocess.DEVNULL, start_new_session=True
    )


def _interrupt_commands(children: Sequence[subprocess.Popen[bytes]]) -> None:
    for child in children:
        os.killpg(child.pid, signal.SIGINT)
    deadline = time.monotonic() + CLEANUP_TIMEOUT_S
    for child in children:
        try:
            child.wait(max(0.0, deadline - time.monotonic()))
        except subprocess.TimeoutExpired:
            os.killpg(child.pid, signal.SIGKILL)
            child.wait()


def _git(*arguments: str) -> str:
    command = ["git", *arguments]
    ran = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    return ran.stdout.strip()


def describe_commit() -> str:
    """Return the tested commit, marked if anything but the soak's own record has changed."""
    commit = _git("rev-parse", "--short=8", "HEAD") or "unknown"
    if _git("status", "--porcelain", "--", ".", f":!{RESULTS_FILE}", f":!{PAGE}"):
        return f"{commit}-dirty"
    return commit


def describe_size(name: str, sizes: Mapping[str, int]) -> str:
    if name == "mutation":
        return f"seed {MUTATION_SEED}, changes since `{MUTATION_BASE}`"
    if name not in FULL_SIZES:
        return "full"
    full, unit = FULL_SIZES[name]
    size = sizes.get(name, full)
    if size < full:
        return f"{size:,} of {full:,} {unit}"
    return f"{size:,} {unit}"


def run_parts(
    parts: Mapping[str, Sequence[Command]],
    on_result: Callable[[str, str, timedelta], None] = lambda *_: None,
) -> int:
    """Run the parts in order, print the summary and return the exit code.

    `on_result` gets the name, result and duration of each part that ran to its end.
    """
    results = dict.fromkeys(parts, "not run")
    durations = dict.fromkeys(parts, timedelta())
    for number, (name, commands) in enumerate(parts.items(), 1):
        print(f"\n-- {name} ({number} of {len(parts)})", flush=True)
        started_at = time.monotonic()
        results[name] = run_part(commands)
        durations[name] = timedelta(seconds=round(time.monotonic() - started_at))
        if results[name] == "interrupted":
            break
        on_result(name, results[name], durations[name])
    print(f"\nsoak tests of commit {describe_commit()}")
    for name, result in results.items():
        print(f"{name:18} {durations[name]}  {result}")
    remaining = " ".join(name for name in results if not results[name].startswith("passed"))
    print(f'FAILED; rerun with: make soak PARTS="{remaining}"' if remaining else "passed")
    return 128 + signal.SIGINT if "interrupted" in results.values() else int(bool(remaining))


def main(arguments: list[str]) -> int:
    parts = build_parts()
    parser = argparse.ArgumentParser(prog="python -m tests.runner.soak", description=__doc__)
    parser.add_argument(
        "parts", nargs="*", metavar="PART[=SIZE]", help="the parts to run; default: all"
    )
    parser.add_argument("--list", action="store_true", help="list the parts and exit")
    parser.add_argument(
        "--write-table", action="store_true", help="write the recorded results again and exit"
    )
    options = parser.parse_args(arguments)
    names = []
    sizes = {}
    for argument in options.parts:
        name, has_size, size = argument.partition("=")
        names.append(name)
        if not has_size:
            continue
        if name not in FULL_SIZES or not size.isdecimal() or int(size) == 0:
            sized = ", ".join(FULL_SIZES)
            parser.error(f"invalid size: {argument}. These parts take a positive number: {sized}")
        sizes[name] = int(size)
    if unknown := [name for name in names if name not in parts]:
        parser.error(f"unknown part: {', '.join(unknown)}. The parts are: {', '.join(parts)}")
    if options.list:
        print("\n".join(parts))
        return 0
    if options.write_table:
        write_table(ROOT, parts, VERSION)
        return 0
    commit = describe_commit()

    def record(name: str, result: str, duration: timedelta) -> None:
        last = PartResult(result, VERSION, commit, describe_size(name, sizes), str(duration))
        record_result(ROOT, parts, name, last)

    commands = build_parts(sizes)
    return run_parts({name: commands[name] for name in names or parts}, record)


if __name__ == "__main__":
    end_at_the_first_signal()
    sys.exit(main(sys.argv[1:]))
