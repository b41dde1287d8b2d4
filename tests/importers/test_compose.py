"""Tests for converting Compose files to manifests."""

from __future__ import annotations

import pytest

from reconciler.errors import Malformed
from reconciler.importers.manifest_writer import ImportOptions
from reconciler.language.spec import (
    BuildArg,
    HeaderField,
    HealthCheckSpec,
    ImageBuildSpec,
    Route,
    ServiceSpec,
    TaskSpec,
)
from tests.importers.helpers import (
    env_as_text,
    import_service,
    import_specs,
    import_task,
    run_import,
    template_as_text,
)

WEB_COMPOSE = """
    services:
      web:
        image: nginx:1.27
"""


def test_published_http_port_becomes_route_with_placeholder_host() -> None:
    text = WEB_COMPOSE + '        ports: ["8080:80"]\n'
    web = import_service(text)
    assert (web.port, [route.host for route in web.routes]) == (80, ["web.example.com"])
    assert "TODO: web.example.com is a placeholder" in run_import(text).text
    with_domain = import_specs(text, options=ImportOptions(domain="shop.test"))["web"]
    assert isinstance(with_domain, ServiceSpec)
    assert with_domain.routes[0].host == "web.shop.test"


@pytest.mark.parametrize(
    "label",
    [
        'traefik.http.routers.w.rule: "Host(`a.test`, `b.test`) && PathPrefix(`/api`)"',
        'traefik.http.routers.w.rule: "(Host(`a.test`) || Host(`b.test`)) && PathPrefix(`/api`)"',
    ],
)
def test_traefik_host_rules_become_routes(label: str) -> None:
    web = import_service(
        WEB_COMPOSE
        + f"""\
        labels:
          {label}
          traefik.http.services.w.loadbalancer.server.port: 3000
"""
    )
    assert web.port == 3000
    assert [(route.host, route.path) for route in web.routes] == [
        ("a.test", "/api"),
        ("b.test", "/api"),
    ]


def test_traefik_middlewares_become_route_options_or_todos() -> None:
    text = (
        WEB_COMPOSE
        + """\
        labels:
          - traefik.http.routers.w.rule=Host(`a.test`) && PathPrefix(`/api`)
          - traefik.http.routers.w.middlewares=all@docker, sso@file
          - traefik.http.middlewares.all.chain.middlewares=login,office,calm,small,strip,head,s,gone
          - traefik.http.middlewares.login.basicauth.users=joe:$$apr1$$x$$y
          - traefik.http.middlewares.office.ipallowlist.sourcerange=10.0.0.0/8, 192.0.2.7
          - traefik.http.middlewares.calm.ratelimit.average=10
          - traefik.http.middlewares.calm.ratelimit.burst=50
          - traefik.http.middlewares.small.buffering.maxRequestBodyBytes=2000000
          - traefik.http.middlewares.strip.stripprefix.prefixes=/api
          - traefik.http.middlewares.head.headers.customresponseheaders.X-Powered-By=
          - traefik.http.middlewares.head.headers.stsSeconds=300
          - traefik.http.middlewares.head.headers.customrequestheaders.X-Who=me
          - traefik.http.middlewares.head.compress=true
          - traefik.http.middlewares.s.redirectscheme.scheme=https
          - traefik.http.middlewares.gone.forwardauth.address=http://sso
          - traefik.http.services.w.loadbalancer.sticky.cookie.name=lb
"""
    )
    (route,) = import_service(text).routes
    assert route == Route(
        host="a.test",
        path="/api",
        strip_prefix=True,
        tls=True,
        auth="web.users",
        allow=("0.0.0.0/32",),
        rate="50/5s",
        max_body_bytes=2_000_000,
        sticky=True,
        compress=True,
        headers=(
            HeaderField("strict-transport-security", "max-age=300"),
            HeaderField("x-powered-by"),
        ),
        request_headers=(HeaderField("x-who", "me"),),
    )
    result = run_import(text)
    assert [secret.name for secret in result.secrets] == ["web.users"]
    flattened = " ".join(result.text.replace("#", "").split())
    assert "middleware sso@file was not found" in flattened
    assert "gone (forwardauth) was not converted" in flattened
    assert "put these networks back into `allow`: 10.0.0.0/8, 192.0.2.7" in flattened


def test_published_database_port_is_not_exposed_publicly() -> None:
    result = run_import("""
        services:
          db:
            image: postgres:16
            ports: ["5432:5432"]
    """)
    assert 'listen "tcp" { port = 5432 }' in result.text
    db = import_service("services: {db: {image: 'postgres:16', ports: ['5432:5432']}}", "db")
    assert (db.port, db.routes, db.listens) == (5432, (), ())


@pytest.mark.parametrize(
    "ports",
    [
        '["25565:25565", "127.0.0.1:9000:9000", "53:53/udp"]',
        "[{target: 25565, published: 25565}, {target: 53, published: '53', protocol: udp}]",
    ],
)
def test_published_non_http_ports_become_listen_blocks(ports: str) -> None:
    game = import_service(f"services: {{game: {{image: game, ports: {ports}}}}}", "game")
    assert sorted(
        (listen.protocol, listen.port, listen.to or game.port) for listen in game.listens
    ) == [("tcp", 25565, 25565), ("udp", 53, 53)]


def test_service_port_is_inferred_from_other_services_urls() -> None:
    by_name = import_specs("""
        services:
          web:
            image: web
            environment: {API: "http://api:8123/v1"}
          api: {image: api}
          worker: {image: api, command: work}
    """)
    assert [getattr(by_name[name], "port", None) for name in ("api", "worker")] == [8123, None]


def test_worker_sharing_web_image_gets_no_port() -> None:
    files = {"Dockerfile": "FROM python\nEXPOSE 8000\n"}
    by_name = import_specs(
        """
        services:
          web: {build: .}
          worker: {build: ., command: celery worker}
    """,
        files=files,
    )
    assert [getattr(by_name[name], "port", 0) for name in ("web", "worker")] == [8000, None]


def test_compose_build_becomes_build_block_unless_context_is_outside() -> None:
    by_name = import_specs("""
        services:
          web: {build: ., image: "shop:dev"}
          api:
            build: {context: ./api, dockerfile: dev.Dockerfile, target: run, args: {NODE: 22}}
          other: {build: ../other}
    """)
    assert by_name["web"].build == ImageBuildSpec()
    assert by_name["api"].build == ImageBuildSpec(
        context="api", dockerfile="dev.Dockerfile", target="run", args=(BuildArg("NODE", "22"),)
    )
    assert by_name["other"].build is None


def test_one_off_service_becomes_task_that_runs_before_deploy() -> None:
    text = """
        services:
          db: {image: "postgres:16"}
          migrate:
            image: app
            command: ./manage.py migrate
            restart: "no"
            depends_on: [db]
          prepare: {image: app, command: ["prepare"]}
          web:
            image: app
            command: ./manage.py runserver
            depends_on:
              db: {condition: service_healthy}
              prepare: {condition: service_completed_successfully}
    """
    by_name = import_specs(text)
    assert {name for name, spec in by_name.items() if isinstance(spec, TaskSpec)} == {
        "migrate",
        "prepare",
    }
    migrate = import_task(text, "migrate")
    assert (migrate.run, migrate.command) == ("before", ("./manage.py", "migrate"))
    web = by_name["web"]
    assert isinstance(web, ServiceSpec)
    assert web.depends_on == ("db",)


def test_profile_service_without_restart_becomes_on_demand_task() -> None:
    text = """
        services:
          db: {image: "postgres:16"}
          nightly: {image: app, command: report, profiles: [cron], restart: "no", depends_on: [db]}
          worker: {image: app, command: work, profiles: [cron], restart: always}
    """
    options = ImportOptions(profiles=frozenset({"cron"}))
    by_name = import_specs(text, options=options)
    nightly = by_name["nightly"]
    assert isinstance(nightly, TaskSpec)
    assert (nightly.run, nightly.schedule, nightly.depends_on) == ("", "", ())
    assert isinstance(by_name["worker"], ServiceSpec)
    assert "with `mill run nightly`" in run_import(text, options=options).text


def test_healthcheck_converts_shell_exec_and_none_forms() -> None:
    web = import_service(
        WEB_COMPOSE
        + """\
        expose: ["80"]
        healthcheck:
          test: curl -f http://localhost/ || exit 1
          interval: 1m30s
          start_period: 40s
          retries: 5
"""
    )
    assert web.health == HealthCheckSpec(
        kind="command",
        command=("/bin/sh", "-c", "curl -f http://localhost/ || exit 1"),
        interval_ms=90_000,
        timeout_ms=30_000,
        unhealthy=5,
        deadline_ms=340_000,
    )
    exec_form = import_service(
        WEB_COMPOSE + '        healthcheck: {test: ["CMD", "check"], timeout: 3s}\n'
    )
    assert (exec_form.health.command, exec_form.health.timeout_ms) == (("check",), 3_000)
    disabled = import_service(WEB_COMPOSE + '        healthcheck: {test: ["NONE"]}\n')
    assert disabled.health.kind == "tcp"


def test_named_volume_is_persistent_and_prefixed_with_service_name() -> None:
    db = import_service(
        """
        services:
          db:
            image: postgres:16
            volumes: ["data:/var/lib/postgresql/data", "/scratch"]
        volumes: {data: }
    """,
        "db",
    )
    assert [(volume.name, volume.path, volume.ephemeral) for volume in db.volumes] == [
        ("db-data", "/var/lib/postgresql/data", False),
        ("db-scratch", "/scratch", False),
    ]


def test_single_replica_writer_of_shared_volume_stops_first() -> None:
    text = """
        services:
          db: {image: "postgres:16", volumes: ["data:/var/lib/postgresql/data"]}
          archive:
            image: box
            volumes: [{type: volume, source: data, target: /d, read_only: true}]
          copy: {image: box, volumes_from: ["db:ro"]}
          web: {image: app, volumes: ["media:/media"], deploy: {replicas: 2}}
        volumes: {data: , media: }
    """
    by_name = {
        name: spec for name, spec in import_specs(text).items() if isinstance(spec, ServiceSpec)
    }
    assert {
        name: (
            spec.is_only_writer,
            spec.volumes[0].name,
            spec.volumes[0].shared,
            spec.volumes[0].read_only,
        )
        for name, spec in by_name.items()
    } == {
        "db": (True, "db-data", True, False),
        "archive": (False, "db-data", True, True),
        "copy": (False, "db-data", True, True),
        "web": (False, "web-media", True, False),
    }


@pytest.mark.parametrize(
    ("image", "extra_keys", "path"),
    [
        ("postgres:17-alpine", "", "/var/lib/postgresql/data"),
        ("postgres:18", "", "/var/lib/postgresql"),
        ("postgres", "", "/var/lib/postgresql"),
        ("postgres:18", "volumes: ['x:/var/lib/postgresql/data']", "/var/lib/postgresql"),
        ("timescale/timescaledb:2.17.2-pg16", "", "/var/lib/postgresql/data"),
        ("mariadb:11", "volumes: [/var/lib/mysql]", "/var/lib/mysql"),
        ("redis:7", "", "/data"),
        ("bitnami/redis:7", "", "/bitnami/redis/data"),
        ("mongo:7", "volumes: ['./init.js:/docker-entrypoint-initdb.d/i.js']", "/data/db"),
        ("rabbitmq:4", "", "/var/lib/rabbitmq"),
        ("redis:7", "tmpfs: /data", None),
        ("mysql:8", "command: mysqldump -h db x", None),
        ("nginx", "", None),
    ],
)
def test_image_data_directory_gets_persistent_volume(
    image: str, extra_keys: str, path: str | None
) -> None:
    db = import_service(f"services: {{db: {{image: '{image}', {extra_keys}}}}}", "db")
    assert [volume.path for volume in db.volumes if not volume.ephemeral] == [path] * bool(path)


@pytest.mark.parametrize(
    ("keys", "paths"),
    [
        ("", ("/data/configdb",)),
        ("volumes: ['config:/data/configdb']", ()),
        ("command: mongod --configsvr", ()),
    ],
)
def test_unused_volume_of_mongodb_is_disposable_so_that_its_deploy_is_not_refused(
    keys: str, paths: tuple[str, ...]
) -> None:
    db = import_service(f"services: {{db: {{image: 'mongo:7', {keys}}}}}", "db")
    assert db.disposable_paths == paths


def test_hostname_is_preserved_and_always_set_for_rabbitmq() -> None:
    by_name = import_specs("""
        services:
          mq: {image: "rabbitmq:4", hostname: rabbit_1}
          other: {image: "rabbitmq:4-management"}
          mail: {image: mail, hostname: mx, domainname: example.com}
          web: {image: web, hostname: web, scale: 2}
    """)
    assert {name: spec.hostname for name, spec in by_name.items()} == {
        "mq": "rabbit-1",
        "other": "other",
        "mail": "mx.example.com",
        "web": "",
    }


def test_volume_subpaths_become_volumes_and_image_mount_gets_todo() -> None:
    text = """
        services:
          web:
            image: app
            volumes:
              - {type: image, source: "assets:1", target: /assets}
              - {type: volume, source: data, target: /a, volume: {subpath: one}}
              - {type: volume, source: data, target: /b, volume: {subpath: two}}
        volumes: {data: }
    """
    assert [(volume.name, volume.path) for volume in import_service(text).volumes] == [
        ("web-data-one", "/a"),
        ("web-data-two", "/b"),
    ]
    assert "COPY --from=assets:1 / /assets" in run_import(text).text


def test_volume_mounted_twice_keeps_first_mount_and_adds_todo() -> None:
    text = """
        services: {db: {image: "postgres:16", volumes: ["d:/var/lib/postgresql/data", "d:/x"]}}
        volumes: {d: }
    """
    assert [volume.path for volume in import_service(text, "db").volumes] == [
        "/var/lib/postgresql/data"
    ]
    assert "d was also mounted at /x" in run_import(text).text


def test_unset_variable_in_port_or_mount_is_reported_not_dropped() -> None:
    """Repositories rarely include their `.env` file."""
    text = """
        services:
          web:
            image: app
            ports: ["${PORT}:${PORT}"]
            volumes: ["data:${DATA}/db", "logs:logs"]
        volumes: {data: , logs: }
    """
    assert [(volume.name, volume.path) for volume in import_service(text).volumes] == [
        ("web-data", "/data/db")
    ]
    output = run_import(text).text
    for expected in (
        "its container port is unknown",
        "the mount logs:logs has no absolute container path",
        'DATA = "/data"',
    ):
        assert expected in output


def test_docker_socket_and_host_mounts_are_reported() -> None:
    text = run_import("""
        services:
          app:
            image: app
            volumes: ["/var/run/docker.sock:/var/run/docker.sock", "/proc:/host/proc:ro"]
          watch: {image: containrrr/watchtower, volumes: ["/var/run/docker.sock:/s.sock"]}
    """)
    assert "the cluster does not use Docker" in text.text
    assert "host mounts are not supported" in text.text
    assert text.skipped == ("watch",)


def test_environment_list_and_mapping_override_env_file() -> None:
    files = {".env": "LEVEL=info\nNAME=from env\n", "app.env": "A=file\nB='two words' # why\n"}
    expected = {"A": "own", "B": "two words", "LEVEL": "info", "MODE": "x1", "ON": "yes"}
    for environment in (
        "[A=own, LEVEL, 'MODE=${MODE:-x1}', ON=yes]",
        "{A: own, LEVEL: , MODE: '${MODE:-x1}', ON: yes}",
    ):
        assert (
            env_as_text(
                import_service(
                    WEB_COMPOSE
                    + f"        env_file: app.env\n        environment: {environment}\n",
                    files=files,
                )
            )
            == expected
        )


def test_resource_limits_and_security_options_are_converted() -> None:
    web = import_service(
        WEB_COMPOSE
        + """\
        user: "1000:1000"
        working_dir: /srv
        read_only: true
        tmpfs: /run:size=64m
        shm_size: 128m
        stop_grace_period: 1m
        security_opt: ["no-new-privileges:true"]
        deploy:
          replicas: 3
          resources: {limits: {cpus: "0.50", memory: 512M}, reservations: {cpus: "0.2"}}
"""
    )
    assert (web.user, web.workdir, web.read_only, web.tmpfs) == (
        "1000:1000",
        "/srv",
        True,
        ("/run",),
    )
    assert (web.shm_bytes, web.memory_bytes, web.cpu_milli) == (128 << 20, 512 << 20, 200)
    assert web.cpu_max_milli == 500
    assert import_service(WEB_COMPOSE + "        cpus: 0.1\n").cpu_max_milli == 100
    assert (web.replicas, web.stop_timeout_ms, web.no_new_privileges) == (3, 60_000, True)


def test_later_compose_files_override_earlier_ones() -> None:
    web = import_specs(
        """
        services:
          web: {image: "app:1", environment: [A=1, B=2], ports: ["80:80"], command: old}
    """,
        """
        services:
          web: {environment: {B: 3}, ports: !reset [], command: [new]}
    """,
    )["web"]
    assert isinstance(web, ServiceSpec)
    assert (env_as_text(web), web.command, web.routes) == ({"A": "1", "B": "3"}, ("new",), ())


def test_short_and_long_syntax_of_a_key_are_merged() -> None:
    files = {"a.env": "A=1\nB=1\nC=${OWN}\n", "b.env": "B=2\nNONE=2\nD=$A$B$OWN\n"}
    web = import_specs(
        """
        services:
          web:
            build: ./app
            env_file: a.env
            tmpfs: /run
            environment: [OWN=x, NONE]
            extra_hosts: ["one:10.0.0.1"]
            devices: ["/dev/a:/dev/x"]
            deploy: {labels: ["traefik.http.routers.w.rule=Host(`a.test`)"]}
            ports: ["80"]
            depends_on: [db]
          db: {image: db}
          other: {image: other}
    """,
        """
        services:
          web:
            build: {target: prod, args: [V=3]}
            env_file: [{path: b.env}]
            tmpfs: [/tmp]
            environment: {OWN: y}
            extra_hosts: {two: 10.0.0.2}
            devices: [{source: /dev/b, target: /dev/x, permissions: r}]
            depends_on: {other: {condition: service_healthy}}
    """,
        files=files,
    )["web"]
    assert isinstance(web, ServiceSpec)
    assert web.build == ImageBuildSpec(context="app", target="prod", args=(BuildArg("V", "3"),))
    assert env_as_text(web) == {"A": "1", "B": "2", "C": "y", "D": "12y", "OWN": "y"}
    assert (web.tmpfs, web.depends_on) == (("/run", "/tmp"), ("db", "other"))
    assert [(entry.name, entry.address) for entry in web.hosts] == [
        ("one", "10.0.0.1"),
        ("two", "10.0.0.2"),
    ]
    assert [(entry.path, entry.target, entry.access) for entry in web.devices] == [
        ("/dev/b", "/dev/x", "r")
    ]
    assert [entry.host for entry in web.routes] == ["a.test"]


def test_build_args_use_dotenv_values_and_omit_secrets() -> None:
    text = """
        name: ${TEAM:-my}shop
        services:
          web:
            build: {context: ., args: [BASE, "GEM_TOKEN=x1", NOWHERE]}
            environment: {NAME: "${COMPOSE_PROJECT_NAME}"}
    """
    files = {".env": "BASE=ruby:3.4\n"}
    web = import_specs(text, files=files)["web"]
    assert web.build == ImageBuildSpec(args=(BuildArg("BASE", "ruby:3.4"),))
    assert env_as_text(web) == {"NAME": "myshop"}
    output = run_import(text, files=files).text
    assert "the build argument GEM_TOKEN could not be imported" in output
    assert "the build argument NOWHERE could not be imported" in output
    assert "x1" not in output
    unnamed = WEB_COMPOSE + "        environment: {NAME: '${COMPOSE_PROJECT_NAME}'}\n"
    assert env_as_text(import_specs(unnamed, options=ImportOptions(project="shop"))["web"]) == {
        "NAME": "shop"
    }


def test_extends_anchors_and_merge_keys_are_resolved() -> None:
    by_name = import_specs(
        """
        x-common: &common
          image: app:1
          restart: always
        services:
          base: {<<: *common, environment: {A: 1}, depends_on: [other]}
          web:
            extends: base
            environment: {B: 2}
          other:
            extends: {file: common/shared.yml, service: one}
    """,
        files={
            "common/shared.yml": "services: {one: {extends: two, build: img, volumes: "
            "['./a.conf:/a']}, two: {env_file: two.env}}",
            "common/two.env": "C=3\n",
            "common/a.conf": "x",
        },
    )
    assert (by_name["web"].image, env_as_text(by_name["web"]), by_name["web"].depends_on) == (
        "app:1",
        {"A": "1", "B": "2"},
        ("other",),
    )
    assert by_name["other"].build == ImageBuildSpec(context="common/img")
    assert (env_as_text(by_name["other"]), [file.path for file in by_name["other"].files]) == (
        {"C": "3"},
        ["/a"],
    )


def test_profile_services_are_imported_only_if_profile_is_selected() -> None:
    text = "services: {a: {image: a}, b: {image: b, profiles: [debug]}}"
    assert set(import_specs(text)) == {"a"}
    assert "mill import --profile debug" in run_import(text).text
    assert set(import_specs(text, options=ImportOptions(profiles=frozenset({"debug"})))) == {
        "a",
        "b",
    }


def test_service_name_is_rewritten_only_where_used_as_hostname() -> None:
    by_name = import_specs("""
        services:
          my_db:
            image: "postgres:16"
            container_name: postgres
            command: postgres -c log=on --replicaof postgres 6379
            environment: {POSTGRES_USER: postgres, POSTGRES_DB: shop}
          web:
            image: app
            container_name: shop
            links: ["my_db:database"]
            networks: {front: {aliases: [www]}}
            command: ["celery", "-A", "shop", "--db-host", "my_db", "--name", "my_db"]
            environment:
              URL: postgres://postgres:12345@postgres:5432/postgres
              OTHER: "mongodb://database/shop, my_db:5432"
              SOURCE: "mysql:host=my_db;dbname=my_db"
              DB_HOST: my_db
              SERVERS: my_db,other
              DB_CONNECTION: postgres
              DB_IMAGE: postgres:9999
              BASE: postgres:16
              USER_SERVICE: my_db:80
              SELF: http://www/
          celery: {image: app, container_name: celery, command: celery worker}
    """)
    web_env = env_as_text(by_name["web"])
    url = web_env.pop("URL")
    assert url == "postgres://postgres:<web.password>@my-db:5432/postgres"
    assert web_env == {
        "OTHER": "mongodb://my-db/shop, my-db:5432",
        "SOURCE": "mysql:host=my-db;dbname=my_db",
        "DB_HOST": "my-db",
        "SERVERS": "my-db,other",
        "DB_CONNECTION": "postgres",
        "DB_IMAGE": "postgres:9999",
        "BASE": "postgres:16",
        "USER_SERVICE": "my-db:80",
        "SELF": "http://web/",
    }
    assert by_name["web"].command == (
        "celery",
        "-A",
        "shop",
        "--db-host",
        "my-db",
        "--name",
        "my_db",
    )
    assert by_name["my-db"].command == ("postgres", "-c", "log=on", "--replicaof", "my-db", "6379")
    assert env_as_text(by_name["my-db"]) == {"POSTGRES_USER": "postgres", "POSTGRES_DB": "shop"}


def test_dependencies_are_inferred_from_urls_without_cycles() -> None:
    by_name = import_specs("""
        services:
          web: {image: web, environment: {API: "http://api:80", SELF: "http://web"}}
          api: {image: api, environment: {WEB: "http://web", DATABASE_URL: "postgres://db/x"}}
          db: {image: "postgres:16"}
          job: {image: job, links: ["web:front"], depends_on: [db], network_mode: "service:api"}
    """)
    assert {name: spec.depends_on for name, spec in by_name.items()} == {
        "web": ("api",),
        "api": ("db",),
        "db": (),
        "job": ("api", "db", "web"),
    }


def test_command_string_is_split_after_interpolation() -> None:
    web = import_service(
        WEB_COMPOSE + """        command: 'serve ${LEVEL:-a b} "${UNSET}" ${UNSET} end'\n"""
    )
    assert web.command == ("serve", "a", "b", "", "end")


@pytest.mark.parametrize(
    ("definition", "entrypoint", "command"),
    [
        ("command: tool --token t1", None, ("/bin/sh", "-c", 'exec tool --token "$WEB_PASSWORD"')),
        ("command: start --token t1", None, ("start", "--token", "CHANGE-ME")),
        ("command: [redis-server, --save, '']", None, ("redis-server", "--save", "")),
        (
            "{entrypoint: [tool, -v], command: [start, --token, t1]}",
            ("/bin/sh", "-c", 'exec tool -v start --token "$WEB_PASSWORD"'),
            None,
        ),
        (
            "{entrypoint: [sh, -c], command: ['tool --token t1']}",
            ("sh", "-c", "tool --token $WEB_PASSWORD"),
            None,
        ),
    ],
)
def test_command_with_secret_still_runs_the_same_program(
    definition: str, entrypoint: tuple[str, ...] | None, command: tuple[str, ...] | None
) -> None:
    extra_keys = definition.strip("{}") if definition.startswith("{") else definition
    web = import_service(f"services: {{web: {{image: web, {extra_keys}}}}}")
    assert (web.entrypoint, web.command) == (entrypoint, command)


def test_long_port_range_is_truncated_with_todo() -> None:
    text = run_import(WEB_COMPOSE + '        ports: ["50000-50099:50000-50099/udp"]\n').text
    assert text.count('listen "udp"') == 20
    assert "ports 50020-50099 (udp) were also published" in text


def test_prefix_applies_to_services_hostnames_and_volumes() -> None:
    by_name = import_specs(
        """
        services:
          db: {image: "postgres:16", volumes: ["data:/var/lib/postgresql/data"]}
          web: {image: app, depends_on: [db], environment: {DB: "db:5432"}}
        volumes: {data: }
    """,
        options=ImportOptions(prefix="shop-"),
    )
    assert set(by_name) == {"shop-db", "shop-web"}
    assert env_as_text(by_name["shop-web"]) == {"DB": "shop-db:5432"}
    assert by_name["shop-db"].volumes[0].name == "shop-db-data"


def test_unsupported_keys_are_reported_in_comments() -> None:
    text = run_import(
        WEB_COMPOSE
        + """\
        sysctls: {vm.swappiness: 1}
        network_mode: "service:vpn"
        pid: host
        unheard_of: 1
        x-mine: 1
        networks: [front]
"""
    ).text
    for expected in (
        "vm.swappiness applies to the whole machine",
        "shared another container's network",
        "its own PID namespace",
        "whether it is needed: unheard_of",
    ):
        assert expected in text
    assert "usually not needed: x-mine, networks.front." in text


def test_includes_resolve_relative_paths_and_missing_ones_are_reported() -> None:
    files = {
        "db/compose.yml": "services: {db: {image: 'db:${V}', env_file: x.env, environment: "
        '{W: "${V}", X: 07}, extends: {file: ../all.yml, service: all}}}',
        "db/.env": "V=07\n",
        "db/x.env": "A=1\n",
        "all.yml": "services: {all: {user: me}}",
    }
    by_name = import_specs("include: [db/compose.yml]\nservices: {web: {image: web}}", files=files)
    assert (by_name["db"].image, by_name["db"].user) == ("db:07", "me")
    assert env_as_text(by_name["db"]) == {"A": "1", "W": "07", "X": "7"}
    assert (
        "mill import db.yml FILE"
        in run_import("include: [db.yml]\n" + WEB_COMPOSE.replace("\n    ", "\n")).text
    )
    with pytest.raises(Malformed, match="only includes other files"):
        run_import("include: [db.yml]\n")


def test_inline_config_becomes_file_with_content_and_mode() -> None:
    web = import_service("""
        services:
          web:
            image: app
            configs: [{source: conf, target: /etc/app.conf, mode: 0440}]
        configs:
          conf:
            content: |
              a = "1"
              b = $${B} %{c} \\n
    """)
    assert [(file.path, file.mode, template_as_text(file.content)) for file in web.files] == [
        ("/etc/app.conf", "0440", 'a = "1"\nb = ${B} %{c} \\n\n')
    ]


@pytest.mark.parametrize(
    ("text", "expected"),
    [
        ("apiVersion: v1\nkind: Pod\n", "Kubernetes manifests are not supported"),
        ("version: '3'\n", "has no `services`"),
        ("", "is empty"),
        ("- a\n", "is not a YAML mapping"),
    ],
)
def test_non_compose_file_is_rejected_with_reason(text: str, expected: str) -> None:
    with pytest.raises(Malformed, match=expected):
        run_import(text)


@pytest.mark.parametrize(
    ("image", "variables", "dump"),
    [
        ("postgres:16", "{POSTGRES_USER: app}", "postgres"),
        ("mysql:8", "{MYSQL_ROOT_PASSWORD: x1}", "mysql"),
        ("mysql:8", "{MYSQL_ROOT_PASSWORD_FILE: /run/x}", "mysql"),
        ("mysql:8", "{MYSQL_RANDOM_ROOT_PASSWORD: 'yes'}", ""),
        ("redis:7", "{}", ""),
    ],
)
def test_known_database_gets_nightly_backup(image: str, variables: str, dump: str) -> None:
    data_dir = "/var/lib/mysql" if "mysql" in image else "/var/lib/postgresql/data"
    db = import_service(
        f"services: {{db: {{image: '{image}', environment: {variables}, "
        f"volumes: ['data:{data_dir}']}}}}",
        "db",
    )
    backup = db.volumes[0].backup
    assert backup is not None
    assert (backup.dump, backup.command) == (dump, ())


@pytest.mark.parametrize(
    ("image", "command", "has_port"),
    [
        ("redis:7", "sh -c 'while true; do redis-cli -h queue brpop jobs 0; done'", False),
        ("postgres:16", "sh -c 'while sleep 60; do pg_dump -h db -U postgres; done'", False),
        ("redis:7", "sh -c 'redis-server & redis-cli ping; wait'", True),
        ("mysql:8", "--datadir=/var/lib/mysql", True),
    ],
)
def test_client_in_database_image_does_not_get_server_port(
    image: str, command: str, has_port: bool
) -> None:
    web = import_service(f'services: {{web: {{image: "{image}", command: "{command}"}}}}')
    assert bool(web.port) == has_port
