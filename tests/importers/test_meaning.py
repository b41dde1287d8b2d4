"""An import keeps what a stack does, or has a TODO that names the difference."""

from __future__ import annotations

import re

import pytest

from reconciler.importers.kamal.importer import import_compose_or_kamal
from reconciler.importers.manifest_writer import ImportOptions
from reconciler.language.spec import ServiceSpec, TaskSpec
from tests.importers.helpers import (
    FakeProjectFiles,
    env_as_text,
    import_service,
    import_specs,
    import_todos,
    run_import,
    stack,
    template_as_text,
)

WEB = "web: {image: shop, restart: always, depends_on: [job]}"


@pytest.mark.parametrize(
    "keys",
    [
        "command: bin/seed, restart: on-failure",
        "command: bin/load, restart: 'on-failure:3'",
        "command: bin/add-user, deploy: {restart_policy: {condition: none}}",
        "command: bin/report, deploy: {mode: replicated-job}",
        "command: sh -c 'mkdir -p /a && chown 1000 /a'",
    ],
)
def test_job_in_plain_depends_on_becomes_task(keys: str) -> None:
    job = import_specs(stack(f"job: {{image: shop, {keys}}}", WEB))["job"]
    assert isinstance(job, TaskSpec)
    assert job.run == "before"


@pytest.mark.parametrize(
    "keys",
    [
        "command: bin/worker, restart: 'no', profiles: [jobs]",
        "command: sh -c 'bin/migrate && bin/consume', restart: always",
        "command: dumb-init bin/loop",
        "command: sh -c 'echo yes | bin/loop'",
        "command: celery worker, restart: on-failure",
    ],
)
def test_worker_stays_service(keys: str) -> None:
    text = stack(f"job: {{image: shop, {keys}}}", WEB)
    assert import_service(text, "job", files={".env": "COMPOSE_PROFILES=jobs"}).replicas == 1


def test_service_that_only_holds_an_anchor_gets_todo() -> None:
    assert "only holds settings" in import_todos(stack("job: {image: shop}", WEB))


def test_task_order_follows_the_compose_file() -> None:
    by_name = import_specs(
        stack(
            "migrate: {image: shop, environment: {API: 'http://web:80'}}",
            "web: {image: shop, depends_on: [migrate]}",
            "seed: {image: shop, depends_on: [web]}",
        )
    )
    assert {
        name: (spec.run, spec.depends_on)
        for name, spec in by_name.items()
        if isinstance(spec, TaskSpec)
    } == {"migrate": ("before", ()), "seed": ("after", ())}


@pytest.mark.parametrize(
    ("server", "client", "expected"),
    [
        ("my_db: {image: postgres}", "depends_on: [my_db]", "my_db is now my-db"),
        ("my_db: {image: postgres}", "", "my_db is now my-db"),
        ("db: {image: postgres}", "links: ['db:store']", "store is now db"),
        ("db: {image: x, networks: {a: {aliases: [store]}}}", "", "store is now db"),
        ("my_db: {image: postgres}", "depends_on: [my_db], environment: [DB_HOST=my_db]", None),
    ],
)
def test_lost_host_name_gets_todo_unless_rewritten(
    server: str, client: str, expected: str | None
) -> None:
    todos = import_todos(stack(server, f"web: {{image: shop, {client}}}"))
    assert expected in todos if expected else " is now " not in todos


def test_prefix_gets_todo_for_default_host() -> None:
    text = stack("redis: {image: redis}", "web: {image: shop, depends_on: [redis]}")
    assert "redis is now a-redis" in import_todos(text, options=ImportOptions(prefix="a-"))


@pytest.mark.parametrize(
    ("dockerfile", "is_dropped"),
    [
        ("FROM a", False),
        ("FROM a\nCOPY . /srv", False),
        ("FROM a\nWORKDIR /opt\nCOPY . .", True),
        ('FROM a\nENV TO=/opt/flows\nADD --chown=1 ["flows", \\\n "$TO"]', True),
        ("FROM a AS one\nCOPY . /src\nFROM b\nCOPY --from=one /src/flows /opt/flows", True),
        ("FROM a AS one\nCOPY . /opt\nFROM b", False),
    ],
)
def test_mount_beside_build_is_dropped_only_if_copied(dockerfile: str, is_dropped: bool) -> None:
    web = import_service(
        stack("web: {build: ., volumes: ['./flows:/opt/flows', './reports:/opt/reports']}"),
        files={"Dockerfile": dockerfile, "flows/a.py": ""},
    )
    assert [file.path for file in web.files] == ([] if is_dropped else ["/opt/flows/a.py"])
    assert [volume.path for volume in web.volumes] == ["/opt/reports"]


@pytest.mark.parametrize("keys", ["build: .", "image: node"])
def test_project_that_no_image_holds_gets_todo(keys: str) -> None:
    text = stack(f"web: {{{keys}, volumes: ['.:/app']}}")
    assert "COPY . /app" in import_todos(text, files={"Dockerfile": "FROM a"})


@pytest.mark.parametrize(
    ("keys", "files", "is_listed"),
    [
        ("volumes: ['.:/app']", {}, True),
        ("", {"Dockerfile": "FROM a\nCOPY . ."}, True),
        ("", {"Dockerfile": "FROM a\nCOPY . .", ".dockerignore": ".env*"}, False),
        ("env_file: .env", {"Dockerfile": "FROM a\nCOPY . ."}, False),
    ],
)
def test_dotenv_that_the_program_read_gets_todo(
    keys: str, files: dict[str, str], is_listed: bool
) -> None:
    todos = import_todos(
        stack(f"web: {{build: ., ports: ['${{AT}}:80'], {keys}}}"),
        files=files | {".env": "AT=81\nCOOKIE_SECRET=abc123"},
    )
    assert ("to `env`: COOKIE_SECRET." in todos) == is_listed


def test_dokploy_template_supplies_variables_routes_secrets_and_files() -> None:
    template = """
        [variables]
        main_domain = "${domain}"
        db_password = "${password:16}"
        [config]
        env = ["DB_USER=wiki", "PASS=${db_password}", "URL=http://${main_domain}"]
        domains = [{serviceName = "web", port = 3_000, host = "${main_domain}"}]
        mounts = [{filePath = "/a.conf", content = "p ${db_password}"}]
    """
    text = stack(
        "web: {image: w, env_file: .env, environment: {U: '${DB_USER}'}, "
        "volumes: ['../files/a.conf:/a.conf']}"
    )
    web = import_service(text, files={"template.toml": template})
    assert (web.port, web.routes[0].host) == (3000, "app.example.com")
    assert env_as_text(web) == {
        "DB_USER": "wiki",
        "PASS": "<app.db-password>",
        "URL": "http://app.example.com",
        "U": "wiki",
    }
    assert template_as_text(web.files[0].content) == "p <app.db-password>"
    assert "generate = 16" in run_import(text, files={"template.toml": template}).text
    assert "template.toml was not read" in import_todos(text, files={"template.toml": "["})


POSTGRES = "db: {image: postgres, environment: {POSTGRES_PASSWORD: abc123}}"


@pytest.mark.parametrize(
    ("first", "second", "count"),
    [
        ("a: {image: a, env_file: shop.env}", "b: {image: b, env_file: ./shop.env}", 1),
        ("a: {image: a, environment: &e [API_KEY=abc123]}", "b: {image: b, environment: *e}", 1),
        (
            "a: {image: redis, command: '--requirepass ${CACHE_AUTH:-abc123}'}",
            "b: {image: b, environment: {X: '${CACHE_AUTH:-abc123}'}}",
            1,
        ),
        ("a: {image: a, env_file: .env}", "b: {image: b, environment: {K: '${ONE_PASS}'}}", 2),
        (
            "a: {image: a, environment: [SIGN_KEY=x1]}",
            "b: {image: a, environment: [SIGN_KEY=x1]}",
            1,
        ),
        (
            "a: {image: a, environment: [SIGN_KEY=x1]}",
            "b: {image: b, environment: [SIGN_KEY=x1]}",
            2,
        ),
        ("a: {image: a, environment: {DB_PASSWORD: abc123}}", POSTGRES, 1),
        ('a: {image: a, environment: {C: "host: db\\npassword: abc123\\n"}}', POSTGRES, 1),
        ("a: {image: a, environment: {ADMIN_PASSWORD: abc123}, depends_on: [db]}", POSTGRES, 2),
        ("a: {image: a, environment: {URL: 'amqp://u:abc123@other'}}", POSTGRES, 2),
        (POSTGRES.replace("db:", "other:"), POSTGRES, 2),
        (
            "a: {image: a, environment: {DB_PASSWORD: '${ONE_PASS}'}}",
            POSTGRES.replace("abc123", "'${TWO_PASS}'"),
            2,
        ),
    ],
)
def test_secrets_are_shared_by_origin_or_connection(first: str, second: str, count: int) -> None:
    files = {"shop.env": "SIGNING_KEY=abc123", ".env": "ONE_PASS=abc123\nTWO_PASS=abc123"}
    result = run_import(stack(first, second), files=files)
    assert len(result.secrets) == count
    assert "abc123" not in result.text


def test_client_gets_the_password_of_its_own_user() -> None:
    text = stack(
        "web: {image: a, environment: {DB_USER: shop, DB_PASSWORD: x1}}",
        "db: {image: mysql, environment: [MYSQL_ROOT_PASSWORD=x1, MYSQL_PASSWORD=x1]}",
    )
    assert env_as_text(import_service(text))["DB_PASSWORD"] == "<db.mysql-password>"


def test_secret_origin_names_the_file_that_has_it() -> None:
    sources = [("a.yml", stack(POSTGRES)), ("b.yml", stack("db: {user: me}"))]
    result = import_compose_or_kamal(sources, FakeProjectFiles(), ImportOptions())
    assert [secret.origin for secret in result.secrets] == ["a.yml:2"]


def test_optional_password_and_path_are_not_secrets() -> None:
    text = stack("web: {image: a, environment: [SMTP_PASSWORD, DB_TLS_KEY=/certs/client.key]}")
    assert env_as_text(import_service(text)) == {"DB_TLS_KEY": "/certs/client.key"}
    assert 'SMTP_PASSWORD = "${secret(web.smtp-password)}"' in import_todos(text)


def test_every_volume_but_a_cache_is_backed_up_and_only_a_database_needs_a_block() -> None:
    by_name = import_specs(
        stack(
            "store: {image: ours, environment: [POSTGRES_USER=shop], "
            "volumes: ['pg:/var/lib/postgresql/data']}",
            "proxy: {image: nginx, volumes: ['up:/up:ro']}",
            "web: {image: a, volumes: ['up:/srv/up', 'c:/app/cache', /data]}",
        )
    )
    assert {
        volume.path: (volume.needs_backup, volume.backup is not None)
        for spec in by_name.values()
        for volume in spec.volumes
    } == {
        "/var/lib/postgresql/data": (True, True),
        "/up": (True, False),
        "/srv/up": (True, False),
        "/app/cache": (False, False),
        "/data": (True, False),
    }
    assert isinstance(by_name["store"], ServiceSpec)
    assert by_name["store"].port == 5432


def test_localhost_urls_share_a_variable_with_the_route() -> None:
    text = stack(
        "web: {image: a, ports: ['8080:3000'], environment: {URL: 'http://localhost:8080/a', "
        "OTHER: 'http://localhost:80800', HOSTS: localhost}}"
    )
    web = import_service(text)
    assert (web.routes[0].host, web.routes[0].websocket) == ("web.example.com", False)
    assert env_as_text(web)["URL"] == "http://web.example.com/a"
    assert len(re.findall(r"\$\{var\.web_host\}", run_import(text).text)) == 2
    assert "named in OTHER, HOSTS" in import_todos(text)


def test_nested_directory_becomes_files_and_data_directory_stays_writable() -> None:
    web = import_service(
        stack("web: {image: a, volumes: ['./settings:/etc/api:ro', './state:/state']}"),
        files={"settings/main.py": "", "settings/ldap/a.py": "", "state/app.sqlite3": ""},
    )
    assert [file.path for file in web.files] == ["/etc/api/ldap/a.py", "/etc/api/main.py"]
    assert [volume.path for volume in web.volumes] == ["/state"]


def test_mounted_nginx_directory_still_hides_the_default_site() -> None:
    text = stack("web: {image: nginx, volumes: ['./sites:/etc/nginx/conf.d']}")
    assert [file.path for file in import_service(text, files={"sites/shop.conf": ""}).files] == [
        "/etc/nginx/conf.d/default.conf",
        "/etc/nginx/conf.d/shop.conf",
    ]


def test_image_that_another_service_builds_is_built() -> None:
    by_name = import_specs(stack("web: {build: ./app, image: shop}", "worker: {image: shop}"))
    assert by_name["worker"].build == by_name["web"].build is not None


def test_cpu_limit_reserves_nothing_and_total_is_reported() -> None:
    text = stack("web: {image: a, cpus: 3, scale: 2}", "db: {image: a, mem_reservation: 1g}")
    assert import_service(text).cpu_max_milli == 3000
    assert run_import(text).reservations == "1.59G of memory"
    stated = stack("web: {image: a, deploy: {resources: {reservations: {cpus: '0.25'}}}}")
    assert run_import(stated).reservations == "0.25 cores and 256M of memory"


@pytest.mark.parametrize(
    ("keys", "expected"),
    [
        ("ports: ['53:53/udp']", "default TCP check would fail"),
        ("ports: ['81:80'], command: 'a --url http://localhost:81'", "the command has URLs"),
        ("expose: [80], labels: {caddy: a.localhost}", "a.localhost works only"),
        ("environment: [LISTEN_HOST=a.localhost]", "named in LISTEN_HOST"),
        ("environment: ['A=${CACHE_PASSWORD}']", "web.cache-password. If one was optional"),
        ("tmpfs: [/tmp]", "64 MiB"),
        ("volumes: ['./a.hjson:/b.hjson']", "could not read ./a.hjson"),
        ("volumes: ['./gone:/gone:ro']", "could not read gone"),
        ("environment: {APP_SECRET: ''}", "empty: APP_SECRET"),
        ("ports: ['81:80'], environment: [SITE_URL=http://a.local]", "named in SITE_URL"),
        ("depends_on: [gone]", "gone, which was not imported"),
        ("environment: [A_KEY=x1], volumes: ['./a.ini:/a.ini']", "value of the secret web.a-key"),
    ],
)
def test_difference_gets_todo(keys: str, expected: str) -> None:
    assert expected in import_todos(stack(f"web: {{image: a, {keys}}}"), files={"a.ini": "key=x1"})


def test_database_on_external_volume_is_dumped_not_copied() -> None:
    text = stack("db: {image: 'postgres:17', volumes: ['pg:/var/lib/postgresql/data']}")
    assert "create a dump" in import_todos(text + "volumes: {pg: {external: true}}")
    assert "external" not in import_todos(text + "volumes: {pg: {external: false}}")


def test_versioned_image_beside_build_is_offered() -> None:
    assert (
        '#   image = "a/shop:4.2"' in run_import(stack("web: {image: a/shop:4.2, build: .}")).text
    )


@pytest.mark.parametrize(
    ("keys", "port", "listens"),
    [
        ("image: pooler, ports: ['6543:6543']", 6543, []),
        ("image: a, ports: ['7000:7000', '7000:7000/udp']", 7000, ["tcp", "udp"]),
        ("image: a, ports: ['51820:51820/udp']", 51820, ["udp"]),
        ("image: 'nextcloud:fpm'", 9000, []),
        ("image: nextcloud, entrypoint: /cron.sh", None, []),
        ("image: redis, command: --port 6390", 6390, []),
    ],
)
def test_port_that_is_not_http_gets_no_route(
    keys: str, port: int | None, listens: list[str]
) -> None:
    web = import_service(stack(f"web: {{{keys}}}"))
    assert (web.port, web.routes) == (port, ())
    assert [listen.protocol for listen in web.listens] == listens
