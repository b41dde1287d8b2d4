"""Start coverage.py. During `make coverage`, every Python process imports this module first."""

import atexit
import os
import sys
import threading

import coverage

SAVE_INTERVAL_S = 5.0

_measurement = coverage.Coverage(config_file=os.environ["MILL_COVERAGE"], auto_data=True)
_exiting = threading.Event()


def _save_periodically() -> None:
    while not _exiting.wait(SAVE_INTERVAL_S):
        _measurement.save()


_measurement.start()
_saver = threading.Thread(target=_save_periodically, daemon=True)
# Tests kill nodes, which then save nothing at their exit.
if {"reconciler.node", "agent"} & set(sys.orig_argv):
    _saver.start()


# This runs before the exit handler of coverage.py, which closes every thread's SQLite connection.
# Closing one during a save crashes the process with SIGSEGV.
@atexit.register
def _stop_saving() -> None:
    _exiting.set()
    if _saver.is_alive():
        _saver.join()
