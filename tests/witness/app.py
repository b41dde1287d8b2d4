"""The program in the witness's containers: `app.py ROLE [SECONDS]`.

`web` and `files` serve HTTP. The other roles send the witness a tick ten times a second, so that it
knows what ran when, whatever the cluster believes.
"""

from __future__ import annotations

import contextlib
import json
import os
import signal
import socket
import sys
import time
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

TICK_ADDRESS = ("198.51.100.1", 7000)
OUTSIDE_HOST, OUTSIDE_PORT = "outside.example.com", 8080
LARGE_PAGE_BYTES = 50_000
ROWS_FILE = "/data/rows"


idle_connections = []


def query(sql, *parameters):
    """Run a statement on a pooled connection, or on a new one if that is missing or broken."""
    import psycopg

    def run_on(connection):
        rows = connection.execute(sql, parameters).fetchall()
        idle_connections.append(connection)
        return rows

    with contextlib.suppress(IndexError, psycopg.OperationalError):
        return run_on(idle_connections.pop())
    address = f"host=db.mill user=app dbname=shop password={os.environ['APP_PASSWORD']}"
    return run_on(
        psycopg.connect(address, autocommit=True, connect_timeout=8, tcp_user_timeout=8000)
    )


def insert_row(item):
    """Store a row. Return the database's address and start time. A repeated request is harmless."""
    sql = """with added as (insert into orders values (%s) on conflict do nothing)
        select host(inet_server_addr()), pg_postmaster_start_time()::text"""
    return query(sql, item)[0]


def append_row(item):
    with open(ROWS_FILE, "a") as rows:
        rows.write(f"\n{item}\n")  # a full disk may have left half a line
        rows.flush()
        os.fsync(rows.fileno())


def read_rows():
    with open(ROWS_FILE) as rows:
        return rows.read().split()


class Handler(BaseHTTPRequestHandler):
    protocol_version = "HTTP/1.1"
    wbufsize = 1 << 16  # the head and the body leave together, as from most servers

    def do_GET(self):
        role, node, release = sys.argv[1], os.environ["MILL_NODE"], os.environ.get("RELEASE", "")
        status, name = 200, self.path.rpartition("/")[2]
        body = {"node": node, "alloc": os.environ["MILL_ALLOC"], "release": release}
        if role in self.headers.get("X-Crash", "").split() and name != "health":
            os._exit(1)
        if node in self.headers.get("X-Hang-On", "").split():
            self.rfile.read(1)  # until the ingress closes the connection
            self.close_connection = True
            return
        try:
            if release.endswith("-unhealthy") or (release.endswith("-errors") and name != "health"):
                status = 500
            elif name == "outside":
                socket.create_connection((OUTSIDE_HOST.encode(), OUTSIDE_PORT), 3).close()
            elif name == "large":
                body["padding"] = " " * LARGE_PAGE_BYTES
            elif name == "rows" and role == "web":
                body["rows"] = [row[0] for row in query("select item from orders")]
            elif name == "rows":
                body["rows"] = read_rows()
            elif self.command == "POST" and role == "web":
                body["database"], body["database_started"] = insert_row(name)
            elif self.command == "POST":
                append_row(name)
        except Exception as error:  # noqa: BLE001 - as a web framework does
            status, body["error"] = 500, str(error)
        data = json.dumps(body).encode()
        self.send_response(status)
        self.send_header("Content-Length", str(len(data)))
        self.end_headers()
        self.wfile.write(data)

    do_POST = do_GET

    def log_message(self, *_):
        pass


def tick_for(role, seconds):
    """Send ticks with this machine's monotonic time, which all namespaces share."""
    instance = f"{os.environ['MILL_ALLOC']}/{os.urandom(3).hex()}"
    ends_at = time.monotonic() + seconds
    with socket.socket(socket.AF_INET, socket.SOCK_DGRAM) as sender:
        while (now := time.monotonic()) < ends_at:
            with contextlib.suppress(OSError):
                tick = f"{role} {instance} {os.environ['MILL_NODE']} {now}"
                sender.sendto(tick.encode(), TICK_ADDRESS)
            time.sleep(0.1)


def main(role, seconds="inf"):
    signal.signal(signal.SIGTERM, lambda *_: os._exit(143))
    if role in ("web", "files"):
        ThreadingHTTPServer.request_queue_size = 128
        ThreadingHTTPServer(("", 8080), Handler).serve_forever()
    if role == "migrate":
        query("select 1")
    tick_for(role, float(seconds))
    if role == "migrate":
        insert_row(f"migrated-{os.environ['RELEASE']}")


if __name__ == "__main__":
    main(*sys.argv[1:])
