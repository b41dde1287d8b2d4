"""Tests that no plain-text password is written to an imported manifest."""

from __future__ import annotations

import pytest

from reconciler.importers.manifest_writer import looks_like_secret_variable
from tests.importers.helpers import env_as_text, import_specs, run_import

PASSWORD = "hunter2hunter2"


@pytest.mark.parametrize(
    "name",
    [
        "POSTGRES_PASSWORD",
        "password",
        "dbPassword",
        "MYSQL_ROOT_PASSWORD",
        "SECRET_KEY_BASE",
        "JWT_SECRET",
        "API_KEY",
        "GITHUB_TOKEN",
        "RAILS_MASTER_KEY",
        "REDIS_PASS",
        "NEO4J_AUTH",
        "PASSWORD_HASH",
        "CREDENTIALS",
        "APP_KEY",
        "ERLANG_COOKIE",
        "TOKEN2",
        "MASTER_VAULT_KEY_V1",
        "SALT",
    ],
)
def test_secret_variable_names_are_detected(name: str) -> None:
    assert looks_like_secret_variable(name, "x1")


@pytest.mark.parametrize(
    ("name", "value"),
    [
        ("PWD", "/srv"),
        ("KEYCLOAK_URL", "x"),
        ("TOKEN_EXPIRY", "3600"),
        ("PASSWORD_FILE", "/run/x"),
        ("MYSQL_ALLOW_EMPTY_PASSWORD", "yes"),
        ("PUBLIC_KEY", "x"),
        ("SECRET_NAME", "x"),
        ("MONKEY", "x"),
        ("COMPASS", "x"),
        ("AUTHOR", "x"),
        ("PASSWORD", ""),
        ("KEY_SIZE", "2048"),
        ("TOKEN_URL_V2", "x"),
    ],
)
def test_names_resembling_secrets_are_not_detected(name: str, value: str) -> None:
    assert not looks_like_secret_variable(name, value)


@pytest.mark.parametrize(
    "entry",
    [
        f"environment: {{DB_PASSWORD: {PASSWORD}}}",
        f"environment: ['URL=postgres://app:{PASSWORD}@db:5432/x']",
        f"environment: {{LINE: 'Server=db;User=sa;Password={PASSWORD};'}}",
        f"command: redis-server --requirepass {PASSWORD}",
        f"command: ['redis-server', '--requirepass', '{PASSWORD}']",
        f"command: sh -c 'exec redis-server --requirepass {PASSWORD}'",
        f"healthcheck: {{test: 'mysqladmin ping -p{PASSWORD}'}}",
        f"healthcheck: {{test: ['CMD', 'redis-cli', '--pass', '{PASSWORD}', 'ping']}}",
        "environment: {DB_PASSWORD: '${PASS}'}",
        "command: 'run --password ${PASS}'",
        "env_file: .env",
        "environment: {LINE: 'a ${PASS} b'}",
    ],
)
def test_plain_text_password_is_replaced_by_secret(entry: str) -> None:
    text = f"services: {{db: {{image: redis, {entry}}}}}"
    result = run_import(text, files={".env": f"PASS={PASSWORD}\n"})
    import_specs(text, files={".env": f"PASS={PASSWORD}\n"})
    assert PASSWORD not in result.text
    assert [secret.value for secret in result.secrets] == [PASSWORD]
    assert f"mill secret set {result.secrets[0].name}" in result.text


def test_secret_in_command_is_passed_through_environment() -> None:
    db = import_specs(
        f"services: {{db: {{image: redis, command: --requirepass {PASSWORD} --save ''}}}}"
    )["db"]
    assert db.command == (
        "/bin/sh",
        "-c",
        "exec $(command -v docker-entrypoint.sh) redis-server "
        "--requirepass \"$DB_PASSWORD\" --save ''",
    )
    assert env_as_text(db) == {"DB_PASSWORD": "<db.password>"}


def test_same_password_in_two_places_becomes_one_secret() -> None:
    by_name = import_specs(f"""
        services:
          db: {{image: "postgres:16", environment: {{POSTGRES_PASSWORD: {PASSWORD}}}}}
          web: {{image: app, environment: {{URL: "postgres://app:{PASSWORD}@db/app"}}}}
          api: {{image: app, environment: {{URL: "postgres://app:${{P}}@db/app", P: "${{P}}"}}}}
    """)
    assert env_as_text(by_name["db"]) == {"POSTGRES_PASSWORD": "<db.postgres-password>"}
    assert env_as_text(by_name["web"]) == {"URL": "postgres://app:<db.postgres-password>@db/app"}


def test_unset_variable_with_secret_like_name_becomes_secret() -> None:
    text = (
        "services: {web: {image: app, environment: {A: '${API_KEY}', D: '${DATABASE_URL}', "
        "L: '${LEVEL}'}}}"
    )
    assert env_as_text(import_specs(text)["web"]) == {
        "A": "<web.api-key>",
        "D": "<web.database-url>",
        "L": "",
    }
    assert 'LEVEL = ""' in run_import(text).text


def test_compose_secrets_become_files_backed_by_secrets() -> None:
    by_name = import_specs(
        """
        services: {db: {image: "postgres:16", secrets: [pw]}, web: {image: app, secrets: [pw]}}
        secrets: {pw: {file: ./pw.txt}}
    """,
        files={"pw.txt": PASSWORD},
    )
    for spec in by_name.values():
        (file,) = spec.files
        assert (file.path, [part.name for part in file.content if hasattr(part, "name")]) == (
            "/run/secrets/pw",
            ["db.pw"],
        )


def test_variable_with_and_without_a_default_is_one_secret() -> None:
    environment = '{SIGN_KEY: "${JWT_SECRET:-change-this}", VERIFY_KEY: "${JWT_SECRET}"}'
    result = run_import(f"services:\n  web: {{image: web, environment: {environment}}}\n")
    assert len(result.secrets) == 1
