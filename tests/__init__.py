"""The test suite, and the helpers that the benchmarks and the demo share with it."""

import os
import sys

# The tests start mill hundreds of times. Some container images disable the bytecode cache, and each
# process would then spend half of its start-up time compiling 400 files.
os.environ.pop("PYTHONDONTWRITEBYTECODE", None)
sys.dont_write_bytecode = False  # pytest itself has already read the variable
