"""Tests for `mill new`, which generates a valid manifest and a Dockerfile for a
project directory.
"""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from reconciler.language.spec import ImageBuildSpec
from tests.importers.helpers import read_generated_manifest, run_mill_new

SAMPLE_PROJECTS: dict[str, tuple[dict[str, str], str, int]] = {
    "script": ({"main.py": "print(1)\n"}, "CMD exec python main.py", 8000),
    "heroku": (
        {"requirements.txt": "x", "Procfile": "web: exec serve --port $PORT\n"},
        "CMD exec serve --port $PORT",
        8000,
    ),
    "bun-by-settings": (
        {"package.json": "{}", "bunfig.toml": "", "index.ts": ""},
        "CMD exec bun index.ts",
        3000,
    ),
    "bun-by-name": ({"package.json": '{"packageManager": "bun@1.2.0"}'}, "RUN bun install", 3000),
    "bun-by-types": (
        {"package.json": '{"devDependencies": {"@types/bun": "latest"}}'},
        "FROM oven/bun:1-slim",
        3000,
    ),
    "bun-by-scripts": (
        {"package.json": '{"scripts": {"dev": "tsc && A=1 bun --hot a.ts"}}'},
        "FROM oven/bun:1-slim",
        3000,
    ),
    "bun-starts-it": (
        {"package.json": '{"scripts": {"start": "bun a.ts"}}', "package-lock.json": ""},
        "CMD exec bun run start",
        3000,
    ),
    "bun-only-tests": (
        {
            "package.json": '{"scripts": {"test": "bun test", "start": "node a"}}',
            "package-lock.json": "",
        },
        "RUN npm ci",
        3000,
    ),
    "bun-is-a-word": (
        {"package.json": '{"scripts": {"build": "bundle --for bun", "start": "x"}}'},
        "RUN npm install",
        3000,
    ),
    "bun-compiles": (
        {"package.json": '{"dependencies": {"canvas": "3"}}', "bun.lock": ""},
        "RUN apt-get update && apt-get install -y --no-install-recommends "
        "ca-certificates g++ git make python3",
        3000,
    ),
    "yarn": (
        {
            "package.json": '{"main": "index.js", "dependencies": {"sqlite3": "5"}}',
            "yarn.lock": "",
            "src/index.js": "",
        },
        "CMD exec node src/index.js",
        3000,
    ),
    "yarn-today": (
        {"package.json": "{}", "yarn.lock": "__metadata:\n  version: 8\n"},
        "RUN yarn install --immutable",
        3000,
    ),
    "npm-compiles": (
        {
            "package.json": '{"dependencies": {"sessions": "1"}}',
            "server.js": "",
            "package-lock.json": '{"packages": {"node_modules/prebuild-install": {}}}',
        },
        "FROM node:24",
        3000,
    ),
    "npm-compiles-much": (
        {
            "package.json": '{"dependencies": {"sessions": "1"}}',
            "server.js": "",
            "package-lock.json": " " * 1_000_000 + '"node_modules/node-gyp": {}',
        },
        "FROM node:24",
        3000,
    ),
    "prisma": (
        {
            "package.json": '{"scripts": {"postinstall": "prisma generate", "start": "x"}}',
            "package-lock.json": "",
        },
        "COPY . .",
        3000,
    ),
    "npm-settings": (
        {"package.json": "{}", "package-lock.json": "", ".npmrc": ""},
        "COPY package.json package-lock.json .npmrc ./",
        3000,
    ),
    "node-of-tomorrow": (
        {"package.json": '{"engines": {"node": ">=26"}}', "index.js": ""},
        "FROM node:26-slim",
        3000,
    ),
    "react-scripts": (
        {
            "package.json": '{"scripts": {"build": "react-scripts build", "start": '
            '"react-scripts start"}, "dependencies": '
            '{"react-scripts": "5"}}'
        },
        "COPY --from=build /app/build /usr/share/nginx/html",
        80,
    ),
    "angular": (
        {
            "package.json": '{"scripts": {"build": "ng build", "start": "ng serve"}, '
            '"devDependencies": {"@angular/cli": "21"}}'
        },
        "COPY --from=build /app/dist/*/browser /usr/share/nginx/html",
        80,
    ),
    "built": (
        {"package.json": '{"main": "dist/server.js", "scripts": {"build": "tsc"}}'},
        "CMD exec node dist/server.js",
        3000,
    ),
    "workspaces": (
        {
            "package.json": '{"workspaces": ["packages/*"], "scripts": {"start": "x"}}',
            "package-lock.json": "",
            "packages/a/package.json": "{}",
        },
        "CMD exec npm run start",
        3000,
    ),
    "uv": (
        {
            "app.py": "from flask import Flask\napp = Flask(__name__)\n",
            "uv.lock": "flask",
            "pyproject.toml": "",
        },
        "RUN uv pip install gunicorn",
        8000,
    ),
    "uv-package": (
        {"app.py": "", "uv.lock": "", "pyproject.toml": "[build-system]\n"},
        "RUN uv sync --frozen --no-dev --inexact",
        8000,
    ),
    "poetry-package": (
        {"app.py": "", "poetry.lock": "", "pyproject.toml": "", "src/shop/__init__.py": ""},
        "RUN poetry install --only-root",
        8000,
    ),
    "poetry-until": (
        {
            "app.py": "",
            "poetry.lock": "",
            "pyproject.toml": '[tool.poetry.dependencies]\npython = ">=3.10,<=3.12"\n',
        },
        "FROM python:3.12-slim",
        8000,
    ),
    "python-of-tomorrow": (
        {"app.py": "", "pyproject.toml": '[project]\nrequires-python = ">=3.15"'},
        "FROM python:3.15-slim",
        8000,
    ),
    "pipenv": (
        {"app.py": "", "Pipfile": '[requires]\npython_version = "3.11"\n', "Pipfile.lock": ""},
        "FROM python:3.11-slim",
        8000,
    ),
    "no-package": (
        {"app.py": "", "worker.py": "", "pyproject.toml": "[project]\nname = 'x'\n"},
        "RUN pip install --no-cache-dir uv && uv pip install --system -r pyproject.toml",
        8000,
    ),
    "postgresql": (
        {"app.py": "", "requirements.txt": "psycopg[pool]>=3\n"},
        "FROM python:3.13",
        8000,
    ),
    "postgresql-brought": (
        {"app.py": "", "requirements.txt": "psycopg[binary]\n"},
        "FROM python:3.13-slim",
        8000,
    ),
    "wsgi": (
        {
            "shop/__init__.py": "",
            "wsgi.py": "from shop import make\n\napp = make('live')\n",
            "requirements.txt": "flask",
        },
        "CMD exec gunicorn --bind 0.0.0.0:$PORT wsgi:app",
        8000,
    ),
    "factory": (
        {
            "flaskr/__init__.py": "from flask import Flask\n\ndef create_app(test=None):\n"
            "    app = Flask(__name__)\n",
            "requirements.txt": "flask",
        },
        "CMD exec gunicorn --bind 0.0.0.0:$PORT 'flaskr:create_app()'",
        8000,
    ),
    "in-src": (
        {
            "src/main.py": "from fastapi import FastAPI\napp = FastAPI()\n",
            "requirements.txt": "fastapi",
        },
        "ENV PORT=8000 PYTHONUNBUFFERED=1 PYTHONPATH=/app/src",
        8000,
    ),
    "console-script": (
        {
            "src/x/__init__.py": "",
            "uv.lock": "",
            "pyproject.toml": "[project.scripts]\nshop = 'x:main'\n[build-system]\n",
        },
        "CMD exec shop",
        8000,
    ),
    "saved-by-windows": (
        {"package.json": '\ufeff{"main": "server.js"}\r\n'},
        "CMD exec node server.js",
        3000,
    ),
    "rack": (
        {"Gemfile": "gem 'sinatra'\ngem \"puma\", '~> 6'\n"},
        "CMD exec bundle exec puma -b tcp://0.0.0.0:$PORT",
        3000,
    ),
    "bare-rack": (
        {"Gemfile": "gem 'rack'\n"},
        "CMD exec bundle exec puma -b tcp://0.0.0.0:$PORT",
        3000,
    ),
    "go-in-cmd": (
        {"go.mod": "module x\n", "cmd/main.go": "package main"},
        "RUN CGO_ENABLED=0 go build -o /program ./cmd",
        8080,
    ),
    "page-below": ({"public/index.html": "<p>"}, "COPY public /usr/share/nginx/html", 80),
    "page-with-tools": (
        {"index.html": "<p>", "package.json": '{"devDependencies": {}}'},
        "COPY . /usr/share/nginx/html",
        80,
    ),
}


@pytest.mark.parametrize("name", SAMPLE_PROJECTS)
def test_detected_project_gets_valid_manifest_and_dockerfile(name: str, tmp_path: Path) -> None:
    files, line, port = SAMPLE_PROJECTS[name]
    project_dir = tmp_path / name
    result = run_mill_new(project_dir, files)
    assert result.exit_code == 0, result.output
    assert line in (project_dir / "Dockerfile").read_text().splitlines()
    (service,) = read_generated_manifest(project_dir).services
    assert (service.name, service.port) == (name, port)
    assert service.build == ImageBuildSpec()
    assert ".env" in (project_dir / ".dockerignore").read_text().split()


def test_existing_dockerfile_is_not_modified(tmp_path: Path) -> None:
    project_dir = tmp_path / "My App_2"
    assert (
        run_mill_new(
            project_dir, {"Dockerfile": "FROM x\nexpose 9000/tcp\n", "app.py": ""}
        ).exit_code
        == 0
    )
    (service,) = read_generated_manifest(project_dir).services
    assert (service.name, service.port) == ("my-app-2", 9000)
    assert sorted(path.name for path in project_dir.iterdir()) == [
        "Dockerfile",
        "app.mill",
        "app.py",
    ]


@pytest.mark.parametrize(
    ("text", "port"),
    [
        (
            "FROM node AS build\nFROM nginx:alpine\nCOPY --from=build /app /usr/share/nginx/html\n",
            80,
        ),
        ("FROM nginx\nFROM alpine\n", 8080),
        ("FROM x\nENV A=1 PORT=3000\n", 3000),
        ("FROM nginx\nENV PORT=3000\nEXPOSE 5000\n", 5000),
    ],
)
def test_port_is_taken_from_existing_dockerfile(text: str, port: int, tmp_path: Path) -> None:
    assert run_mill_new(tmp_path, {"Dockerfile": text}).exit_code == 0
    assert read_generated_manifest(tmp_path).services[0].port == port


@pytest.mark.parametrize(
    ("files", "needs_init"),
    [
        ({"package.json": "{}", "server.js": ""}, True),
        ({"app.py": ""}, False),
        ({"Dockerfile": "FROM node:24-slim\n"}, True),
        ({"Dockerfile": "FROM node:24 AS base\nFROM base AS built\nFROM base\n"}, True),
        ({"Dockerfile": "FROM node AS build\nFROM nginx\n"}, False),
    ],
)
def test_only_nodejs_apps_get_init_process(
    files: dict[str, str], needs_init: bool, tmp_path: Path
) -> None:
    assert run_mill_new(tmp_path, files).exit_code == 0
    assert read_generated_manifest(tmp_path).services[0].init is needs_init


def test_procfile_adds_worker_service_and_release_task(tmp_path: Path) -> None:
    project_dir = tmp_path / "shop"
    result = run_mill_new(
        project_dir,
        {
            "Gemfile": 'gem "rails"\n',
            "Procfile": "web: bin/rails server -p $PORT\n"
            'worker: bundle exec sidekiq -q "a b"\nrelease: bin/rails db:migrate\n',
        },
    )
    assert result.exit_code == 0, result.output
    generated = read_generated_manifest(project_dir)
    assert [(spec.name, spec.port) for spec in generated.services] == [
        ("shop", 3000),
        ("shop-worker", None),
    ]
    assert generated.services[1].command == ("sh", "-c", 'exec bundle exec sidekiq -q "a b"')
    assert [(task.name, task.run) for task in generated.tasks] == [("shop-release", "before")]
    assert "mill secret set" not in result.output
    text = (project_dir / "app.mill").read_text()
    assert 'secret "shop.secret-key-base" { generate = 128 }' in " ".join(text.split())
    assert all(
        "SECRET_KEY_BASE" in str(spec.env) for spec in (*generated.services, *generated.tasks)
    )


@pytest.mark.parametrize("extra_files", [{}, {"Dockerfile": "FROM ruby\nEXPOSE 80\n"}])
def test_rails_app_gets_master_key_secret_and_health_path(
    extra_files: dict[str, str], tmp_path: Path
) -> None:
    result = run_mill_new(
        tmp_path / "shop",
        {
            "Gemfile": 'gem "rails"\ngem "puma"\n',
            "config/credentials.yml.enc": "",
            "config/routes.rb": 'get "up" => "rails/health#show"\n',
            "config.ru": "",
            **extra_files,
        },
    )
    (service,) = read_generated_manifest(tmp_path / "shop").services
    assert service.health is not None
    assert (service.health.path, *(variable.key for variable in service.env)) == (
        "/up",
        "RAILS_MASTER_KEY",
    )
    assert "the secret's value is the content of config/master.key" in result.output


def test_directory_with_compose_file_is_imported(tmp_path: Path) -> None:
    project_dir = tmp_path / "shop"
    result = run_mill_new(
        project_dir, {"compose.yaml": "services: {cache: {image: valkey/valkey:8}}"}
    )
    assert result.exit_code == 0, result.output
    assert [spec.image for spec in read_generated_manifest(project_dir).services] == [
        "valkey/valkey:8"
    ]


def test_new_fails_on_existing_manifest_or_undetected_project(tmp_path: Path) -> None:
    project_dir = tmp_path / "a"
    assert run_mill_new(project_dir, {"main.py": "", "app.mill": "mine"}).exit_code != 0
    assert (project_dir / "app.mill").read_text() == "mine"
    assert not (project_dir / "Dockerfile").exists()
    assert run_mill_new(project_dir, {}, "--force").exit_code == 0
    empty = tmp_path / "b"
    assert run_mill_new(empty, {"notes.txt": ""}).exit_code != 0
    assert [path.name for path in empty.iterdir()] == ["notes.txt"]
    assert re.search("Dockerfile", str(run_mill_new(empty, {}).exception.hint))


def test_missing_entry_point_is_reported(tmp_path: Path) -> None:
    result = run_mill_new(tmp_path / "library", {"pyproject.toml": "[project]\nname = 'x'\n"})
    assert (
        "main.py not found: set the start command in the last line of the Dockerfile"
    ) in result.output


def test_php_project_with_package_json_is_not_detected_as_javascript(tmp_path: Path) -> None:
    result = run_mill_new(
        tmp_path / "shop",
        {
            "composer.json": "{}",
            "package.json": '{"scripts": {"build": "vite build"}, '
            '"devDependencies": {"vite": "7"}}',
        },
    )
    assert "PHP projects are not supported (found composer.json)" in str(result.exception)
    assert not (tmp_path / "shop" / "Dockerfile").exists()


def test_existing_containerfile_is_named_in_every_build_block(tmp_path: Path) -> None:
    files = {"Containerfile": "FROM scratch\nEXPOSE 80\n", "Procfile": "worker: run\nrelease: x\n"}
    assert run_mill_new(tmp_path / "shop", files).exit_code == 0
    manifest = read_generated_manifest(tmp_path / "shop")
    builds = [workload.build for workload in (*manifest.services, *manifest.tasks)]
    assert builds == [ImageBuildSpec(dockerfile="Containerfile")] * 3
