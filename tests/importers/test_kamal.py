"""Tests for converting Kamal's deploy.yml, both as generated and as commonly edited."""

from __future__ import annotations

import pytest

from reconciler.errors import Malformed
from reconciler.language.spec import HealthCheckSpec, ServiceSpec
from tests.importers.helpers import env_as_text, import_specs, run_import

DEPLOY_YML = """
    service: shop
    image: team/shop
    servers:
      web: [10.0.0.1, 10.0.0.2]
      job:
        hosts: [10.0.0.1]
        cmd: bin/jobs --all
        options: {memory: 2g, cap-add: NET_ADMIN}
    proxy:
      ssl: true
      host: shop.test,www.shop.test
      app_port: 3000
      healthcheck: {path: /ready, interval: 3}
    registry:
      server: ghcr.io
      username: robot
      password: [KAMAL_REGISTRY_PASSWORD]
    env:
      clear:
        DB_HOST: shop-db
        LEVEL: <%= ENV["LEVEL"] || "info" %>
        REGION: <%= ENV.fetch("REGION", "eu") %>
      secret: [RAILS_MASTER_KEY, "DB_PASSWORD:MAIN_DB_PASSWORD"]
    volumes: ["storage:/rails/storage"]
    accessories:
      db:
        image: postgres:16
        host: 10.0.0.1
        port: "127.0.0.1:5432:5432"
        env: {secret: [POSTGRES_PASSWORD]}
        directories: ["data:/var/lib/postgresql/data"]
        files:
          - config/init.sql:/docker-entrypoint-initdb.d/init.sql
          - {local: config/key, remote: /etc/key, mode: "0600", owner: "70:70"}
      cache:
        image: valkey/valkey:8
        host: 10.0.0.1
        directories: [{local: data, remote: /data, owner: "999"}]
    asset_path: /rails/public/assets
"""
PROJECT_FILES = {
    "config/init.sql": "select 1;",
    "config/key": "x",
    ".env": "LEVEL=debug\n",
    ".kamal/hooks/pre-deploy": "x",
}


def _import_services() -> dict[str, ServiceSpec]:
    return {
        name: spec
        for name, spec in import_specs(DEPLOY_YML, files=PROJECT_FILES).items()
        if isinstance(spec, ServiceSpec)
    }


def test_each_role_and_accessory_becomes_a_service() -> None:
    by_name = _import_services()
    assert {name: spec.image for name, spec in by_name.items()} == {
        "shop": "ghcr.io/team/shop:latest",
        "shop-job": "ghcr.io/team/shop:latest",
        "shop-db": "postgres:16",
        "shop-cache": "valkey/valkey:8",
    }
    assert (
        by_name["shop"].replicas,
        by_name["shop-job"].command,
        by_name["shop-job"].memory_bytes,
    ) == (2, ("bin/jobs", "--all"), 2 << 30)
    assert by_name["shop-job"].capabilities == ("NET_ADMIN",)
    assert by_name["shop"].depends_on == by_name["shop-job"].depends_on == ("shop-cache", "shop-db")
    assert by_name["shop-job"].port is None


def test_proxy_settings_become_routes_and_health_check() -> None:
    shop = _import_services()["shop"]
    assert (shop.port, [route.host for route in shop.routes]) == (
        3000,
        ["shop.test", "www.shop.test"],
    )
    assert shop.health == HealthCheckSpec(kind="http", path="/ready", interval_ms=3_000)


def test_app_env_and_secrets_apply_to_all_roles() -> None:
    by_name = _import_services()
    assert (
        env_as_text(by_name["shop"])
        == env_as_text(by_name["shop-job"])
        == {
            "DB_HOST": "shop-db",
            "LEVEL": "debug",
            "REGION": "eu",
            "RAILS_MASTER_KEY": "<shop.rails-master-key>",
            "DB_PASSWORD": "<shop.main-db-password>",
        }
    )
    assert {by_name["shop"].registry_auth, by_name["shop-job"].registry_auth} == {"shop.registry"}
    assert by_name["shop-db"].registry_auth == ""


def test_accessory_gets_volume_files_and_nightly_backup() -> None:
    db = _import_services()["shop-db"]
    assert [(mount.path, mount.backup is not None) for mount in db.volumes] == [
        ("/var/lib/postgresql/data", True)
    ]
    assert [(mount.path, mount.mode, mount.owner) for mount in db.files] == [
        ("/docker-entrypoint-initdb.d/init.sql", "0444", ""),
        ("/etc/key", "0600", "70:70"),
    ]
    assert (db.port, db.listens, db.routes) == (5432, (), ())


def test_same_directory_name_in_two_accessories_gives_two_volumes() -> None:
    assert {
        (volume.name, volume.path, volume.shared)
        for spec in _import_services().values()
        for volume in spec.volumes
        if spec.image != "ghcr.io/team/shop:latest"
    } == {("shop-db-data", "/var/lib/postgresql/data", False), ("shop-cache-data", "/data", False)}


def test_per_role_proxy_and_timeout_settings_follow_kamal_rules() -> None:
    text = """
        service: shop
        image: shop
        primary_role: site
        servers:
          job: {hosts: [10.0.0.1], stop_timeout: 90}
          site: [10.0.0.1]
          api: {hosts: [10.0.0.1], proxy: {host: api.test, path_prefixes: [/v1], app_port: 81}}
          old: {hosts: [10.0.0.1], proxy: false}
        drain_timeout: 60
        proxy: {host: shop.test, path_prefix: "/a,/b", strip_path_prefix: false}
        registry: {server: "localhost:5555"}
        accessories:
          search:
            image: team/search:1
            registry: {server: ghcr.io, username: me, password: [TOKEN]}
            proxy: {host: search.test, app_port: 7700}
            port: 7700
    """
    by_name = {
        name: spec for name, spec in import_specs(text).items() if isinstance(spec, ServiceSpec)
    }
    assert {
        name: [route.host + route.path for route in spec.routes] for name, spec in by_name.items()
    } == {
        "shop": ["shop.test/a", "shop.test/b"],
        "shop-job": [],
        "shop-old": [],
        "shop-api": ["api.test/v1"],
        "shop-search": ["search.test/"],
    }
    assert {name: spec.stop_timeout_ms // 1000 for name, spec in by_name.items()} == {
        "shop": 60,
        "shop-job": 90,
        "shop-old": 60,
        "shop-api": 60,
        "shop-search": 10,
    }
    assert {spec.health.kind for spec in (by_name["shop-job"], by_name["shop-old"])} == {"running"}
    search = by_name["shop-search"]
    assert (search.image, search.registry_auth, search.port) == (
        "ghcr.io/team/search:1",
        "shop-search.registry",
        7700,
    )
    assert by_name["shop"].image == "images.mill/shop:latest"
    assert "mill push shop:latest" in run_import(text).text


def test_builder_is_suggested_as_build_block_in_comment() -> None:
    text = run_import(
        DEPLOY_YML
        + """
    builder:
      dockerfile: docker/web.Dockerfile
      context: docker
      args: {RUBY: "3.4"}
      secrets: [GEM_TOKEN]
""",
        files=PROJECT_FILES,
    ).text
    for expected in (
        '#     context    = "docker"',
        '#     dockerfile = "web.Dockerfile"',
        '#     secrets    = ["GEM_TOKEN"]',
        '#       RUBY = "3.4"',
    ):
        assert expected in text


def test_hooks_assets_and_image_build_are_mentioned_in_comments() -> None:
    text = run_import(DEPLOY_YML, files=PROJECT_FILES).text
    for expected in (
        "the hooks pre-deploy",
        "asset_path",
        "docker build -t ghcr.io/team/shop:latest",
    ):
        assert expected in text


def test_destination_file_overrides_base_file() -> None:
    shop = import_specs(
        DEPLOY_YML,
        "env: {clear: {REGION: us}}\nproxy: {host: staging.test}\nservers: {web: [10.0.0.9]}\n",
    )["shop"]
    assert isinstance(shop, ServiceSpec)
    assert (env_as_text(shop)["REGION"], shop.routes[0].host, shop.replicas) == (
        "us",
        "staging.test",
        1,
    )


def test_service_name_may_come_from_destination_and_erb_may_appear_anywhere() -> None:
    base_file = """\
<% require "dotenv" %>
image: team/shop
builder:
  arch: amd64
  <% if ENV["REMOTE"] %>remote: <%= ENV["REMOTE"] %><% end %>
"""
    shop = import_specs(base_file, "service: shop\nservers: [10.0.0.1]\n")["shop"]
    assert shop.image == "team/shop:latest"
    with pytest.raises(Malformed, match="has no `service`") as caught:
        import_specs(base_file)
    assert "mill import compose.yml deploy.production.yml" in caught.value.hint


def test_dollar_sign_in_kamal_file_is_literal() -> None:
    shop = import_specs("""
        service: shop
        image: <your-image>
        servers: {web: {hosts: [10.0.0.1], cmd: sh -c "exec serve $PORT"}}
        env: {clear: {HASH: $2y$10$abc, WHO: "$$<%= ENV["NOBODY"] || "me" %>"}}
    """)["shop"]
    assert env_as_text(shop) == {"HASH": "$2y$10$abc", "WHO": "$$me"}
    assert shop.command == ("sh", "-c", "exec serve $PORT")
    assert shop.image == "registry.example.com/shop:latest"


def test_minimal_kamal_file_gets_default_port_health_and_route() -> None:
    shop = import_specs("service: my_shop\nimage: team/shop\nservers: [10.0.0.1]\n")["my-shop"]
    assert isinstance(shop, ServiceSpec)
    assert (shop.port, shop.health.path, shop.routes[0].host) == (80, "/up", "my-shop.example.com")
