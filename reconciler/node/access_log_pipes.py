"""Create the pipes that carry Envoy's access log to the log process."""

from __future__ import annotations

from pathlib import Path

import structlog

from reconciler.errors import MillError
from reconciler.executor.agent.logs import LogStore
from reconciler.executor.rpc.messages import INGRESS_LOG

log = structlog.get_logger()


async def open_access_log_pipes(logs: LogStore) -> tuple[Path, ...]:
    """Return the pipes for the ingress access log, or () on failure: traffic must not wait for its
    log.
    """
    try:
        return tuple(map(Path, await logs.start_capturing_output(INGRESS_LOG)))
    except (MillError, OSError) as error:
        log.warning("no_access_log", reason=str(error))
        return ()
