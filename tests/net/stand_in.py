from __future__ import annotations

import subprocess
from collections.abc import Iterator
from contextlib import closing, contextmanager

from reconciler.net.netns import NETNS_DIR
from tests.net.lab_network import bind_socket
from tests.net.listening_containers import PORT

STAND_IN = "169.254.77.7"


@contextmanager
def listen_at_stand_in(netns: str) -> Iterator[None]:
    subprocess.run(["ip", "-n", netns, "addr", "add", STAND_IN, "dev", "lo"], check=True)
    try:
        with closing(bind_socket(str(NETNS_DIR / netns), STAND_IN, port=PORT)):
            yield
    finally:
        subprocess.run(["ip", "-n", netns, "addr", "del", STAND_IN, "dev", "lo"], check=True)
