"""A shop whose home page needs other services. All of its slowness is sleep."""

import itertools
import json
import os
import select
import socket
import tempfile
import threading
import time
from pathlib import Path

from flask import Flask, Response, abort, request

app = Flask(__name__)
SETTINGS = json.loads(Path("settings.json").read_text())
FAULT_FILE = Path(tempfile.gettempdir(), "fault-" + os.environ["MILL_ALLOC"])
visits = itertools.count()
has_broken = threading.Event()


@app.before_request
def suffer():
    """Apply the replica's fault. That of a release begins with its first visitors."""
    if request.path != "/" and next(visits) >= 3:
        has_broken.set()
    fault = FAULT_FILE.read_text() if FAULT_FILE.exists() else ""
    fault = fault or (SETTINGS["bug"] if has_broken.is_set() else "")
    if fault == "slow":
        time.sleep(5)
    elif fault == "errors":
        abort(500)
    elif fault == "hang":
        threading.Event().wait()
    elif (fault == "stuck" and request.path != "/about") or (fault, request.path) == ("probe", "/"):
        wait_until_client_leaves()
    elif fault == "crash":
        os._exit(3)  # gunicorn's master takes this code for a failed boot, and exits


def wait_until_client_leaves():
    """Hang, as with a leaked connection pool, and then free the thread for static pages."""
    select.select([request.environ["gunicorn.socket"]], [], [])
    abort(500)


@app.after_request
def add_version(response):
    response.headers["Version"] = SETTINGS["version"]
    return response


@app.route("/")
def home():
    if SETTINGS["service"]:
        socket.create_connection(tuple(SETTINGS["service"]), 5).close()
    if SETTINGS["database"]:
        import pg8000.native

        with pg8000.native.Connection("app", **SETTINGS["database"]) as connection:
            connection.run("select * from products")
    return "ok"


@app.route("/about")
def about():
    return "ok"


@app.route("/work")
def work():
    time.sleep(SETTINGS["work_s"])
    return "ok"


@app.route("/hang")
def hang():
    threading.Event().wait()


@app.route("/download/<int:size>")
def download(size):
    chunks = (bytes(min(65536, size - start)) for start in range(0, size, 65536))
    return Response(chunks, headers={"Content-Length": size})
