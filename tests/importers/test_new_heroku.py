"""`mill new` on apps from Heroku and Dokku: it starts no one-off command, and drops no step."""

from __future__ import annotations

import json
import re
from pathlib import Path

import pytest

from reconciler.cli.commands.new_and_import import MAX_INPUT_BYTES
from reconciler.importers.project.procfiles import choose_shell
from tests.importers.helpers import generate, import_todos, read_generated_manifest
from tests.importers.scaffold_rules import (
    DATABASES,
    FLASK,
    Files,
    check_rule,
    describe_scaffold,
    dockerfile,
    gems,
    make_django_project,
    npm,
    pip,
    rule,
    web,
)

WORKERS = [
    "worker: python a.py",
    "urgentworker: ./a",
    "Worker_2: ./a",
    "password_reset_worker: ./a",
    "clock: python a.py",
    "sidekiq: ./a",
    "mailer: celery -A app worker -Q mail",
    "mailer: celery --app=app worker --purge",
    "ticks: celery -A app beat",
    "mail: python -u -m rq worker",
    "mail: newrelic-admin run-program python manage.py rqworker high",
    "mail: DB_POOL=5 bundle exec sidekiq -q mail",
    "mail: bin/start-pgbouncer bundle exec rake jobs:work",
    "mail: env QUEUE=* bundle exec rake resque:work",
    "mail: bin/jobs",
    "mail: ./wait && node dist/worker.js",
    "mail: sh -c 'php artisan queue:work'",
    "mail: npm run mail",
]
ONE_OFF_COMMANDS = [
    "reset_db: python manage.py reset_db",
    "console: bundle exec rails console",
    "migrate: flask db upgrade",
    "purge: celery purge",
    "tidy: celery -A worker purge -f",
    "tidy: celery -A app.worker inspect active",
    "tidy: rq empty worker",
    "tidy: rq worker --burst",
    "tidy: bundle exec rake jobs:clear",
    "tidy: bundle exec rake sidekiq:clear",
    "tidy: bin/delayed_job stop",
    "tidy: python reset_worker.py",
    "tidy: flask add-role worker",
    "tidy: npm run tidy",
    "clear_jobs: ./a",
    "restart_workers: ./a",
    "clear_cron: ./a",
    "admin: gunicorn --workers 2 -k uvicorn.workers.UvicornWorker admin:app",
]


def app_json(**members: object) -> Files:
    return {"app.json": json.dumps(members)}


def count_replicas(directory: Path) -> dict[str, int]:
    return {spec.name: spec.replicas for spec in read_generated_manifest(directory).services}


@pytest.mark.parametrize("line", WORKERS + ONE_OFF_COMMANDS)
def test_process_starts_only_if_it_shows_a_worker_or_scheduler(line: str, tmp_path: Path) -> None:
    files = npm(mail="node worker.js", tidy="node tidy.js") | {"Procfile": f"web: a\n{line}\n"}
    output = generate(tmp_path / "shop", files)
    name = line.partition(":")[0]
    starts = line in WORKERS
    assert list(count_replicas(tmp_path / "shop").values()) == [1, starts]
    assert f"process: {name} {'runs as' if starts else 'does not run'}" in output
    assert (f"TODO: the process {name} does not run" in output) != starts


@pytest.mark.parametrize("is_list", [False, True])
def test_formation_decides_whether_a_process_starts_but_not_its_replicas(
    is_list: bool, tmp_path: Path
) -> None:
    quantities = {"web": 0, "bot": 3, "worker": 0, "release": 0}
    formation = {name: {"quantity": count} for name, count in quantities.items()}
    rows = [{"process": name} | row for name, row in formation.items()]
    procfile = "web: a\nbot: b\nworker: c\nclock: d\nrelease: e\n"
    files = FLASK | {"Procfile": procfile} | app_json(formation=rows if is_list else formation)
    output = generate(tmp_path / "shop", files)
    expected = {"shop": 1, "shop-bot": 1, "shop-clock": 1, "shop-worker": 0}
    assert count_replicas(tmp_path / "shop") == expected
    assert re.findall(r"process: (.*)", output) == [
        "web runs as the service shop",
        "bot runs as the service shop-bot",
        "worker does not run: the service shop-worker has replicas = 0",
        "clock runs as the service shop-clock",
        "release runs as the task shop-release, before each release",
    ]
    assert "because app.json gives it a quantity of 0" in output


@pytest.mark.parametrize(
    ("name", "content", "cause"),
    [
        ("app.json", b'{/* a\nb */ "cron" [],\n}', "(line 2, column 13)"),
        ("app.json", b"{cron: 1}", "(line 1, column 2)"),
        ("app.json", b"[1]", "it is not a JSON object"),
        ("app.json", b"[" * 100_000, "nested too deeply"),
        ("app.json", b"{}" + b" " * MAX_INPUT_BYTES, "it is larger than 4 MiB"),
        ("Procfile", b"web: a\n" + b"#" * MAX_INPUT_BYTES, "it is larger than 4 MiB"),
        ("Procfile", b"web: caf\xe9\n", "it is not text in UTF-8"),
        ("Procfile", None, "No such file or directory"),
    ],
    ids=lambda value: str(value)[:30],
)
def test_unreadable_file_gets_a_todo_with_the_cause(
    name: str, content: bytes | None, cause: str, tmp_path: Path
) -> None:
    if content is None:
        (tmp_path / name).symlink_to("gone")
    else:
        (tmp_path / name).write_bytes(content)
    assert re.search(
        f"TODO: {name} cannot be read, .*{re.escape(cause)}", generate(tmp_path, FLASK)
    )


def test_procfile_and_steps_beside_a_compose_file_for_production_get_todos(tmp_path: Path) -> None:
    files = dockerfile("CMD a") | {"compose.yml": "services: {app: {build: .}}", "Aptfile": "a"}
    output = generate(tmp_path, files | {"Procfile": "web: a\nworker: b\n"})
    assert "the Procfile's processes (web, worker) were not converted" in output
    assert "Aptfile was not converted" in output


@pytest.mark.parametrize("image", ["acme/shop", "python:3", "acme/other"])
def test_procfile_is_named_once_beside_a_compose_file_that_builds_nothing(
    image: str, tmp_path: Path
) -> None:
    files = {"compose.yml": f"services: {{app: {{image: '{image}'}}}}", "Procfile": "a: b\nc: d\n"}
    output = generate(tmp_path / "shop", files | (dockerfile("CMD a") if "shop" in image else {}))
    assert output.count("the Procfile's processes (a, c) were not converted") == 1


def test_steps_are_named_beside_a_compose_file_with_the_apps_image(tmp_path: Path) -> None:
    files = dockerfile("CMD a") | {"compose.yml": "services: {app: {image: acme/shop}}"}
    files |= app_json(cron=[{"command": "a"}], addons=["heroku-redis"])
    output = generate(tmp_path / "shop", files)
    assert "the key cron in app.json was not" in output
    assert "the add-on heroku-redis in app.json was not" in output


@pytest.mark.parametrize(
    ("files", "addon"),
    [
        (FLASK, "heroku-postgresql"),
        (pip("flask psycopg2"), "heroku-redis:mini"),
        (gems("rails pg sqlite3"), "heroku-postgresql:essential-0"),
        ({"index.html": "a"}, "heroku-postgresql"),
    ],
)
def test_database_addon_that_got_no_service_gets_a_todo(
    files: Files, addon: str, tmp_path: Path
) -> None:
    output = generate(tmp_path, files | app_json(addons=[addon]), "--databases")
    assert f"TODO: the add-on {addon} in app.json was not converted" in output
    assert "found no database to add" not in output


def test_processes_that_mill_adds_are_named(tmp_path: Path) -> None:
    files = make_django_project("RQ_QUEUES = {}") | pip("django psycopg2 django-rq") | web("a")
    assert re.findall(r"process: (.*)", generate(tmp_path / "shop", files, "--databases")) == [
        "web runs as the service shop",
        "release was added, and runs as the task shop-release, before each release",
        "worker was added, and runs as the service shop-worker",
    ]


@pytest.mark.parametrize("procfile", [{}, web("gunicorn manage:app")])
def test_manage_script_of_another_framework_changes_nothing(procfile: Files) -> None:
    files = FLASK | procfile | DATABASES | {"settings.py": "DEBUG = True\nSTATIC_ROOT = 'a'"}
    files |= {"requirements.txt": "flask\nflask-script\npsycopg2"}
    script = {"manage.py": "from flask_script import Manager\n"}
    assert describe_scaffold(files | script) == describe_scaffold(files)


def node(postbuild: str, **scripts: str) -> Files:
    return npm(start="node a", **{"heroku-postbuild": postbuild}, **scripts)


FILE_STEPS = [
    *("bin/pre_compile", "bin/post_compile", "bin/go-pre-compile", "bin/go-post-compile"),
    *("Aptfile", "apt-packages", "nltk.txt", ".profile", ".slugignore", ".buildpacks"),
    *("heroku.yml", "CHECKS", "DOKKU_SCALE", "nginx.conf.sigil", "nixpacks.toml", "static.json"),
]
RULES = [
    *(rule(f"{name} was not converted", FLASK | {name: "a"}, {name: "# a"}) for name in FILE_STEPS),
    rule("app.py reads DYNO", pip("flask", '"DYNO" in os.environ'), pip("flask", '# "DYNO"')),
    rule("app.py demands SSL", pip("flask", "config(ssl_require=True)"), FLASK),
    rule(
        "the process worker reads $DYNO",
        FLASK | {"Procfile": "worker: rq worker --name $DYNO"},
        {"Procfile": "worker: rq worker --name $DYNOMITE"},
    ),
    rule(
        "the process web reads $WEB_CONCURRENCY",
        FLASK | web("gunicorn -w ${WEB_CONCURRENCY} a"),
        web("gunicorn -w ${WEB_CONCURRENCY:-2} a"),
    ),
    rule(
        "Give a task `entrypoint = []`",
        dockerfile('ENTRYPOINT ["serve"]') | app_json(cron=[{"command": "a"}]),
        dockerfile('ENTRYPOINT ["tini", "--"]'),
    ),
    rule(
        "(Django)",
        {"manage.py": "from a.cli import main", "a/cli.py": "from django.core import management"},
        {"a/cli.py": "import click"},
    ),
    rule(
        "the add-on heroku-redis",
        FLASK | app_json(addons=["heroku-redis"]),
        pip("flask redis"),
        pip("flask redis") | DATABASES,
    ),
    rule(".profile.d was not", FLASK | {".profile.d/a.sh": "a"}),
    rule(
        "bin/post_compile was not",
        dockerfile() | {"bin/post_compile": "a"},
        dockerfile("RUN a && \\\n  bin/post_compile"),
    ),
    rule("RUN npm run heroku-postbuild\n", node("a"), npm(build="a")),
    rule("RUN npm run build\n", npm(start="a", build="a"), node("a", build="b")),
    rule(
        "skips `build`",
        node("cd client && npm run build", build="tsc"),
        node("a"),
        node("npm run build && a", build="tsc"),
    ),
    rule("heroku-postbuild writes the site", npm("vite", **{"heroku-postbuild": "vite build"})),
    rule(
        "heroku-postbuild in package.json was not",
        node("a") | dockerfile(),
        {"Dockerfile": None},
        dockerfile("RUN yarn heroku-postbuild"),
    ),
    rule("heroku-prebuild in package.json", npm(**{"heroku-prebuild": "a"}), npm()),
    rule('run = "before"', FLASK | app_json(scripts={"dokku": {"predeploy": "a"}}), app_json()),
    rule('run = "after"', FLASK | app_json(scripts={"dokku": {"postdeploy": "a"}}), app_json()),
    rule("mill run shop -- sh -c 'a b'", FLASK | app_json(scripts={"postdeploy": "a b"})),
    rule(
        "mill run --entrypoint '' shop -- sh -c a",
        dockerfile('ENTRYPOINT ["serve"]') | app_json(scripts={"postdeploy": {"command": "a"}}),
    ),
    rule(
        'schedule = "@daily"; command = ["sh", "-c", "a"]',
        FLASK | app_json(cron=[{"command": "a", "schedule": "@daily"}]),
    ),
    rule("healthchecks in app.json", FLASK | app_json(healthchecks={"web": [{"path": "/"}]})),
    rule(
        "the key buildpacks in app.json was",
        FLASK | app_json(buildpacks=[{"url": "heroku/nodejs"}, {"url": "heroku/python"}]),
        app_json(buildpacks=[{"url": "https://github.com/heroku/heroku-buildpack-python.git"}]),
    ),
    rule(
        "the key addons in app.json was",
        FLASK | app_json(addons=["scheduler:standard"]),
        app_json(addons=[{"plan": "heroku-postgresql:essential-0"}]),
    ),
    rule(
        "formation in app.json",
        FLASK | app_json(formation={"web": {"quantity": 2}}),
        app_json(formation={"web": {"quantity": 1}}),
    ),
    rule(
        "project.toml was not",
        FLASK | {"project.toml": "[[io.buildpacks.group]]"},
        {"project.toml": "[io.buildpacks]"},
    ),
    rule(
        "a buildpack's program",
        FLASK | web("bin/start-nginx gunicorn a"),
        {"bin/start-nginx": "a"},
    ),
    rule(
        "CMD is `serve -p 80`, and web is `serve -p $PORT`",
        dockerfile('CMD ["serve", "-p", "80"]') | web("serve -p $PORT"),
    ),
    rule(
        "differs from the Procfile's web",
        dockerfile('CMD ["other"]') | web("serve  -p $PORT"),
        dockerfile("CMD exec serve -p ${PORT}"),
        dockerfile('CMD ["sh", "-c", "serve -p $PORT"]'),
        dockerfile('ENTRYPOINT ["tini", "--"]', "CMD serve -p $PORT"),
        dockerfile(),
    ),
    rule(
        "the job queue needs",
        gems("rails sidekiq") | DATABASES | {"Procfile": "web: a\nconsole: rails console"},
        {"Procfile": "web: a\nworker: b"} | app_json(formation={"worker": {"quantity": 0}}),
    ),
]


@pytest.mark.parametrize(("text", "project", "exceptions"), RULES)
def test_step_of_the_platform_is_converted_or_named(
    text: str, project: Files, exceptions: tuple[Files, ...]
) -> None:
    check_rule(text, project, exceptions)


BASH_LINES = [
    *("source env.sh && run", ". env.sh; run", "if [[ -f a ]]; then a; fi", "migrate &> log"),
    *("a |& b", "a <(b)", "a <<< b", "a {b,c}", 'a "${B:0:2}"', "a ${B/c/d}", "[ a == b ] && c"),
    *("set -eo pipefail; a | b", "a $'\\n'", "sleep $((RANDOM % 5 + $SECONDS))"),
]
POSIX_LINES = [
    *("a --source b source", "a 2>&1 >&2 > log", "a ${PORT:-80} $((1 + 2))", "./a . && b"),
    *("""a "it's" '${B:0:2} &> [['""", "bash -c 'source a'", """a '{"b":1,"c":2}' # source"""),
]


@pytest.mark.parametrize("line", BASH_LINES + POSIX_LINES)
def test_only_the_syntax_of_bash_needs_bash(line: str) -> None:
    assert choose_shell(line) == ("bash" if line in BASH_LINES else "sh")


@pytest.mark.parametrize(
    ("files", "has_bash"),
    [
        (FLASK, True),
        ({"Dockerfile": "FROM alpine AS a\nFROM ruby:3-slim\n"}, True),
        ({"Dockerfile": "FROM alpine\nRUN apk add \\\n bash git\n"}, True),
        ({"Dockerfile": "FROM node AS a\nFROM node:22-alpine\n"}, False),
        ({"Dockerfile": "FROM example.com/python\n"}, False),
        ({"go.mod": "module a\n", "main.go": "package main\n"}, False),
    ],
)
def test_command_gets_bash_or_a_todo(files: Files, has_bash: bool, tmp_path: Path) -> None:
    procfile = "web: a\nworker: source env.sh && b // Dokku's comment\nclock: ./c //host.test/d\n"
    output = generate(tmp_path / "shop", files | {"Procfile": procfile, "c": "#!/bin/bash\n"})
    specs = {spec.name: spec for spec in read_generated_manifest(tmp_path / "shop").services}
    shell = "bash" if has_bash else "sh"
    assert specs["shop-worker"].command == (shell, "-c", "source env.sh && exec b")
    assert specs["shop-clock"].command == ("sh", "-c", "exec ./c //host.test/d")
    expected = [] if has_bash else ["shop-worker", "shop-clock"]
    assert re.findall(r"TODO: the command of (\S+) needs bash", output) == expected


def test_python_image_has_the_path_and_the_shell_of_heroku(tmp_path: Path) -> None:
    files = FLASK | {"Procfile": 'web: source env.sh && python "a b.py"\n', "src/a.py": ""}
    generate(tmp_path, files)
    text = (tmp_path / "Dockerfile").read_text()
    assert "PYTHONPATH=/app:/app/src" in text
    command = text.splitlines()[-1]
    assert json.loads(command[4:]) == ["bash", "-c", 'source env.sh && exec python "a b.py"']
    assert "differs" not in generate(tmp_path, {}, "--force")


def test_app_json_of_dokku_may_have_comments_and_paused_jobs(tmp_path: Path) -> None:
    text = """{"formation": {"worker": {"quantity": 0,}, /* stopped */}, // it's "off
      "cron": [{"command": "get http://a/,]", "schedule": "@daily", "maintenance": true},],}"""
    output = generate(tmp_path / "shop", FLASK | {"Procfile": "worker: a\n", "app.json": text})
    assert "cannot be read" not in output
    assert count_replicas(tmp_path / "shop")["shop-worker"] == 0
    assert '"get http://a/,]"]  # paused on Dokku' in (tmp_path / "shop/app.mill").read_text()


@pytest.mark.parametrize("package", ["db-to-sqlite", "django-export-sqlite", "aiosqlite"])
def test_only_a_driver_of_sqlite_rivals_postgresql(package: str, tmp_path: Path) -> None:
    code = 'app = Flask(__name__)\nurl = os.environ["DATABASE_URL"]\n'
    files = {"requirements.txt": f"flask\npsycopg2\n{package}\n", "app.py": code}
    generate(tmp_path / "shop", files, "--databases")
    assert ("shop-postgres" in count_replicas(tmp_path / "shop")) == (package != "aiosqlite")


def test_extensions_of_uncloud_get_a_todo() -> None:
    keys = "x-ports: [a], x-caddy: b, x-pre_deploy: {command: c}, x-mine: d"
    todos = import_todos(f"x-ports: []\nservices: {{web: {{image: nginx, {keys}}}}}")
    assert re.findall(r"x-\w+", todos) == ["x-caddy", "x-ports", "x-pre_deploy"]
