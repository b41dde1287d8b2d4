"""Respond with the variable VERSION over HTTP or gRPC. This runs in a container."""

import os
import signal
import sys
from concurrent.futures import ThreadPoolExecutor
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


class VersionHandler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = -1

    def do_GET(self):
        version = os.environ["VERSION"].encode()
        self.send_response(200)
        self.send_header("Content-Length", str(len(version)))
        self.end_headers()
        self.wfile.write(version)

    def log_message(self, *_):
        pass


def serve_http():
    signal.signal(signal.SIGTERM, lambda *_: sys.exit())
    ThreadingHTTPServer(("", 8080), VersionHandler).serve_forever()


def serve_grpc():
    import grpc

    method = grpc.unary_unary_rpc_method_handler(lambda *_: os.environ["VERSION"].encode())
    service = grpc.method_handlers_generic_handler("demo.Demo", {"GetVersion": method})
    server = grpc.server(ThreadPoolExecutor(2), [service])
    server.add_insecure_port("[::]:8080")
    server.start()
    signal.signal(signal.SIGTERM, lambda *_: server.stop(grace=2))
    server.wait_for_termination()


if __name__ == "__main__":
    {"http": serve_http, "grpc": serve_grpc}[sys.argv[1]]()
