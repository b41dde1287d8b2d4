"""Pull errors and hints on a machine without internet access."""

from __future__ import annotations

import json
import os
import subprocess
import sys
from collections.abc import Callable, Iterator

import pytest

pytestmark = pytest.mark.containers

OFFLINE_RESOLVE_SCRIPT = """\
import asyncio, json, socket, sys, threading
from reconciler.oci.registry import resolve_image_digest
from reconciler.oci.registry_session import ImagePullError

server = socket.socket(socket.AF_INET, socket.SOCK_DGRAM)
server.bind(("127.0.0.1", 53))

def serve():
    while True:
        query, caller = server.recvfrom(512)
        end = query.index(0, 12) + 5
        found = address and query[end - 3] == 1  # an A
        head = query[:2] + bytes([0x81, 0x80 + int(code), 0, 1, 0, bool(found), 0, 0, 0, 0])
        record = bytes.fromhex("c00c00010001000000050004") + socket.inet_aton(address or "0.0.0.0")
        server.sendto(head + query[12:end] + record * bool(found), caller)

threading.Thread(target=serve, daemon=True).start()
for line in sys.stdin:
    image, code, address = line.strip().split(",")
    try:
        sys.exit(f"found: {asyncio.run(resolve_image_digest(image, None))}")
    except ImagePullError as error:
        print(json.dumps([error.reason, error.hint]), flush=True)
"""
"""A script with a name server that gives a configured response to every query (RFC 1035, 4.1.1),
and a client that resolves images through it.
"""
NXDOMAIN, SERVFAIL = 3, 2
OfflineResolver = Callable[[str, int, str], list[str]]


@pytest.fixture(scope="module")
def resolve_offline(tmp_path_factory: pytest.TempPathFactory) -> Iterator[OfflineResolver]:
    """Yield a function that returns the pull error's reason and hint on an offline machine, for a
    given DNS response.
    """
    resolv_conf = tmp_path_factory.mktemp("offline") / "resolv.conf"
    resolv_conf.write_text("nameserver 127.0.0.1\n")
    setup_script = f'ip link set lo up && mount --bind {resolv_conf} /etc/resolv.conf && exec "$@"'
    with subprocess.Popen(
        [
            "unshare",
            "-n",
            "-m",
            "sh",
            "-c",
            setup_script,
            "sh",
            sys.executable,
            "-c",
            OFFLINE_RESOLVE_SCRIPT,
        ],
        env={"PATH": os.environ["PATH"]},
        stdin=subprocess.PIPE,
        stdout=subprocess.PIPE,
        text=True,
    ) as process:

        def resolve_image(image: str, code: int, address: str) -> list[str]:
            assert process.stdout is not None
            print(image, code, address, sep=",", file=process.stdin, flush=True)
            return list(json.loads(process.stdout.readline()))

        yield resolve_image


@pytest.mark.parametrize(
    ("image", "code", "address", "reason"),
    [
        ("python:3.12", NXDOMAIN, "", "cannot resolve registry-1.docker.io: no such host"),
        ("ghcr.io/acme/web:v1", NXDOMAIN, "", "cannot resolve ghcr.io: no such host"),
        ("python:3.12", SERVFAIL, "", "cannot resolve registry-1.docker.io: no response from DNS"),
        ("python:3.12", 0, "192.0.2.1", "registry-1.docker.io is not responding: "),
    ],
)
def test_unreachable_public_registry_suggests_a_proxy_or_mill_push(
    resolve_offline: OfflineResolver, image: str, code: int, address: str, reason: str
) -> None:
    message, hint = resolve_offline(image, code, address)
    assert message.startswith(reason)
    assert "https_proxy" in hint
    assert "mill push" in hint
    assert "check the registry name" not in hint


def test_unresolvable_private_registry_suggests_checking_its_name(
    resolve_offline: OfflineResolver,
) -> None:
    message, hint = resolve_offline("registry.acme.example/web:v1", NXDOMAIN, "")
    assert message == "cannot resolve registry.acme.example: no such host"
    assert hint.startswith("check the registry name")
