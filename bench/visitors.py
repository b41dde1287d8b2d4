"""An alias of `python -m bench.slow_clients`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("bench.slow_clients", run_name="__main__", alter_sys=True)
