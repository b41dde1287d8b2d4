"""Run the long soak tests, one part at a time: `make soak`, or `make soak PARTS="disk vm"`.

A failed part does not stop the others. The exit status is 1 if any part failed.
"""

from __future__ import annotations

import argparse
import os
import re
import shlex
import signal
import subprocess
import sys
import time
from collections.abc import Mapping, Sequence
from datetime import timedelta

from tests.runner.parallel import CLEANUP_TIMEOUT_S, ROOT, end_at_the_first_signal

Command = Sequence[str]


def _module(arguments: str) -> Command:
    return [sys.executable, "-m", *arguments.split()]


def _pytest(variables: str, *paths: str) -> Command:
    return ["env", *variables.split(), *_module("pytest -q --timeout 0"), *paths]


def _find_tests(pattern: str, containing: str = "") -> list[str]:
    paths = sorted((ROOT / "tests").rglob(pattern))
    return [str(p.relative_to(ROOT)) for p in paths if re.search(containing, p.read_text())]


def build_parts() -> dict[str, Sequence[Command]]:
    """Return the commands of each part. A part stops at its first failed command."""
    sampled = _find_tests("test_*.py", r"support.fault_points import|support import .*fault_points")
    sampled = [path for path in sampled if not path.startswith("tests/sim/")]
    return {
        "seeds": [_module("tests.sim.soak --goal 10000")],
        "good-deploys": [_module("tests.sim.whole.good_deploys")],
        "release-gates": [_module("tests.sim.whole.release_gates")],
        "check-histories": [
            _module("tests.git.real_gitea_checks"),
            _module("tests.git.check_histories"),
        ],
        "promises": [
            _module("tests.releases.exhaust"),
            _module("tests.releases.exhaust --mutants --depth 6"),
        ],
        "releases": [_module("tests.releases.run --seeds 0..1000")],
        "workload-moves": [_module("tests.sim.whole.workload_moves")],
        "leaderless": [
            _module("tests.sim.whole.leaderless"),
            _pytest("", "tests/machines/leaderless.py"),
        ],
        "mutation": [_module("tests.mutation")],
        "growth": [_module("tests.sim.scale.growth")],
        "linearizability": [_module("tests.proof.rounds --rounds 50")],
        "pushes": [_module("tests.proof.pushes")],
        "pipelines": [_module("tests.proof.pipelines")],
        "registry": [_module("tests.proof.registry")],
        "new-projects": [_module("tests.proof.new_projects")],
        "witness": [_module("tests.witness"), _module("tests.witness --quiet 30")],
        "traffic": [_module("tests.proof.traffic")],
        "disk": [_module("tests.proof.disk --builds 300")],
        "ageing": [_module("tests.proof.ageing")],
        "fresh-servers": [_module("tests.packaging.fresh_server")],
        "docker": [_module("tests.packaging.beside_docker")],
        "boxes": [_module("tests.vm.soak")],
        "vm": [_module("tests.vm.machine")],
        "ansible": [
            _pytest("", "tests/machines/scripted_setup.py"),
            _module("tests.packaging.unattended"),
        ],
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
        "long-tests": [[*_pytest("", *_find_tests("test_*.py", r"mark\.soak")), "-m", "soak"]],
        "rehearsals": [_pytest("MILL_REHEARSALS=20", "tests/end_to_end/test_rehearsals.py")],
        "fault-points": [_pytest("MILL_EVERY_POINT=1", "tests/sim", *sampled)],
        "failures": [_pytest("", *_find_tests("scenarios_*.py"))],
        "floods": [_pytest("MILL_FLOOD=10000", "tests/pki/test_floods.py")],
        "recovery": [_pytest("", "tests/proof/recovery.py")],
        "databases": [_pytest("", "-s", "tests/proof/databases.py")],
        "postgres-upgrade": [_pytest("", "tests/proof/postgres_upgrade.py")],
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
        "fuzz-parsers": [_pytest("MILL_ODD_INPUT=100", *_find_tests("test_fuzz.py"))],
    }


def run_part(commands: Sequence[Command]) -> str:
    """Run a part's commands and return its result: passed, failed or interrupted."""
    for command in commands:
        print(shlex.join(command), flush=True)
        # In its own session, the part gets exactly one SIGINT, however often Ctrl-C is pressed.
        child = subprocess.Popen(
            command, cwd=ROOT, stdin=subprocess.DEVNULL, start_new_session=True
        )
        try:
            if child.wait():
                return f"failed with exit code {child.returncode}"
        except KeyboardInterrupt:
            os.killpg(child.pid, signal.SIGINT)
            try:
                child.wait(CLEANUP_TIMEOUT_S)
            except subprocess.TimeoutExpired:
                os.killpg(child.pid, signal.SIGKILL)
                child.wait()
            return "interrupted"
    return "passed"


def run_parts(parts: Mapping[str, Sequence[Command]]) -> int:
    """Run the parts in order, print the summary and return the exit code."""
    describe = ["git", "describe", "--always", "--dirty", "--exclude=*"]
    commit = subprocess.run(describe, cwd=ROOT, capture_output=True, text=True, check=False).stdout
    results = dict.fromkeys(parts, "not run")
    durations = dict.fromkeys(parts, timedelta())
    for number, (name, commands) in enumerate(parts.items(), 1):
        print(f"\n-- {name} ({number} of {len(parts)})", flush=True)
        started_at = time.monotonic()
        results[name] = run_part(commands)
        durations[name] = timedelta(seconds=round(time.monotonic() - started_at))
        if results[name] == "interrupted":
            break
    print(f"\nsoak tests of commit {commit.strip() or 'unknown'}")
    for name, result in results.items():
        print(f"{name:18} {durations[name]}  {result}")
    remaining = " ".join(name for name, result in results.items() if result != "passed")
    print(f'FAILED; rerun with: make soak PARTS="{remaining}"' if remaining else "passed")
    return 128 + signal.SIGINT if "interrupted" in results.values() else int(bool(remaining))


def main(arguments: list[str]) -> int:
    parts = build_parts()
    parser = argparse.ArgumentParser(prog="python -m tests.runner.soak", description=__doc__)
    parser.add_argument("parts", nargs="*", metavar="PART", help="the parts to run; default: all")
    parser.add_argument("--list", action="store_true", help="list the parts and exit")
    options = parser.parse_args(arguments)
    if unknown := [name for name in options.parts if name not in parts]:
        parser.error(f"unknown part: {', '.join(unknown)}. The parts are: {', '.join(parts)}")
    if options.list:
        print("\n".join(parts))
        return 0
    return run_parts({name: parts[name] for name in options.parts or parts})


if __name__ == "__main__":
    end_at_the_first_signal()
    sys.exit(main(sys.argv[1:]))
