"""Importing memory limits, sysctls and Coolify's conventions."""

import pytest

from reconciler.language.spec import LiteralTextPart, SecretRef, Sysctl
from tests.importers.helpers import import_service, run_import

WEB = "services:\n  web:\n    image: web:1\n"
TEMPLATE = """\
# slogan: A shop.
# port: 3000
services:
  web:
    image: web:1
    environment:
      - SERVICE_URL_SHOP
      - BASE=${SERVICE_URL_SHOP}/api
      - DOMAIN=$SERVICE_FQDN_SHOP
      - SALT=$SERVICE_BASE64_64_SHOP
    volumes:
      - type: bind
        source: ./start.sh
        target: /start.sh
        content: |
          #!/bin/sh
          echo "${HOME}" $$
  admin:
    image: admin:1
    environment:
      - SERVICE_URL_SHOP_8080=/admin
"""


@pytest.mark.parametrize(
    ("setting", "reserved", "limit"),
    [
        ("restart: always", 256_000_000, 2 * 10**9),
        ("mem_limit: 64m", 64 << 20, 64 << 20),
        ("mem_reservation: 3g", 3 << 30, 7 * 10**9),
        ("mem_reservation: 64m\n    mem_limit: 1g", 64 << 20, 1 << 30),
        ("mem_reservation: 2g\n    mem_limit: 1g", 1 << 30, 1 << 30),
    ],
)
def test_memory_is_converted_to_a_reservation_and_a_limit(
    setting: str, reserved: int, limit: int
) -> None:
    web = import_service(f"{WEB}    {setting}\n")
    assert (web.memory_bytes, web.memory_limit_bytes) == (reserved, limit)


def test_namespaced_sysctls_are_converted() -> None:
    web = import_service(f"{WEB}    sysctls: [net.ipv4.ip_forward=1, vm.swappiness=1]\n")
    assert web.sysctls == (Sysctl("net.ipv4.ip_forward", "1"),)


def test_coolify_urls_become_routes_and_values() -> None:
    web, admin = import_service(TEMPLATE), import_service(TEMPLATE, "admin")
    assert [
        (spec.port, route.host, route.path) for spec in (web, admin) for route in spec.routes
    ] == [(3000, "shop.example.com", "/"), (8080, "shop.example.com", "/admin")]
    env = {variable.key: variable.value for variable in web.env}
    assert env["BASE"] == (LiteralTextPart("http://shop.example.com/api"),)
    assert env["DOMAIN"] == (LiteralTextPart("shop.example.com"),)
    assert isinstance(env["SALT"][0], SecretRef)


def test_coolify_inline_file_keeps_its_text() -> None:
    (file,) = import_service(TEMPLATE).files
    assert (file.content, file.mode) == (
        (LiteralTextPart('#!/bin/sh\necho "${HOME}" $$\n'),),
        "0555",
    )


def test_url_variable_outside_a_coolify_template_publishes_nothing() -> None:
    web = import_service(f"{WEB}    expose: [80]\n    environment: [SERVICE_URL_BILLING]\n")
    assert web.routes == ()


def test_settings_without_an_effect_need_no_todo() -> None:
    result = run_import(
        f"{WEB}    ports: ['25:25']\n    exclude_from_hc: true\n"
        "    volumes:\n      - /dev/urandom:/dev/random:ro\n"
        "      - {type: volume, source: data, target: /data, is_directory: true}\n"
    )
    assert result.todo_count == 0
    assert all(name in result.text for name in ("exclude_from_hc", "/dev/urandom", "is_directory"))
