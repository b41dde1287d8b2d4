"""gunicorn gets a check for any response, because its port stays open while its threads hang."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.importers.helpers import generate, read_generated_manifest, stack

UNROUTED = "/.well-known/mill-health"
FLASK = "from flask import Flask\napp = Flask(__name__)\n"
HANDLER = "@app.errorhandler(Exception)\ndef fail(error): ...\n"
SETTINGS = "ROOT_URLCONF = 'urls'\nMIDDLEWARE = ['django.middleware.common.CommonMiddleware']\n"
SETTINGS += "LOGGING = {}\n"


def django(routes: str, settings: str = "") -> dict[str, str]:
    urls = "".join(f"    {route},\n" for route in routes.split("; "))
    return {"manage.py": "", "settings.py": SETTINGS + settings, "urls.py": f"a = [\n{urls}]"}


@pytest.mark.parametrize(
    ("files", "path", "has_todo"),
    [
        ({"app.py": FLASK}, UNROUTED, False),
        ({"app.py": FLASK + HANDLER}, UNROUTED, True),
        ({"app.py": f"{FLASK}{HANDLER}app.register_error_handler(404, a)"}, UNROUTED, False),
        (django("path('api/', include(api)); path('api/notes/', notes)"), "/api/notes", False),
        (django("path('api/', include(api))"), UNROUTED, True),
        (django("path('notes/', notes); path('<slug>', page)"), UNROUTED, True),
        (django("path('notes/', notes)", "APPEND_SLASH = False"), UNROUTED, True),
        (
            django("path('notes/', notes)", "MIDDLEWARE += ['a.BasicAuthMiddleware']"),
            UNROUTED,
            True,
        ),
        (django("path('api/', include(api))", "FILTER = 'mill-health'"), UNROUTED, False),
    ],
)
def test_gunicorn_without_a_known_page_is_checked_for_any_response(
    files: dict[str, str], path: str, has_todo: bool, tmp_path: Path
) -> None:
    assert ("health check" in generate(tmp_path, files)) == has_todo
    assert read_generated_manifest(tmp_path).services[0].health.path == path
    assert 'status = "200-499"' in (tmp_path / "app.mill").read_text()


@pytest.mark.parametrize(
    "files",
    [
        {"app.py": f"{FLASK}{HANDLER}@app.route('/')\ndef index(): ..."},
        {"app.py": "app = FastAPI()"},
        django("path('admin/', admin.site.urls)"),
        django("path('api/', include(api))")
        | {"Dockerfile": "FROM python\nHEALTHCHECK CMD check\nCMD gunicorn wsgi"},
    ],
)
def test_other_checks_stay_and_need_no_todo(files: dict[str, str], tmp_path: Path) -> None:
    assert "health check" not in generate(tmp_path, files)
    assert "200-499" not in (tmp_path / "app.mill").read_text()


def test_logging_that_a_todo_adds_omits_the_probes(tmp_path: Path) -> None:
    assert "health check" not in generate(tmp_path, {"manage.py": "", "settings.py": "A = 1"})
    assert '"mill-health" not in record' in (tmp_path / "app.mill").read_text()


@pytest.mark.parametrize(
    ("settings", "program", "path"),
    [
        ("build: .", "gunicorn", UNROUTED),
        ("build: ., command: gunicorn app", "uvicorn", UNROUTED),
        ("build: ., command: uvicorn app", "gunicorn", ""),
        ("build: ., healthcheck: {test: check}", "gunicorn", ""),
        ("build: api", "gunicorn", ""),
    ],
)
def test_gunicorn_that_a_compose_file_builds_is_checked_for_any_response(
    settings: str, program: str, path: str, tmp_path: Path
) -> None:
    files = {
        "compose.yml": stack(f"web: {{{settings}, ports: ['80:80']}}"),
        "Dockerfile": f"FROM python\nCMD {program} app",
        "app.py": FLASK + HANDLER,
    }
    generate(tmp_path, files)
    assert read_generated_manifest(tmp_path).services[0].health.path == path
    assert ("register_error_handler" in (tmp_path / "app.mill").read_text()) == bool(path)
