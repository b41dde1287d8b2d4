"""Patterns of self-hosted applications that an import must preserve, or name in a TODO."""

from __future__ import annotations

import json
import re
import subprocess

import pytest

from tests.importers.helpers import (
    env_as_text,
    import_service,
    import_specs,
    import_todos,
    run_import,
    stack,
)


@pytest.mark.parametrize(
    ("setting", "is_reported"),
    [
        ("URL_ADDPORT=true", True),
        ("APPEND_PORT_TO_LINKS=1", True),
        ("SHOP_PORT=8080", True),
        ("PUBLIC_PORT=3000", True),
        ("SITE_URL=http://shop.lan:8080/", True),
        ("URL_ADDPORT=false", False),
        ("USE_TRANSPORT=true", False),
        ("PORT=3000", False),
        ("SEARCH_URL=http://search:8080", False),
    ],
)
def test_setting_that_puts_a_port_into_public_urls_gets_todo(
    setting: str, is_reported: bool
) -> None:
    todos = import_todos(
        stack(
            f"web: {{image: shop, ports: ['8080:3000'], environment: ['{setting}']}}",
            "search: {image: search}",
        )
    )
    assert (f"{setting.partition('=')[0]} may put a port into public URLs" in todos) == is_reported


@pytest.mark.parametrize("host", ["db.shop_default", "db.backend", "shop-db-1", "shop_db_1"])
def test_host_name_that_docker_derives_is_rewritten(host: str) -> None:
    text = "name: shop\nnetworks: {back: {name: backend}}\n" + stack(
        "db: {image: 'postgres:17', networks: [default, back]}",
        f"web: {{image: shop, environment: {{DB_HOST: {host}, URL: 'pg://{host}/a'}}}}",
    )
    web = next(spec for name, spec in import_specs(text).items() if name.startswith("web"))
    assert env_as_text(web) == {"DB_HOST": "db", "URL": "pg://db/a"}


def test_anonymous_volume_is_persistent_unless_it_is_scratch_space() -> None:
    text = stack("web: {image: shop, volumes: [/srv/Data, /srv/files, /app/node_modules]}")
    volumes = import_service(text).volumes
    assert [volume.path for volume in volumes if not volume.ephemeral] == [
        "/srv/Data",
        "/srv/files",
    ]
    assert "node_modules" not in import_todos(text)


def test_password_in_url_of_build_argument_is_not_written() -> None:
    text = stack("web: {build: {context: ., args: {DB: 'pg://app:hunter22@db/app'}}}")
    assert "hunter22" not in run_import(text).text
    assert "build argument DB could not be imported" in import_todos(text)


def test_missing_directory_of_init_scripts_gets_todo_and_no_volume() -> None:
    text = stack("db: {image: 'postgres:17', volumes: ['./init:/docker-entrypoint-initdb.d']}")
    assert all("initdb" not in volume.path for volume in import_service(text, "db").volumes)
    assert "could not read init" in import_todos(text)


@pytest.mark.parametrize(
    "keys",
    [
        "command: serve --rpc-addr web:7000",
        "environment: {BIND_ADDR: web}",
        "healthcheck: {test: 'curl http://web:3000/up'}",
    ],
)
def test_service_that_uses_its_own_name_gets_no_todo(keys: str) -> None:
    todos = import_todos(stack(f"web: {{image: shop, hostname: other, {keys}}}"))
    assert todos == import_todos(stack("web: {image: shop, hostname: other}"))


@pytest.mark.parametrize(
    ("keys", "todo"),
    [
        ("environment: {VIRTUAL_HOST: shop.org}", "shop.org got no route, because the port"),
        ("expose: [80], environment: {VIRTUAL_HOST: YOUR_HOST}", "YOUR_HOST got no route"),
        ("ports: ['443:5601']", "served HTTPS itself"),
        ("ports: ['5601:5601'], healthcheck: {test: 'curl https://localhost:5601'}", "HTTPS"),
        ("ports: ['8443:8443']", 'listen "tcp" { port = 8443; to = 8443 }'),
        ("ports: ['80:80'], environment: {BASE_URL: 'https://shop.org'}", "BASE_URL names a"),
        ("ports: ['9200:9200'], environment: {URL: 'https://localhost:9200'}", "HTTPS itself"),
        ("ports: ['1514:1514']", 'listen "tcp" { port = 1514 }'),
    ],
)
def test_doubtful_or_lost_route_gets_todo(keys: str, todo: str) -> None:
    assert todo in import_todos(stack(f"web: {{image: shop, {keys}}}"))


def test_renamed_host_in_https_url_gets_todo_about_its_certificate() -> None:
    todos = import_todos(
        stack(
            "shop.index: {image: index}",
            "web: {image: shop, environment: {INDEX_URL: 'https://shop.index:9200'}}",
        )
    )
    assert "certificate of shop.index must also be valid for shop-index" in todos


def test_secret_in_query_string_is_not_written() -> None:
    text = stack("web: {image: shop, environment: {STORE: 's3?user=a&secretKey=hunter22&b=c'}}")
    assert env_as_text(import_service(text))["STORE"] == "s3?user=a&secretKey=<web.password>&b=c"


@pytest.mark.parametrize("mode", ["rw", "ro"])
def test_writer_of_host_folder_never_runs_twice(mode: str) -> None:
    web = import_service(stack(f"web: {{image: shop, volumes: ['/mnt/nas/shop:/data:{mode}']}}"))
    assert web.folders
    assert web.is_only_writer == (mode == "rw")


@pytest.mark.parametrize(
    ("keys", "is_reported"),
    [("image: events", True), ("image: shop", False), ("image: events, depends_on: [web]", False)],
)
def test_inferred_dependency_on_public_service_gets_todo(keys: str, is_reported: bool) -> None:
    todos = import_todos(
        stack(
            "web: {image: shop, ports: ['80:80']}",
            f"events: {{{keys}, restart: always, environment: {{AUTH_URL: 'http://web'}}}}",
        )
    )
    assert ("did not wait for web" in todos) == is_reported


@pytest.mark.parametrize(
    ("settings", "files", "cause"),
    [
        ("environment: [PROXIES=172.16.0.0/12]", {}, "Docker's networks"),
        ("environment: ['PROXIES=10.0.0.0/8,172.16.0.0/12']", {}, ""),
        ("volumes: ['./a.conf:/a.conf']", {"a.conf": "resolver 127.0.0.11;"}, "DNS server"),
        ("volumes: ['./a.conf:/a.conf']", {"a.conf": "# allow 172.17.0.1 127.0.0.11"}, ""),
        ("volumes: ['./state.json:/state.json']", {"state.json": "[1]"}, "read-only"),
        ("volumes: ['./users.yml:/users.yml']", {"users.yml": ""}, "read-only"),
        ("volumes: ['./users.yml:/users.yml:ro']", {"users.yml": ""}, ""),
        ("volumes: ['./data:/data', './data/logos:/srv/logos']", {}, "separate volumes"),
        ("volumes: ['.:/srv/app']", {}, "lost at each deploy"),
        ("ports: ['25:25', '993:993']", {}, "SPF"),
        ("ports: ['222:22']", {}, "PerSourcePenalties no"),
        ("ports: ['3000:3000', '222:22']", {}, "PerSourcePenalties no"),
        ("ports: ['3000:3000', '3100:3100']", {}, "second `route`"),
        ("ports: ['3000:3000'], environment: [SITE_URL=]", {}, "URLs are empty: SITE_URL"),
        ("volumes: ['./keys:/app-keys']", {}, "starts empty"),
        ("tty: true, command: bash", {}, "terminal"),
        ("tty: true, command: bin/serve", {}, ""),
    ],
)
def test_assumption_about_docker_is_named_in_a_todo(settings, files, cause):
    text = stack(
        "web: {image: 'example/web:1', ports: ['80:80']}",
        f"app: {{image: 'example/app:1', {settings}}}",
    )
    todos = [line for line in import_todos(text, files).split("\n") if "placeholder" not in line]
    assert any(cause in line for line in todos) if cause else todos == []


@pytest.mark.parametrize(
    "script",
    [
        "echo '${PASSWORD}'",
        'echo "${PASSWORD}"',
        "echo ${PASSWORD}",
        "echo \"it's\" '${PASSWORD}_x' ${PASSWORD}x",
        "echo \"'${PASSWORD}'\"",
        "# it's a comment\necho '\"${PASSWORD}\"'",
    ],
)
def test_script_prints_the_same_after_its_secret_moves_to_the_environment(script):
    text = stack(
        f"web: {{image: 'example/app:1', restart: always, command: [sh, -c, {json.dumps(script)}]}}"
    )
    service = import_service(text, files={".env": "PASSWORD=hunter2hunter2"})
    env = dict.fromkeys(env_as_text(service), "hunter2hunter2")
    expected = subprocess.check_output(
        ["sh", "-c", script.replace("${PASSWORD}", "hunter2hunter2")]
    )
    assert "hunter2" not in " ".join(service.command)
    assert subprocess.check_output(["/bin/sh", *service.command[1:]], env=env) == expected


def test_worker_with_the_web_image_is_not_probed_on_its_port():
    text = stack("web: {build: ., ports: ['3000:3000']}", "jobs: {build: ., environment: [JOBS=1]}")
    specs = import_specs(text, files={"Dockerfile": "FROM example/base:1\nEXPOSE 3000\n"})
    assert (specs["web"].port, bool(specs["jobs"].port)) == (3000, False)


def test_data_directory_with_a_dot_becomes_a_volume():
    service = import_service(
        stack("web: {image: 'example/app:1', volumes: ['./data.ms:/data.ms']}")
    )
    assert [volume.path for volume in service.volumes] == ["/data.ms"]


def test_application_gets_time_to_start_and_room_for_its_heap():
    service = import_service(
        stack("web: {image: 'example/app:1', ports: ['80:80'], environment: [OPTS=-Xmx4g]}")
    )
    assert service.health.deadline_ms == 300_000
    assert service.memory_max_bytes > 4 * 2**30


def test_postgres_image_with_unknown_login_is_backed_up_as_files():
    text = stack("db: {image: 'example/my-postgresql:17', volumes: ['db:/var/lib/postgresql']}")
    assert not re.search(r"dump +=", run_import(text).text)


@pytest.mark.parametrize(
    ("settings", "external", "host"),
    [
        ("environment: [QUEUE_URL=redis://redis:6379]", "true", "redis"),
        ("environment: ['DB=postgres://app:pw@pg_main/app']", "{name: other}", "pg_main"),
        ("environment: [DB_HOST=mysql]", "true", "mysql"),
        ("command: 'poll --from http://api:80/x'", "true", "api"),
        ("external_links: ['stack_db_1:db']", "false", "db"),
        ("environment: [QUEUE_URL=redis://redis:6379]", "false", ""),
        ("environment: [A_URL=http://web, B_URL=https://a.org, C_HOST=localhost]", "true", ""),
        ("environment: [DB_HOST=nas], extra_hosts: ['nas:192.0.2.1']", "true", ""),
    ],
)
def test_host_of_another_stack_is_named_in_a_todo(settings: str, external: str, host: str) -> None:
    text = stack(
        "web: {image: a, ports: ['80:80']}", f"app: {{image: b, networks: [n], {settings}}}"
    )
    todos = import_todos(f"{text}networks: {{n: {{external: {external}}}}}")
    assert f"does not define {host}," in todos if host else "does not define" not in todos


@pytest.mark.parametrize("is_external", [True, False])
def test_missing_route_is_a_todo_only_if_another_stack_may_have_had_a_proxy(is_external) -> None:
    text = stack("bot: {image: a}") + f"networks: {{default: {{external: {is_external}}}}}"
    assert "no service has a route" in run_import(text).text
    assert ("no service has a route" in import_todos(text)) == is_external


def test_todos_neither_repeat_nor_ask_for_certificates_that_are_to_be_removed() -> None:
    mounts = "['./ssl:/etc/nginx/ssl:ro', './a.pem:/a.pem:ro', './site:/site:ro']"
    todos = import_todos(
        stack(
            f"web: {{image: nginx, ports: ['80:80', '443:443'], volumes: {mounts}}}",
            *(f"{name}: {{image: a, tty: true, command: bash, restart: always}}" for name in "ab"),
        )
    )
    assert (todos.count("terminal"), todos.count("remove the certificates")) == (1, 1)
    assert re.findall(r"could not read (\S+),", todos) == ["site"]
