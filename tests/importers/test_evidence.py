"""An import probes only ports that it has evidence for, and reports each cause once."""

from __future__ import annotations

import json
from pathlib import Path

import pytest

from tests.importers.helpers import (
    env_as_text,
    generate,
    import_service,
    import_specs,
    import_todos,
    stack,
)

SCRIPTS = {
    "dump.sh": "#!/bin/sh\n# starts postgres\nwhile true; do pg_dump -h postgres; sleep 9; done\n",
    "start.sh": '#!/bin/sh\nchown -R postgres /x\nexec docker-entrypoint.sh "$@"\n',
}


@pytest.mark.parametrize(
    ("image", "command", "port"),
    [
        ("postgres", "sh -c 'while true; do pg_dump -h postgres -p 5433; sleep 9; done'", None),
        ("postgres", "sleep infinity", None),
        ("postgres", "sh -c 'A=$$B/$$C; echo \"$$(date) ($$N bytes)\"; (pg_dump; sleep 9)'", None),
        ("postgres", "/dump.sh", None),
        ("postgres", "su postgres -c 'pg_upgrade --link'", None),
        ("mysql", "sh -c 'mysql -h db < x; sleep 9'", None),
        ("redis", "redis-cli -h redis-server monitor", None),
        ("nginx", "crond -f", None),
        ("postgres", "-c max_connections=9", 5432),
        ("postgres", "/start.sh postgres -p 5544", 5544),
        ("postgres", "bash -c 'pg_isready; exec gosu postgres postgres'", 5432),
        ("mariadb", "mysqld --skip-name-resolve", 3306),
        ("valkey/valkey", "sh -c 'A=1 redis-server --port 7000'", 7000),
        ("nginx", "sh -c 'envsubst < a > b && nginx -g x'", 80),
    ],
)
def test_only_a_command_that_starts_the_server_gets_its_port_and_volume(
    image: str, command: str, port: int | None
) -> None:
    mounts = [f"./{name}:/{name}" for name in SCRIPTS]
    keys = {"image": image, "restart": "always", "command": command, "volumes": mounts}
    text = stack(f"web: {json.dumps(keys)}")
    web = import_service(text, files=SCRIPTS)
    assert (web.port or None, bool(web.volumes)) == (port, port not in (None, 80))
    assert "guess" not in import_todos(text, SCRIPTS)


@pytest.mark.parametrize(
    ("dockerfile", "port"),
    [
        ('FROM postgres:17\nCMD ["cron", "-f"]', None),
        ('FROM postgres:17\nCOPY dump.sh /bin/\nENTRYPOINT ["dump.sh"]', None),
        ('FROM postgres:17\nCOPY *.sql /a/\nCMD ["postgres", "-c", "fsync=off"]', 5432),
        ("FROM nginx\nCOPY site.conf /etc/nginx/conf.d/default.conf", 8081),
    ],
)
def test_dockerfile_decides_the_port(dockerfile: str, port: int | None) -> None:
    files = {**SCRIPTS, "Dockerfile": dockerfile, "site.conf": "server { listen 8081; }"}
    assert (
        import_service(stack("web: {build: ., restart: always}"), files=files).port or None
    ) == port


@pytest.mark.parametrize(
    ("keys", "target", "config", "port"),
    [
        ("image: redis, command: redis-server /a.conf", "/a.conf", "#port 1\nport 6390", 6390),
        ("image: redis", "/a.conf", "port 6390", 6379),
        ("image: mongo, command: --config /m.conf", "/m.conf", "net:\n  port: 27100", 27100),
        ("image: mysql", "/etc/mysql/conf.d/a.cnf", "[mysqld]\nport=3310", 3310),
        ("image: nginx", "/etc/nginx/nginx.conf", "listen 127.0.0.1:81;\nlisten [::]:7233;", 7233),
        ("image: nginx", "/etc/nginx/nginx.conf", "listen 443 ssl;\nlisten 80;", 80),
        ("image: nginx, environment: {P: 81}", "/etc/nginx/a.template", "listen ${P};", 81),
        ("image: caddy", "/etc/caddy/Caddyfile", ":2015 {\n}", 2015),
        ("image: prom/prometheus", "/etc/prometheus.yml", "dns:\n  port: 9100", 9090),
    ],
)
def test_mounted_configuration_decides_the_port(
    keys: str, target: str, config: str, port: int
) -> None:
    text = stack(f"web: {{{keys}, volumes: ['./config:{target}']}}")
    assert import_service(text, files={"config": config}).port == port


@pytest.mark.parametrize(
    "keys",
    [
        "image: postgres, entrypoint: /opt/unknown.sh",
        "image: nginx, volumes: ['/srv/nginx.conf:/etc/nginx/nginx.conf']",
    ],
)
def test_port_without_evidence_is_called_a_guess(keys: str) -> None:
    assert "this port is a guess" in import_todos(stack(f"web: {{{keys}}}"))


def test_tool_that_publishes_a_port_runs_on_demand() -> None:
    text = stack("npm: {image: node, entrypoint: [npm], ports: ['5173:5173']}")
    assert "this task runs on demand" in import_todos(text)


def test_directory_that_built_services_share_is_kept_or_reported_once() -> None:
    files = {"Dockerfile": "FROM python\nWORKDIR /app\nCOPY . .\n", "uploads/.gitkeep": ""}
    text = stack(
        "web: {build: ., ports: ['80:8000'], volumes: ['.:/app']}",
        "jobs: {build: ., command: work, restart: always, volumes: ['.:/app']}",
        "front: {image: nginx, volumes: ['./uploads:/srv/files:ro']}",
        "db: {image: postgres, volumes: ['./data:/var/lib/postgresql']}",
    )
    specs = import_specs(text, files=files)
    volumes = [specs[name].volumes for name in ("web", "jobs", "front")]
    assert [volume.path for (volume,) in volumes] == ["/app/uploads", "/app/uploads", "/srv/files"]
    assert len({volume.name for (volume,) in volumes}) == 1
    assert import_todos(text, files).count("do not see each other's files") == 1


def test_public_url_takes_its_scheme_from_a_variable_that_a_todo_explains() -> None:
    text = stack("web: {image: shop, ports: ['81:80'], environment: {URL: 'http://localhost:81'}}")
    assert env_as_text(import_service(text))["URL"] == "http://web.example.com"
    assert 'set public_scheme to "https"' in import_todos(text)


def test_each_cause_has_one_todo_that_names_its_services() -> None:
    keys = (
        "restart: always, env_file: a.env, volumes: ['./data:/data'], pids_limit: 9, environment: "
        "{DOMAIN: a.example.com, FROM: a@localhost, SMTP_PASSWORD: '', APP_KEY: ''}"
    )
    services = [f"{name}: {{image: {name}, {keys}}}" for name in ("one", "two", "three")]
    todos = import_todos(stack("web: {image: shop, ports: ['80:80']}", *services))
    assert [todos.count(text) for text in ("a.env", "directory ./data", "DOMAIN", "APP_KEY")] == [
        1
    ] * 4
    assert "a.env (env_file). Add" in todos
    assert "This also applies to two, three." in todos
    assert not [text for text in ("localhost", "SMTP", "pids") if text in todos]


GO = {"go.mod": "module a\n\ngo 1.23\n\nrequire github.com/lib/pq v1.10.9\n"}
DJANGO = {"requirements.txt": "django\n", "manage.py": "", "a/wsgi.py": "application = 1\n"}


@pytest.mark.parametrize(
    ("files", "expected"),
    [
        (GO | {"main.go": "package main\nfunc main() {}"}, "port 8080 is a guess"),
        (GO | {"main.go": "package main\nfunc main() {}"}, "the variable was not found"),
        (GO | {"main.go": 'package main\nvar a = x{"DATABASE_URL": 1}'}, "for DATABASE_URL"),
        (
            DJANGO
            | {"a/settings.py": 'A = 1\nif A:\n ALLOWED_HOSTS = ["*"]\nelse:\n ALLOWED_HOSTS = []'},
            "to ALLOWED_HOSTS",
        ),
        (
            {"Dockerfile": "FROM a\nCOPY lib dist/api /a/", ".gitignore": "dist/", "dist/api": ""},
            "copies lib, dist/api, which",
        ),
    ],
)
def test_new_project_names_what_it_cannot_know(
    tmp_path: Path, files: dict[str, str], expected: str
) -> None:
    assert expected in generate(tmp_path, files)
