"""Wait for a new container to open its port, so that its first probe runs as soon as it can pass.

A refused connection attempt costs a fraction of a failed probe, which also lists the container's
ports, reads its log and is reported to the leader.
"""

from __future__ import annotations

import asyncio
import errno
import socket

from reconciler.errors import MillError
from reconciler.executor.agent.health_probes import INITIAL_PROBE_TIMES_MS, ProbeTarget

MIN_POLL_INTERVAL_S = 0.005
POLL_INTERVAL_PER_AGE = 0.05
"""The interval grows with the container's age, so that polling adds at most 5 % to its startup
time, and a slow start causes few attempts.
"""


async def wait_for_open_port(target: ProbeTarget, age_s: float, probe_delay_s: float) -> bool:
    """Wait until the target's port stops refusing connections, or is open for UDP. Return False if
    the next probe is due first.

    `age_s` is the time since the container started. The wait does not end before the first of
    INITIAL_PROBE_TIMES_MS, and a closed port is not probed before the last.
    """
    loop = asyncio.get_running_loop()
    started_at = loop.time() - age_s
    probe_age_s = max(age_s + probe_delay_s, INITIAL_PROBE_TIMES_MS[-1] / 1000)
    await asyncio.sleep(INITIAL_PROBE_TIMES_MS[0] / 1000 - age_s)
    try:
        with await target.make_socket() as sock:
            while _is_refused(sock, target) and not target.is_udp_port_open():
                age_s = loop.time() - started_at
                if age_s >= probe_age_s:
                    return False
                interval_s = max(MIN_POLL_INTERVAL_S, age_s * POLL_INTERVAL_PER_AGE)
                await asyncio.sleep(min(interval_s, probe_age_s - age_s))
    except MillError, OSError:
        pass  # the probe will meet the same error, and report it
    return True


def _is_refused(sock: socket.socket, target: ProbeTarget) -> bool:
    """Try to connect a non-blocking socket, and return True if that is refused or still pending.

    On the local bridge, the result is usually known when the first call returns. The second call
    reads it, and on Linux makes a refused socket ready for another attempt.
    """
    code = sock.connect_ex((target.address, target.port))
    if code == errno.EINPROGRESS:
        code = sock.connect_ex((target.address, target.port))
    return code in (errno.ECONNREFUSED, errno.EALREADY)
