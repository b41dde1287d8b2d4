"""The client program of `callers.py`: send requests in a loop and print a line per response.

`calling.py writes RUN KEY` stores secrets through the local node, and `calling.py visits ADDRESS`
calls an ingress. Each request uses a new connection; status 0 means no response. It runs as a
script with only the standard library, so it starts quickly and costs a thirtieth of `curl`.
"""

from __future__ import annotations

import http.client
import itertools
import re
import sys
import time
from pathlib import Path

REQUEST_INTERVAL_S = 0.1


def send_request(
    host: str,
    port: int,
    method: str,
    path: str,
    headers: dict[str, str],
    timeout_s: float,
    body: str | None = None,
) -> str:
    """Send one request, and return its response body and status on one line."""
    connection = http.client.HTTPConnection(host, port, timeout=timeout_s)
    try:
        connection.request(method, path, body, headers)
        response = connection.getresponse()
        return f"{' '.join(response.read().decode().split())} {response.status}"
    except OSError, http.client.HTTPException:
        return " 0"
    finally:
        connection.close()


def write_secrets_forever(run: str, key: str) -> None:
    """Write the secrets `RUN.1`, `RUN.2` and so on. `key` is a `curl -K` file, which may change."""
    for number in itertools.count(1):
        name = f"{run}.{number}"
        match = re.search(r'Authorization: ([^"]+)', Path(key).read_text())
        assert match
        print(
            name,
            send_request(
                "127.0.0.1",
                4400,
                "PUT",
                f"/v1/secrets/{name}",
                {"Authorization": match[1], "Content-Type": "application/json"},
                60,
                '{"value": "x"}',
            ),
            flush=True,
        )
        time.sleep(REQUEST_INTERVAL_S)


def request_ingress_forever(address: str, interval_s: str | float = REQUEST_INTERVAL_S) -> None:
    """Call the ingress in a loop, and print each response with its time."""
    while True:
        result = send_request(address, 80, "GET", "/", {"Host": "app.example.com"}, 10)
        print(f"{time.time():.3f}", result, flush=True)
        time.sleep(float(interval_s))


if __name__ == "__main__":
    {"writes": write_secrets_forever, "visits": request_ingress_forever}[sys.argv[1]](*sys.argv[2:])
