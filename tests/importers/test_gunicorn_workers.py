"""gunicorn's sync workers get a TODO, because the ingress does not buffer."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.importers.helpers import generate, import_todos, stack

TODO = "gunicorn has sync workers"
KAMAL = "service: shop\nimage: team/shop\nproxy: {host: shop.example.org}\nservers:\n  web:\n"
COMMANDS = [
    ("gunicorn --workers=3 app:app", {}, True),
    ("gunicorn -w 3 --threads 1 -k sync app:app", {}, True),
    ("gunicorn app:app", {"gunicorn.conf.py": "workers = 3\n# threads = 4\n"}, True),
    ("./start.sh", {"start.sh": "exec gunicorn \\\n  -w 3 app:app\n"}, True),
    ("./start.sh", {"start.sh": "exec gunicorn -w 3 \\\n  --threads 4 app:app\n"}, False),
    ("gunicorn -w 3 --threads=16 app:app", {}, False),
    ("gunicorn -w 3 -k uvicorn.workers.UvicornWorker app:app", {}, False),
    ("gunicorn app:app", {"gunicorn.conf.py": "worker_class = 'gevent'\n"}, False),
    ("gunicorn -c /srv/conf/web.py app:app", {"conf/web.py": "threads = 4\n"}, False),
    ("gunicorn -c python:conf.web app:app", {"conf/web.py": "threads = 4\n"}, False),
    ("uvicorn --workers 3 app:app", {}, False),
]


@pytest.mark.parametrize(("command", "files", "is_sync"), COMMANDS)
def test_mill_new_names_sync_workers(
    command: str, files: dict[str, str], is_sync: bool, tmp_path: Path
) -> None:
    project = {"requirements.txt": "flask\n", "Procfile": f"web: {command}\n"}
    assert (TODO in generate(tmp_path, project | files)) == is_sync


@pytest.mark.parametrize(("command", "files", "is_sync"), COMMANDS)
def test_imports_name_sync_workers(command: str, files: dict[str, str], is_sync: bool) -> None:
    words = ", ".join(f'"{word}"' for word in command.split())
    with_dockerfile = files | {"Dockerfile": f"FROM python\nCMD [{words}]\n"}
    compose = stack("web: {build: ., ports: ['8000:8000']}")
    assert (TODO in import_todos(f"{KAMAL}    cmd: {command}\n", files)) == is_sync
    assert (TODO in import_todos(f"{KAMAL}    hosts: [a]\n", with_dockerfile)) == is_sync
    assert (TODO in import_todos(compose, with_dockerfile)) == is_sync


def test_threads_in_the_environment_count(tmp_path: Path) -> None:
    role = f"{KAMAL}    cmd: gunicorn app:app\n"
    assert TODO in import_todos(role)
    assert TODO not in import_todos(f"{role}env: {{clear: {{GUNICORN_CMD_ARGS: --threads=4}}}}\n")
    files = {"requirements.txt": "flask\n", "Procfile": "web: gunicorn app:app\n"}
    assert TODO not in generate(tmp_path, files)


def test_gunicorn_behind_its_own_proxy_gets_no_todo() -> None:
    services = ("app: {image: a, command: gunicorn a}", "proxy: {image: nginx, ports: ['80:80']}")
    assert TODO not in import_todos(stack(*services))
