"""Stand-ins for the internet on a laptop's network: DNS, Let's Encrypt and Docker Hub.

Every other name resolves to the first server. Pebble validates its challenges for real.
"""

from __future__ import annotations

import contextlib
import os
import socketserver
import subprocess
import threading
from collections.abc import Iterator, Sequence
from pathlib import Path

import dns.message
import dns.rdatatype
import dns.rrset

from reconciler.pki.certificates import create_ca, issue_tls_identity
from tests.images.build import BuiltTestImage, LayerFile, build_layer, push_image
from tests.images.compile import IMAGE_CACHE_DIR
from tests.images.debian import build_debian_image
from tests.images.registry import local_registry
from tests.support.pebble import Pebble
from tests.vm.boxes import SystemdBox
from tests.vm.ssh_servers import LAPTOP_ADDRESS, Laptop

ACME_HOST, REGISTRY_HOST = "acme-v02.api.letsencrypt.org", "registry-1.docker.io"
FIRST_ADDRESS = "198.51.100.1"
PROXY_CONFIG = """
daemon off; master_process off; pid {directory}/nginx.pid; events {{ }}
http {{
  access_log off; proxy_buffering off; proxy_set_header Host $host;
  client_body_temp_path {directory}; proxy_temp_path {directory};
  ssl_certificate {directory}/cert.pem; ssl_certificate_key {directory}/cert.pem;
  server {{
    listen 443 ssl; server_name {acme_host};
    location = /directory {{ proxy_pass https://127.0.0.1:{acme_port}/dir; }}
    location / {{ proxy_pass https://127.0.0.1:{acme_port}; }}
  }}
  server {{
    listen 443 ssl; server_name {registry_host};
    location / {{ proxy_pass {registry_url}; }}
  }}
}}
"""
IMAGE_NGINX_CONFIG = b"""
daemon off; user root; error_log stderr; pid /tmp/nginx.pid; events { }
http { access_log /dev/stdout; include mime.types; include conf.d/*.conf; }
"""


class _NameServer(socketserver.BaseRequestHandler):
    """Unlike Pebble's DNS server, it also answers the query by which a node checks its DNS."""

    def handle(self) -> None:
        data, sock = self.request
        response = dns.message.make_response(dns.message.from_wire(data))
        (question,) = response.question
        if question.rdtype == dns.rdatatype.A:
            is_stand_in = question.name.to_text(omit_final_dot=True) in (ACME_HOST, REGISTRY_HOST)
            address = LAPTOP_ADDRESS if is_stand_in else FIRST_ADDRESS
            response.answer.append(dns.rrset.from_text(question.name, 60, "IN", "A", address))
        sock.sendto(response.to_wire(), self.client_address)


def build_nginx_image() -> BuiltTestImage:
    """Build a stand-in for `nginx:alpine`, on which `mill new` puts a static site."""
    config = build_layer([LayerFile("etc/nginx/nginx.conf", IMAGE_NGINX_CONFIG)])
    cache = IMAGE_CACHE_DIR / "nginx-packages"
    return build_debian_image(["nginx"], cache, {}, {}, [config], Cmd=["/usr/sbin/nginx"])


@contextlib.contextmanager
def serve_internet(
    directory: Path,
    laptop: Laptop,
    servers: Sequence[SystemdBox],
    images: dict[str, BuiltTestImage],
) -> Iterator[None]:
    """Serve the stand-ins, with `images` by NAME:TAG. The servers trust their certificates, and the
    laptop's curl trusts Pebble's.
    """
    ca = create_ca()
    identity = issue_tls_identity(ca, ACME_HOST, names=(REGISTRY_HOST,))
    (directory / "cert.pem").write_bytes(identity.cert_pem + identity.key_pem)
    for server in servers:
        server.run(f"echo '{ca.cert_pem.decode()}' >>/etc/ssl/certs/ca-certificates.crt")
    with contextlib.ExitStack() as cleanup:
        with _enter_network(laptop.netns):
            pebble = Pebble(directory, 80, FIRST_ADDRESS)
            cleanup.callback(pebble.close)
            pebble.start()
            names = cleanup.enter_context(socketserver.UDPServer((LAPTOP_ADDRESS, 53), _NameServer))
            threading.Thread(target=names.serve_forever).start()
            cleanup.callback(names.shutdown)
            (laptop.home / "pebble.pem").write_text(pebble.issuing_root_pem())
            registry_url = cleanup.enter_context(local_registry(directory / "registry"))
            for reference, image in images.items():
                push_image(registry_url, *f"library/{reference}".split(":"), image)
            config = PROXY_CONFIG.format(
                directory=directory,
                acme_host=ACME_HOST,
                acme_port=pebble.port,
                registry_host=REGISTRY_HOST,
                registry_url=registry_url,
            )
            (directory / "nginx.conf").write_text(config)
            proxy = ["nginx", "-e", "stderr", "-c", directory / "nginx.conf"]
            cleanup.callback(cleanup.enter_context(subprocess.Popen(proxy)).terminate)
        records = "".join(f'resolve = "*:{port}:{FIRST_ADDRESS}"\n' for port in (80, 443))
        (laptop.home / ".curlrc").write_text(f"{records}cacert = {laptop.home}/pebble.pem\n")
        yield


@contextlib.contextmanager
def connect_to_package_registries(laptop: Laptop) -> Iterator[None]:
    """Give the laptop this host's outside access, which a build of the package needs."""
    argv = ["slirp4netns", "--configure", "--disable-host-loopback", "--ready-fd=1"]
    argv += ["--netns-type=path", str(laptop.netns), "tap0"]
    with subprocess.Popen(argv, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL) as slirp:
        try:
            assert slirp.stdout.read(1)
            yield
        finally:
            slirp.terminate()


@contextlib.contextmanager
def _enter_network(netns: Path) -> Iterator[None]:
    """Move this thread, and the programs that it starts, into a network namespace."""
    with open("/proc/thread-self/ns/net") as original, netns.open() as target:
        os.setns(target)
        try:
            yield
        finally:
            os.setns(original)
