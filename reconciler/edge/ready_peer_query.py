"""Exit with 0 if some other node has a leader, and its own health path passes.

The arguments are the cluster's CA file and the URLs of the nodes' APIs. This runs as a script,
because the DNS process saves the memory of `ssl`. It imports only the standard library, so that it
also works after a failed upgrade.
"""

from __future__ import annotations

import http.client
import json
import ssl
import sys
from contextlib import closing
from urllib.parse import urlsplit

QUERY_TIMEOUT_S = 3.0
MAX_RESPONSE_BYTES = 4096


def is_peer_ready(url: str, ca_file: str) -> bool:
    address = urlsplit(url)
    try:
        connection = http.client.HTTPConnection(address.netloc, timeout=QUERY_TIMEOUT_S)
        if address.scheme == "https":
            context = ssl.create_default_context(cafile=ca_file)
            context.check_hostname = False  # any node of this cluster will do
            connection = http.client.HTTPSConnection(
                address.netloc, timeout=QUERY_TIMEOUT_S, context=context
            )
        with closing(connection):
            connection.request("GET", "/readyz")
            response = connection.getresponse()
            body = json.loads(response.read(MAX_RESPONSE_BYTES))
    except OSError, http.client.HTTPException, ValueError:
        return False
    return response.status == 200 and isinstance(body, dict) and body.get("ingress") is True


if __name__ == "__main__":
    sys.exit(not any(is_peer_ready(url, sys.argv[1]) for url in sys.argv[2:]))
