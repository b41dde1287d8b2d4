"""The first steps of the guide for Heroku, which need no cluster, in a repository with Compose."""

from __future__ import annotations

import json
import os
import re
import subprocess
import sys
from pathlib import Path

import pytest

from reconciler.cli.manifest_files import COMPOSE_FILE_NAMES
from tests.docs.sections import read_blocks
from tests.importers.helpers import generate, read_generated_manifest

PROJECT = {
    "requirements.txt": "flask\npsycopg2\n",
    "app.py": "app = Flask(__name__)\n",
    "Procfile": "web: gunicorn app:app\nworker: python jobs.py\n",
}
COMPOSE = "services: {db: {image: 'postgres:17', environment: {POSTGRES_PASSWORD: a}}}"


def follow_section(anchor: str, directory: Path, **config: str) -> subprocess.CompletedProcess[str]:
    [block] = read_blocks(f"docs/guides/heroku.md#{anchor}", "sh")
    return subprocess.run(
        ["bash", "-c", f"heroku() {{ echo '{json.dumps(config)}'; }}\n{block.text}"],
        cwd=directory,
        env={
            "PATH": f"{directory.parent}:{Path(sys.executable).parent}:{os.defpath}",
            "HOME": str(directory.parent),
        },
        capture_output=True,
        text=True,
        check=False,
    )


@pytest.mark.parametrize("name", COMPOSE_FILE_NAMES)
def test_compose_file_does_not_change_the_names_in_the_manifest(name: str, tmp_path: Path) -> None:
    shop = tmp_path / "shop"
    shop.mkdir()
    for path, text in (PROJECT | {name: COMPOSE}).items():
        (shop / path).write_text(text)
    assert follow_section("generate-the-manifest", shop).returncode == 0
    names = {spec.name for spec in read_generated_manifest(shop).services}
    assert names == {"shop", "shop-worker", "shop-postgres"}
    assert (shop / f"{name}.aside").read_text() == COMPOSE
    assert follow_section("copy-the-config-vars", shop).returncode == 0


def test_config_vars_are_not_copied_if_a_project_renames_the_secrets(tmp_path: Path) -> None:
    shop = tmp_path / "shop"
    generate(shop, PROJECT | {"compose.yml": COMPOSE})
    result = follow_section("copy-the-config-vars", shop)
    assert result.returncode == 1
    assert "has a project" in result.stderr
    assert not (shop / "app.env").exists()


@pytest.mark.parametrize(
    ("name", "value", "is_hidden"),
    [
        ("MONGODB_URI", "mongodb+srv://u:p@reviews.test/a", True),
        ("MONGODB_URI", "mongodb://old.test/a", True),
        ("DATABASE_URL", "mysql://u:p@rows.test/a", True),
        ("CELERY_BROKER_URL", "amqps://u:p@jobs.test/a", True),
        ("CELERY_BROKER_URL", "redis://other.test", True),
        ("DB_HOST", "rows.test", True),
        ("CELERY_BROKER_URL", "rediss://queue.test/1", False),
        ("CELERY_RESULT_BACKEND", "rpc://", False),
        ("DB_PASSWORD", "a://b", False),
        ("ALLOWED_HOSTS", "shop.test", False),
        ("REPORTS_URL", "mongodb://reports.test", False),
    ],
)
def test_script_stops_only_if_env_hides_an_outside_database(
    name: str, value: str, is_hidden: bool, tmp_path: Path
) -> None:
    shop = tmp_path / "shop"
    variables = ["MONGODB_URI", "DATABASE_URL", "DB_HOST", "DB_PASSWORD", "CELERY_RESULT_BACKEND"]
    driver = "pymongo" if name == "MONGODB_URI" else "pymysql"
    files = {
        "requirements.txt": f"flask\n{driver}\ncelery[redis]\n",
        "settings.py": "".join(f'os.environ["{variable}"]\n' for variable in variables),
    }
    generate(shop, PROJECT | files, "--databases")
    with (shop / "app.mill").open("a") as file:
        file.write('task "a" { env { ALLOWED_HOSTS = "shop.example.org" } }\n')
    (tmp_path / "mill").symlink_to("/bin/true")  # there is no cluster to store the secrets
    config = {"DATABASE_URL": "postgres://old.test/a", "REDIS_URL": "rediss://queue.test"}
    result = follow_section("copy-the-config-vars", shop, **config | {name: value})
    assert (result.returncode, name in result.stderr) == (is_hidden, is_hidden), result.stderr
    assert (shop / "app.env").exists() != is_hidden


def test_only_known_settings_with_plain_values_are_no_secrets(tmp_path: Path) -> None:
    shop = tmp_path / "shop"
    generate(shop, PROJECT)
    (tmp_path / "mill").symlink_to("/bin/true")
    config = {"DJANGO_SETTINGS_MODULE": "shop.settings", "DEBUG_KEY": "a", "TZ": "${b}"}
    assert follow_section("copy-the-config-vars", shop, **config).returncode == 0
    assert (shop / "app.env").read_text().splitlines() == [
        "DJANGO_SETTINGS_MODULE=shop.settings",
        'DEBUG_KEY="${secret(shop.debug-key)}"',
        'TZ="${secret(shop.tz)}"',
    ]


def test_scheduled_task_bypasses_the_entrypoint_as_the_worker_does(tmp_path: Path) -> None:
    shop = tmp_path / "shop"
    generate(shop, PROJECT | {"Dockerfile": 'FROM python\nENTRYPOINT ["serve"]\n'})
    [block] = read_blocks("docs/guides/heroku.md", "hcl")
    with (shop / "app.mill").open("a") as file:
        file.write(re.sub(r".*env_file.*\n", "", block.text))
    manifest = read_generated_manifest(shop)
    [worker] = [spec for spec in manifest.services if spec.name == "shop-worker"]
    assert [task.entrypoint for task in manifest.tasks] == [worker.entrypoint] == [()]
