"""`mill new` names what it has not checked, and only firm evidence removes a TODO."""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.language.spec import ServiceSpec
from tests.importers.helpers import (
    generate,
    import_service,
    import_specs,
    import_todos,
    read_generated_manifest,
    stack,
)

Files = dict[str, str]
DOCKERFILE = 'FROM python:3.13\nWORKDIR /app\nCOPY . .\nEXPOSE 80\nCMD ["gunicorn", "app:app"]\n'
WEB = "web: {build: ., ports: ['80:80'], %s}"
DATABASE = "db: {image: postgres:17, volumes: ['rows:/var/lib/postgresql/data']}"
READ = 'os.environ["SECRET_KEY"]'
MEDIA = 'MEDIA_ROOT = "/media"\n'
SERVE = 'urlpatterns += [path(media, serve, {"document_root": settings.MEDIA_ROOT})]\n'
S3 = '"storages.backends.s3.S3Storage"'
RAILS = {
    "Gemfile": 'gem "rails"\ngem "sqlite3"\n',
    "config.ru": "",
    "Dockerfile": 'FROM ruby\nENTRYPOINT ["/rails/bin/docker-entrypoint"]\n',
    "bin/docker-entrypoint": 'bin/rails db:prepare\nexec "$@"\n',
}
NEXT = {"package.json": '{"scripts": {"start": "next start"}, "dependencies": {"next": "15"}}'}


def flask(code: str = "", **modules: str) -> Files:
    files = {"requirements.txt": "flask\n", "app.py": f"app = Flask(__name__)\n{code}\n"}
    return files | {f"{name}.py": text for name, text in modules.items()}


def django(base: str, **modules: str) -> Files:
    modules = {"base": base, "prod": "from .base import *\nDEBUG = False\n"} | modules
    files = {
        "requirements.txt": "django\n",
        "manage.py": '"DJANGO_SETTINGS_MODULE", "settings.prod"',
    }
    return files | {f"settings/{name}.py": text for name, text in modules.items()}


def with_compose(files: Files, settings: str = "", *services: str) -> Files:
    return {"Dockerfile": DOCKERFILE, "compose.yml": stack(WEB % settings, *services)} | files


CASES = [
    (
        "only on localhost",
        NEXT | {"a.go": 'import _ "net/http/pprof"\nhttp.ListenAndServe("localhost:80", nil)'},
        NEXT | {"a.go": 'import _ "net/http/pprof"\nhttp.ListenAndServe("localhost:6060", nil)'},
    ),
    ("config/deploy.yml", flask() | {"config/deploy.yml": ""}, flask()),
    (
        "driver for Redis",
        flask() | {"package.json": '{"dependencies": {"@keyv/redis": "1"}}'},
        flask() | {"package.json": '{"dependencies": {"@upstash/redis": "1"}}'},
    ),
    ("key is in", flask('app.config["SECRET_KEY"] = "dev"'), flask(f"app.secret_key = {READ}")),
    (
        "key is in",
        flask(f'app.secret_key = "dev"  # app.secret_key = {READ}', tokens=f"SECRET_KEY = {READ}"),
        flask(f"app.secret_key = {READ}", defaults='SECRET_KEY = "dev"'),
    ),
    (
        "key is in",
        flask('app.config.update({"SECRET_KEY": "dev"})'),
        flask(config=f'class A:\n SECRET_KEY = {READ}\nclass Testing(A):\n SECRET_KEY = "a"'),
    ),
    ("key in app.py", flask("app.secret_key = KEY"), flask(f"KEY = {READ}\napp.secret_key = KEY")),
    (
        "SECRET_KEY is in",
        django('SECRET_KEY = "dev"', docker=f"from .base import *\nSECRET_KEY = {READ}"),
        django(f"SECRET_KEY = {READ}", **{"production.example": 'SECRET_KEY = ""'}),
    ),
    ("SECRET_KEY may", django('SECRET_KEY = keys["a"]'), django(f"SECRET_KEY = {READ}")),
    (
        "Flask sees",
        flask("from a import ProxyFix"),
        flask("app.wsgi_app = ProxyFix(app.wsgi_app)"),
    ),
    ("exceptions do not", django("SQL_LOGGING = 1"), django("LOGGING = {}")),
    (
        "serves the uploads",
        django(f'{MEDIA}if BUCKET:\n    STORAGES["default"]["BACKEND"] = {S3}'),
        django(f'{MEDIA}STORAGES = {{\n  "default": {{\n    "BACKEND": {S3}}}}}'),
    ),
    (
        "serves the uploads",
        django(MEDIA) | {"urls.py": f"if settings.DEBUG:\n    {SERVE}"},
        django(MEDIA) | {"urls.py": SERVE},
    ),
    ("db/seeds.rb", RAILS | {"db/seeds.rb": "User.create!"}, RAILS | {"db/seeds.rb": "# Example"}),
    ("asks for SMTP_HOST", flask() | {".env.example": "SMTP_HOST=\n"}, flask()),
    ("driver for PostgreSQL", flask() | {"requirements.txt": "flask\npsycopg\n"}, flask()),
    (
        "`make serve`",
        {"Dockerfile": "FROM a\nCMD make serve"},
        {"Dockerfile": "FROM a\nCMD a make b"},
    ),
    (
        "no command applies",
        {"migrations/1.sql": "", "Dockerfile": "FROM a\nCOPY migrations /migrations\nCMD a"},
        {"migrations/1.sql": "", "Dockerfile": "FROM a\nCMD a migrate && a"},
    ),
]


@pytest.mark.parametrize("has_compose", [False, True])
@pytest.mark.parametrize(("todo", "doubtful", "firm"), CASES)
def test_only_firm_evidence_removes_a_todo(
    tmp_path: Path, todo: str, doubtful: Files, firm: Files, has_compose: bool
) -> None:
    prepare = with_compose if has_compose else dict
    assert todo in generate(tmp_path / "a", prepare(doubtful))
    assert todo not in generate(tmp_path / "b", prepare(firm))


def test_every_summary_ends_with_the_same_list(tmp_path: Path) -> None:
    projects = [flask(), with_compose(flask()), {"index.html": ""}]
    outputs = [generate(tmp_path / f"a{n}", files) for n, files in enumerate(projects)]
    (ending,) = {output.partition("  not checked:\n")[2] for output in outputs}
    for line, word in zip(ending.splitlines(), ("volumes", "key", "mail", "seed"), strict=True):
        assert word in line


@pytest.mark.parametrize(
    ("todo", "files", "doubtful", "firm"),
    [
        (
            "SQLite",
            flask('import sqlite3\nconnect("data/a.db")'),
            "volumes: ['a:/logs']",
            "volumes: ['a:/app/data']",
        ),
        (
            "SQLite",
            flask('os.getenv("DB_URL", "sqlite:///a.db")') | {"requirements.txt": "psycopg"},
            "depends_on: [db]",
            "environment: {DB_URL: 'postgres://db/a'}",
        ),
        ("no volume for /media", django(MEDIA), "", "volumes: ['a:/media']"),
        (
            "has no SECRET_KEY",
            flask(f"app.secret_key = {READ}"),
            "",
            "environment: {SECRET_KEY: abc}",
        ),
        (
            "SECRET_KEY is in",
            django('SECRET_KEY = "a"', docker=f"from .base import *\nSECRET_KEY = {READ}"),
            "",
            "environment: {DJANGO_SETTINGS_MODULE: settings.docker}",
        ),
    ],
)
def test_compose_file_removes_a_todo_only_by_solving_it(
    tmp_path: Path, todo: str, files: Files, doubtful: str, firm: str
) -> None:
    assert todo in generate(tmp_path / "a", with_compose(files, doubtful, DATABASE))
    assert todo not in generate(tmp_path / "b", with_compose(files, firm, DATABASE))


@pytest.mark.parametrize(
    ("path", "code", "is_read"),
    [
        ("config/runtime.exs", 'port: System.get_env("PORT")', True),
        ("config/dev.exs", 'port: System.get_env("PORT")', False),
        ("a.js", "const { PORT = 80, HOST } = process.env", True),
        ("a.js", "listen(port) // not process.env.PORT", False),
        ("a.go", 'Port int `env:"PORT,required"`', True),
        ("a.py", 'DATABASE = {"HOST": "db", "PORT": 5432}', False),
    ],
)
def test_port_is_a_guess_unless_the_code_reads_the_variable(
    tmp_path: Path, path: str, code: str, is_read: bool
) -> None:
    output = generate(tmp_path, {"Dockerfile": 'FROM a\nCMD ["a"]', path: code})
    assert ("is a guess" not in output) is is_read


@pytest.mark.parametrize("use", ["", "connect(url if LIVE else SQLITE_URL)"])
def test_sqlite_constant_is_a_fallback_only_if_it_is_used(tmp_path: Path, use: str) -> None:
    files = flask(f'url = getenv("DATABASE_URL")\n{use}', config='SQLITE_URL = "sqlite:///a.db"')
    output = generate(tmp_path, files | {"requirements.txt": "psycopg"})
    assert ("fall back to SQLite" in output) is bool(use)


def test_published_image_of_the_project_is_its_web_app(tmp_path: Path) -> None:
    compose = stack(
        "web: {image: a/shop, ports: ['3280:3280']}", "game: {image: a/b, ports: ['3281:3281']}"
    )
    files = NEXT | {"Dockerfile": "FROM node", "compose.yml": compose}
    output = generate(tmp_path / "shop", files, "--domain", "example.org")
    assert "no service builds" not in output
    assert "replace `image` with `build { }`" in output
    manifest = (tmp_path / "shop/app.mill").read_text()
    assert "TODO: web.example.org" not in manifest
    assert "TODO: game.example.org" in manifest


@pytest.mark.parametrize("entry", ["a.env", "[{path: ./a.env, required: false}]"])
def test_missing_env_file_of_an_omitted_service_gets_a_todo(tmp_path: Path, entry: str) -> None:
    files = with_compose(flask(), f"volumes: ['.:/app'], env_file: {entry}")
    assert "could not read a.env" in generate(tmp_path / "a", files)
    assert "could not read" not in generate(tmp_path / "b", files | {"a.env": ""})


@pytest.mark.parametrize("user", ["app", "root", "0:0", "$NAME", "app\nFROM b"])
def test_owner_of_a_secret_matters_only_if_the_app_may_start_as_root(user: str) -> None:
    compose = stack("web: {build: ., secrets: [{source: key, uid: '1000', mode: '0400'}]}")
    todos = import_todos(compose, {"Dockerfile": f"FROM a\nUSER {user}"})
    assert ("needed: secrets.uid" in todos) is (user != "app")


def test_app_in_a_subdirectory_is_checked(tmp_path: Path) -> None:
    app = flask('app.secret_key = "dev"') | {"Dockerfile": DOCKERFILE}
    files = {f"api/{name}": text for name, text in app.items()}
    output = generate(tmp_path / "a", files | {"compose.yml": stack("api: {build: api}")})
    assert "in api, the secret key is in app.py" in output
    assert "does not use" not in output


def test_missing_optional_env_file_gets_a_todo() -> None:
    compose = stack("web: {image: a, env_file: [{path: a.env, required: false}]}")
    assert "a.env" in import_todos(compose)
    assert "a.env" not in import_todos(compose, {"a.env": "A=1"})


@pytest.mark.parametrize(
    ("files", "image"),
    [
        (NEXT | {"Pipfile": ""}, "node"),
        (NEXT | {"Pipfile": "", "Procfile": "web: npm start"}, "node"),
        (NEXT | {"Gemfile": 'gem "fastlane"'}, "node"),
        (NEXT | flask(), "python"),
        ({"requirements.txt": "", "lib/a.py": "", "index.html": ""}, "python"),
    ],
)
def test_language_with_an_entry_point_wins(tmp_path: Path, files: Files, image: str) -> None:
    generate(tmp_path / "a", files)
    assert f"FROM {image}" in (tmp_path / "a/Dockerfile").read_text()


@pytest.mark.parametrize(
    ("steps", "lacks_code"),
    [
        ("COPY requirements.txt .", True),
        ("COPY . .\nFROM python\nCOPY --from=0 /.venv /.venv", True),
        ("COPY . .\nFROM python\nCOPY --from=0 /dist /dist", False),
        ("COPY src /srv", False),
    ],
)
def test_omitted_service_passes_on_its_port_and_its_mounted_code(
    tmp_path: Path, steps: str, lacks_code: bool
) -> None:
    files = {"src/shop/main.py": "", "Dockerfile": f'FROM python\n{steps}\nCMD ["shop"]'}
    output = generate(tmp_path / "a", with_compose(files, "volumes: ['./src/shop:/srv/shop']"))
    assert ("COPY src/shop /srv/shop" in output) is lacks_code
    assert read_generated_manifest(tmp_path / "a").services[0].port == 80


def test_unknown_app_gets_no_block_but_depends_on_its_database() -> None:
    compose = stack("web: {image: a/notes, depends_on: [db], volumes: ['files:/data']}", DATABASE)
    web = import_specs(compose)["web"]
    assert isinstance(web, ServiceSpec)
    assert (web.upgrade, web.depends_on) == (None, ("db",))


def test_gitea_from_a_private_registry_may_be_the_teams_own() -> None:
    assert import_service(stack("web: {image: registry.example.com/gitea}")).upgrade is None
