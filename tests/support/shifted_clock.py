"""A clock for the nodes of `mill dev` that a test can move. The machine's own clock stays.

The nodes, their log and DNS processes, the CLI, TLS libraries and restic's snapshots follow it.
containerd, Envoy's timers and the containers do not.
"""

from __future__ import annotations

import os
import shutil
import struct
import subprocess
import time
from datetime import UTC, datetime
from pathlib import Path

# A node's periodic work of a minute or longer, such as trimming history, comes round sooner.
SITE_CUSTOMIZE = """
if b"reconciler.node" in open("/proc/self/cmdline", "rb").read():
    import asyncio
    sleep = asyncio.sleep
    asyncio.sleep = lambda delay, result=None: sleep(5.0 if delay >= 60 else delay, result)
"""
RESTIC = """#!/bin/sh
case " $* " in *" --time "*) ;; *" backup "*)
  now=$(( $(date +%s) + $(od -An -td8 -N8 {offsets}) ))
  set -- "$@" --time "$(date -d @$now '+%F %T')"
esac
exec {restic} "$@"
"""


class ShiftedClock:
    """The clock of the processes that are started with `environment`. Needs a C compiler."""

    def __init__(self, directory: Path) -> None:
        directory.mkdir(parents=True)
        self._offsets = directory / "offsets"
        self.offset_s = self._uptime_offset_s = 0
        self._offsets.write_bytes(bytes(16))
        library, source = directory / "shifted_clock.so", Path(__file__).with_suffix(".c")
        define = f'-DOFFSETS_PATH="{self._offsets}"'
        subprocess.run(["cc", "-shared", "-fPIC", "-O2", define, "-o", library, source], check=True)
        (directory / "sitecustomize.py").write_text(SITE_CUSTOMIZE)
        restic = directory / "restic"
        restic.write_text(RESTIC.format(offsets=self._offsets, restic=shutil.which("restic")))
        restic.chmod(0o755)
        self.environment = {
            "LD_PRELOAD": str(library),
            "PYTHONPATH": f"{directory}:{Path(__file__).parents[2]}",
            "PATH": f"{directory}:{os.environ['PATH']}",
        }

    def now(self) -> datetime:
        return datetime.fromtimestamp(time.time() + self.offset_s, UTC)

    def pass_time_until(self, moment: datetime) -> None:
        """Move the clock and the uptime, as if the machine had been suspended until `moment`."""
        step_s = round((moment - self.now()).total_seconds())
        assert step_s >= 0, f"{moment} has passed"
        self._uptime_offset_s += step_s
        self.set_offset(self.offset_s + step_s)

    def set_offset(self, offset_s: int) -> None:
        """Set the clock, as `date --set` would, this far from the real time."""
        self.offset_s = offset_s
        with self._offsets.open("r+b") as file:
            file.write(struct.pack("=2q", offset_s, self._uptime_offset_s))
