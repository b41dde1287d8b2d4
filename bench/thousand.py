"""An alias of `python -m bench.large_deploy`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("bench.large_deploy", run_name="__main__", alter_sys=True)
