"""Run the tests with branch coverage, node processes included: `make coverage`.

The arguments are those of `tests.runner.parallel`. Measuring slows the tests, and the report is
also written if some fail.
"""

import ast
import os
import shutil
import subprocess
import sys
import sysconfig
from pathlib import Path

import coverage

from tests.mutation.areas import list_area_files
from tests.runner.parallel import ROOT

OUTPUT = ROOT / "build/coverage"
CONFIG = f"""\
[run]
branch = true
parallel = true
patch = _exit
data_file = {OUTPUT}/data
include = {ROOT}/reconciler/*
omit = */generated/*
disable_warnings = no-data-collected, module-not-measured, already-imported, trace-changed
"""
START_HOOK = (
    'import os; "MILL_COVERAGE" in os.environ and __import__("tests.mutation.coverage_start")\n'
)


def main() -> int:
    shutil.rmtree(OUTPUT, ignore_errors=True)
    OUTPUT.mkdir(parents=True)
    config = OUTPUT / "config"
    config.write_text(CONFIG)
    # Python reads this after mill.pth, which puts the checkout on the path.
    hook = Path(sysconfig.get_path("purelib"), "mill_coverage.pth")
    hook.write_text(START_HOOK)
    try:
        argv = [sys.executable, "-m", "tests.runner.parallel", *sys.argv[1:]]
        code = subprocess.call(argv, env=os.environ | {"MILL_COVERAGE": str(config)})
    finally:
        hook.unlink()
    print("combining the measurements", flush=True)
    measurement = coverage.Coverage(config_file=config, data_suffix=False)
    measurement.combine()
    measurement.save()
    files = list_area_files(ROOT)
    measurement.report(list(files))
    for file in files:
        missing = set(measurement.analysis2(file)[3])
        for node in ast.walk(ast.parse((ROOT / file).read_text())):
            if isinstance(node, ast.Raise) and node.lineno in missing:
                print(f"never raised: {file}:{node.lineno}", flush=True)
    percent = measurement.html_report(directory=str(OUTPUT / "html"))
    print(f"all of mill: {percent:.0f} %; see build/coverage/html/index.html")
    return code


if __name__ == "__main__":
    raise SystemExit(main())
