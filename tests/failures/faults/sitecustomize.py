"""Inject exceptions into the loops of a node whose PYTHONPATH has this directory.

Files in the directory MILL_TEST_FAULTS control it:

- `loops` has a line with the name of each loop that must fail when it starts.
- `item LOOP` has `KIND PATTERN`. The loop then fails on each such item, and adds the names of
  its other items of that kind to `passed LOOP`.
- `routes` makes the reader accept header values that Envoy rejects, as a bug in it would.
"""

import linecache
import os
import re
import sys
from pathlib import Path

FAULTS = Path(os.environ.get("MILL_TEST_FAULTS", ""))


def read_fault(name):
    try:
        return (FAULTS / name).read_text()
    except FileNotFoundError:
        return ""


def raise_at_next_line(frame, _event, _argument):
    if linecache.getline(frame.f_code.co_filename, frame.f_lineno).strip() == "try:":
        return raise_at_next_line  # this line has no instruction that `with` would cover
    raise ZeroDivisionError("injected")


def install():
    from msgspec.structs import replace

    from reconciler.util import containment

    supervise, enter = containment.supervise, containment.contain.__enter__

    async def supervise_with_fault(loop, *arguments, **options):
        async def run():
            if loop.name in read_fault("loops").splitlines():
                raise ZeroDivisionError("injected")
            await loop.run()

        await supervise(replace(loop, run=run), *arguments, **options)

    def enter_with_fault(self):
        loop = (containment._scope.get() or (None, ""))[1].removeprefix("loop ")
        kind, _, pattern = read_fault(f"item {loop.replace('/', '-')}").rpartition(" ")
        if pattern and self._kind == kind:
            if re.match(pattern, self._name):
                sys.settrace(lambda *_: None)  # Python turns it off again after the exception
                sys._getframe(1).f_trace = raise_at_next_line
            else:
                with (FAULTS / f"passed {loop}").open("a") as file:
                    file.write(f"{self._name}\n")
        return enter(self)

    containment.supervise, containment.contain.__enter__ = supervise_with_fault, enter_with_fault


if "reconciler.node" in sys.orig_argv:
    install()
if "MILL_TEST_FAULTS" in os.environ and read_fault("routes"):
    from reconciler.language import value_parsers

    value_parsers._MAX_LINE_CHARS = 20_000
