"""Start coverage.py. During `make coverage`, every Python process imports this module first."""

import os
import sys
import threading
import time

import coverage

SAVE_INTERVAL_S = 5.0

_measurement = coverage.Coverage(config_file=os.environ["MILL_COVERAGE"], auto_data=True)


def _save_periodically() -> None:
    while True:
        time.sleep(SAVE_INTERVAL_S)
        _measurement.save()


# Tests kill nodes, which then save nothing at their exit.
if {"reconciler.node", "agent"} & set(sys.orig_argv):
    threading.Thread(target=_save_periodically, daemon=True).start()
_measurement.start()
