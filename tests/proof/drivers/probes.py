"""Send the generated health check to real gunicorn apps, and read what they log."""

from __future__ import annotations

import contextlib
import http.client
import os
import re
import signal
import socket
import subprocess
from pathlib import Path

import pytest

from tests.importers.helpers import env_as_text, generate, read_generated_manifest
from tests.proof.drivers.packages import build_environment
from tests.proof.drivers.servers import TIMEOUT_S

_FLASK = "from flask import Flask\napp = application = Flask(__name__)\n"
_HANDLER = """@app.errorhandler(Exception)
def fail(error):
    app.logger.exception(error)
    return "", 500
"""
_SETTINGS = """ALLOWED_HOSTS = ["a.test"]
ROOT_URLCONF = "urls"
MIDDLEWARE = ["django.middleware.common.CommonMiddleware"]
LOGGING = {"version": 1, "disable_existing_loggers": False, "root": {"handlers": ["console"]},
    "handlers": {"console": {"class": "logging.StreamHandler"}}}
"""
_LOGIN = """from django.http import HttpResponse
def BasicAuthMiddleware(get_response):
    return lambda request: HttpResponse(status=401)
"""


def _create_django(route: str, settings: str = "") -> dict[str, str]:
    return {
        "manage.py": "os.environ.setdefault('DJANGO_SETTINGS_MODULE', 'settings')",
        "settings.py": _SETTINGS + settings,
        "urls.py": "from django.urls import include, path\ndef needs_data(request):\n"
        f"    return Page.objects.get(id=1)\nurlpatterns = [\n    {route},\n]\n",
        "wsgi.py": "from django.core.wsgi import get_wsgi_application\n"
        "application = get_wsgi_application()\n",
    }


PROJECTS = {
    "flask": ({"wsgi.py": _FLASK}, 404),
    "flask-with-handler": ({"wsgi.py": _FLASK + _HANDLER}, 404),
    "django-with-route": (_create_django("path('notes/', needs_data)"), 301),
    "django-with-root": (_create_django("path('', needs_data)"), 404),
    "django-with-login": (
        _create_django(
            "path('notes/', needs_data)", "MIDDLEWARE += ['login.BasicAuthMiddleware']\n"
        )
        | {"login.py": _LOGIN},
        401,
    ),
}


@pytest.mark.parametrize("name", PROJECTS)
def test_probe_passes_without_login_or_data_and_logs_nothing(name: str, tmp_path: Path) -> None:
    files, status = PROJECTS[name]
    project = tmp_path / "a"
    generate(project, files | {"Procfile": "web: gunicorn wsgi"}, "--domain", "test")
    (service,) = read_generated_manifest(project).services
    manifest = (project / "app.mill").read_text()
    if todo := re.search(r"health\s+(?:#\s+)?check(?:.*\n)+?.*:\n((?:#   .*\n)+)", manifest):
        with (project / ("settings.py" if "manage.py" in files else "wsgi.py")).open("a") as code:
            code.write(re.sub(r"(?m)^#   ", "", todo[1]))
    env = build_environment() | env_as_text(service) | {"DJANGO_SETTINGS_MODULE": "settings"}
    log = tmp_path / "log"
    with socket.create_server(("127.0.0.1", 0)) as listener, log.open("w") as output:
        server = subprocess.Popen(
            ["gunicorn", "--threads=8", f"--bind=fd://{listener.fileno()}", "wsgi"],
            cwd=project,
            env=env | {"HOME": str(tmp_path)},
            pass_fds=[listener.fileno()],
            stdout=output,
            stderr=output,
            start_new_session=True,
        )

        def probe(path: str) -> int:
            client = http.client.HTTPConnection(*listener.getsockname(), timeout=TIMEOUT_S)
            with contextlib.closing(client):
                client.request("GET", path, headers={"Host": service.routes[0].host})
                return client.getresponse().status

        try:
            assert probe(service.health.path) == status
            start = log.read_text()
            assert {probe(service.health.path) for _ in range(10)} == {status}
            assert log.read_text() == start
            probe("/missing")
            assert ("/missing" in log.read_text()) == ("manage.py" in files)
        finally:
            os.killpg(server.pid, signal.SIGKILL)
            server.wait()
