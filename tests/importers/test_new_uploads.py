"""`mill new` lets two versions share uploads, but never a database."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.plan.stateful_services import stops_first_for_data
from tests.importers.helpers import generate, read_generated_manifest

BASE = "BASE_DIR = Path(__file__).resolve().parent.parent.parent\n"
WAGTAIL = "PROJECT_DIR = Path(__file__).resolve().parent.parent\nBASE_DIR = PROJECT_DIR.parent\n"
OLD_WAGTAIL = (
    "PROJECT_DIR = os.path.dirname(os.path.dirname(os.path.abspath(__file__)))\n"
    "BASE_DIR = os.path.dirname(PROJECT_DIR)\n"
)
SERVER = 'DATABASES = {"default": dj_database_url.parse(os.environ["DATABASE_URL"])}\n'
SQLITE = (
    'DATABASES = {"default": {"ENGINE": "django.db.backends.sqlite3", "NAME": BASE_DIR / "%s"}}\n'
)


def django(settings: str, packages: str = "psycopg[binary]\ndj-database-url") -> dict[str, str]:
    return {
        "requirements.txt": f"Django\ngunicorn\n{packages}\n",
        "manage.py": 'os.environ.setdefault("DJANGO_SETTINGS_MODULE", "app.settings.base")\n',
        "app/wsgi.py": "application = get_wsgi_application()\n",
        "app/settings/base.py": settings + 'MEDIA_ROOT = BASE_DIR / "media"\n',
    }


def rails(gems: str, production: str) -> dict[str, str]:
    return {
        "Gemfile": "".join(f'gem "{name}"\n' for name in f"rails puma {gems}".split()),
        "config.ru": "",
        "config/database.yml": f"production:\n{production}",
        "config/environments/production.rb": "config.active_storage.service = :local\n",
        "app/models/user.rb": "has_one_attached :avatar\n",
    }


RAILS_SERVER = "  primary:\n    adapter: postgresql\n    url: <%= ENV['DATABASE_URL'] %>\n"
RAILS_SQLITE = "  %s:\n    adapter: sqlite3\n    database: storage/production.sqlite3\n"
DOCKERFILE = "FROM python:3.13\nWORKDIR /app\nCOPY . .\nVOLUME %s\nCMD gunicorn app.wsgi\n"


@pytest.mark.parametrize(
    ("files", "path", "is_shared"),
    [
        (django(BASE + SERVER), "/app/media", True),
        (django(WAGTAIL + SERVER), "/app/media", True),
        (django(OLD_WAGTAIL + SERVER), "/app/media", True),
        (django(BASE + SERVER) | {"Dockerfile": DOCKERFILE % "/app/media"}, "/app/media", True),
        (django(BASE + SERVER) | {"Dockerfile": DOCKERFILE % "/index"}, "/app/media", False),
        (django(WAGTAIL + SQLITE % "db.sqlite3", ""), "/app/media", False),
        (django(BASE + SQLITE % "media/db.sqlite3", ""), "/app/media", False),
        (django(BASE + SERVER + 'JOBS = BASE_DIR / "media/jobs.db"\n'), "/app/media", False),
        (rails("pg", RAILS_SERVER), "/app/storage", True),
        (rails("sqlite3", RAILS_SQLITE % "primary"), "/app/storage", False),
        (rails("pg sqlite3", RAILS_SERVER + RAILS_SQLITE % "queue"), "/app/storage", False),
    ],
)
def test_two_versions_overlap_only_if_all_volumes_hold_uploads(
    tmp_path: Path, files: dict[str, str], path: str, is_shared: bool
) -> None:
    generate(tmp_path, files)
    (web,) = read_generated_manifest(tmp_path).services
    assert path in [volume.path for volume in web.volumes]
    assert (web.strategy == "surge" and not web.forbids_concurrent_containers) == is_shared


def test_workers_share_uploads_and_a_scheduler_does_not_turn_the_watch_off(tmp_path: Path) -> None:
    procfile = "web: gunicorn app.wsgi\nworker: celery -A app worker\nbeat: celery -A app beat\n"
    generate(tmp_path, django(BASE + SERVER) | {"Procfile": procfile})
    services = read_generated_manifest(tmp_path).services
    assert sorted((spec.singleton, len(spec.volumes)) for spec in services) == [
        (False, 1),
        (False, 1),
        (True, 0),
    ]
    for spec in services:
        assert not stops_first_for_data("recreate" if spec.singleton else spec.strategy, spec)
