"""An alias of `python -m bench.push_to_response`."""

import runpy

if __name__ == "__main__":
    runpy.run_module("bench.push_to_response", run_name="__main__", alter_sys=True)
