"""Build an example image without network access or BuildKit, from this machine's Python and a small
web server.
"""

from __future__ import annotations

import hashlib
import io
import json
import os
import platform
import subprocess
import sys
import tarfile
from dataclasses import dataclass, field
from functools import cache
from pathlib import Path

EXAMPLE_TAGS = ("v1", "v2")
"""There are two, so that users can try an update and a rollback."""
MANIFEST_MEDIA_TYPE = "application/vnd.oci.image.manifest.v1+json"
_CONFIG_MEDIA_TYPE = "application/vnd.oci.image.config.v1+json"
_LAYER_MEDIA_TYPE = "application/vnd.oci.image.layer.v1.tar"
_ARCHITECTURES = {"x86_64": "amd64", "aarch64": "arm64"}

_LIST_RUNTIME_FILES_SCRIPT = """
import sys
sys.modules["ssl"] = None  # as large as all the rest; the page does without
import encodings.idna, encodings.latin_1, http.server, json, os, re, signal, socket
client, connection = socket.socketpair()  # a request loads the modules that are imported lazily
client.sendall(b"GET / HTTP/1.0\\r\\nHost: hello\\r\\n\\r\\n")
http.server.BaseHTTPRequestHandler(connection, ("", 0), None)
modules = {getattr(module, "__file__", None) for module in sys.modules.values()}
mapped = {line.split(None, 5)[5].strip() for line in open("/proc/self/maps") if "/" in line}
print(json.dumps(sorted(path for path in modules | mapped if path and os.path.isfile(path)
                        and "/locale/" not in path)))
"""
"""A script that lists the files that Python needs to serve HTTP: modules, libraries and the
interpreter.
"""

_HELLO_SERVER_SOURCE = b'''"""One page that says who answers; /health is its health check."""
import os
import signal
import sys
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class Page(BaseHTTPRequestHandler):
    def do_GET(self):
        who = {name: os.environ.get(f"MILL_{name.upper()}", "?") for name in ("node", "alloc")}
        body = f"hello from VERSION, {who['alloc']} on {who['node']}\\n".encode()
        self.send_response(200)
        self.send_header("content-type", "text/plain; charset=utf-8")
        self.send_header("content-length", str(len(body)))
        self.end_headers()
        self.wfile.write(body)

    def log_request(self, code="-", size="-"):
        if self.path != "/health":
            super().log_request(code, size)


signal.signal(signal.SIGTERM, lambda *_: os._exit(0))
port = int(os.environ["PORT"])
with ThreadingHTTPServer(("", port), Page) as server:
    print(f"VERSION serves on port {port}", flush=True)
    server.serve_forever()
'''


@dataclass
class ExampleImages:
    """The example images: blobs by digest, and manifests by tag."""

    blobs: dict[str, bytes] = field(default_factory=dict)
    tags: dict[str, bytes] = field(default_factory=dict)

    def add_blob(self, data: bytes) -> str:
        """Store a blob and return its digest."""
        digest = f"sha256:{hashlib.sha256(data).hexdigest()}"
        self.blobs[digest] = data
        return digest


def build_example_images() -> ExampleImages:
    """Build every version of the example image. They share the Python layer, about 12 MB."""
    images = ExampleImages()
    python = images.add_blob(_pack_layer(_python_layer_files()))
    for version in EXAMPLE_TAGS:
        page = images.add_blob(
            _pack_layer({"/hello.py": _HELLO_SERVER_SOURCE.replace(b"VERSION", version.encode())})
        )
        libraries = sorted(
            {str(Path(path).parent) for path in _list_runtime_files() if ".so" in path}
        )
        config = images.add_blob(
            json.dumps(
                {
                    "architecture": _ARCHITECTURES.get(platform.machine(), platform.machine()),
                    "os": "linux",
                    "rootfs": {"type": "layers", "diff_ids": [python, page]},
                    "config": {
                        "Entrypoint": [_interpreter_path(), "-I", "-S", "-B", "/hello.py"],
                        "Env": [f"LD_LIBRARY_PATH={':'.join(libraries)}"],
                    },
                }
            ).encode()
        )
        layers = [
            {"mediaType": _LAYER_MEDIA_TYPE, "digest": layer, "size": len(images.blobs[layer])}
            for layer in (python, page)
        ]
        images.tags[version] = json.dumps(
            {
                "schemaVersion": 2,
                "mediaType": MANIFEST_MEDIA_TYPE,
                "layers": layers,
                "config": {
                    "mediaType": _CONFIG_MEDIA_TYPE,
                    "digest": config,
                    "size": len(images.blobs[config]),
                },
            }
        ).encode()
    return images


def _interpreter_path() -> str:
    return str(Path(sys.executable).resolve())


@cache
def _list_runtime_files() -> list[str]:
    result = subprocess.run(
        [_interpreter_path(), "-I", "-S", "-c", _LIST_RUNTIME_FILES_SCRIPT],
        check=True,
        capture_output=True,
        text=True,
    )
    paths = json.loads(result.stdout)
    assert isinstance(paths, list)
    return paths


def _python_layer_files() -> dict[str, bytes | Path]:
    """Return the Python layer's files under their host paths, so that Python finds its modules. A
    Path value is a symlink target.
    """
    files: dict[str, bytes | Path] = {}
    for name in _list_runtime_files():
        path = Path(name)
        files[name] = path.read_bytes()
        if ".so" in path.name:  # libraries are loaded through symlinks with shorter names
            stem = path.name.partition(".so")[0]
            files |= {
                str(other): Path(os.readlink(other))
                for other in path.parent.glob(f"{stem}.so*")
                if other.is_symlink() and other.resolve() == path.resolve()
            }
        elif path.suffix == ".py":
            cached = path.parent / "__pycache__" / f"{path.stem}.{sys.implementation.cache_tag}.pyc"
            if cached.is_file():
                files[str(cached)] = cached.read_bytes()
    for loader in (*Path("/lib64").glob("ld-*.so*"), *Path("/lib").glob("ld-*.so*")):
        files[str(loader)] = loader.read_bytes()
    return files


def _pack_layer(files: dict[str, bytes | Path] | dict[str, bytes]) -> bytes:
    """Pack files into a tar layer. Directories that are symlinks on the host, such as /lib, become
    real ones, so a file is stored under each name by which it is loaded.
    """
    raw = io.BytesIO()
    with tarfile.open(fileobj=raw, mode="w", format=tarfile.GNU_FORMAT) as tar:
        for name, content in sorted(files.items()):
            entry = tarfile.TarInfo(name.lstrip("/"))
            entry.mode = 0o755
            if isinstance(content, Path):
                entry.type, entry.linkname = tarfile.SYMTYPE, str(content)
                tar.addfile(entry)
                continue
            entry.size = len(content)
            # Python uses cached bytecode only if the source's mtime matches the one recorded in it.
            entry.mtime = int(Path(name).stat().st_mtime) if Path(name).exists() else 0
            tar.addfile(entry, io.BytesIO(content))
    return raw.getvalue()
