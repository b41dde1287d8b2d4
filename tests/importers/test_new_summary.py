"""`mill new` connects only to a database whose login it knows, and names the remaining steps."""

from __future__ import annotations

import pytest

from tests.importers.helpers import generate, stack
from tests.importers.scaffold_rules import pip


@pytest.mark.parametrize(
    ("driver", "image", "variables", "url"),
    [
        ("psycopg", "postgres:17", "POSTGRES_USER: u", ""),
        ("psycopg", "postgres:17", "POSTGRES_PASSWORD: a, POSTGRES_USER_FILE: /u", ""),
        ("pymysql", "mysql:8", "MYSQL_ROOT_PASSWORD: a", ""),
        ("pymysql", "mysql:8", "MYSQL_ROOT_PASSWORD: a, MYSQL_DATABASE: shop", "mysql://root:"),
    ],
)
def test_login_of_a_compose_database_is_not_guessed(tmp_path, driver, image, variables, url):
    compose = stack(f"db: {{image: '{image}', environment: {{{variables}}}}}")
    output = generate(tmp_path, pip(driver) | {"compose.yml": compose}, "--databases")
    assert ("the login of db is unknown" in output) == (not url)
    assert url in (tmp_path / "app.mill").read_text()


@pytest.mark.parametrize(
    ("driver", "options", "expected"),
    [
        ("psycopg", [], ["--databases to add", "--tls to require HTTPS"]),
        ("psycopg", ["--databases"], ["--tls to require HTTPS", "mill volume store"]),
        ("", ["--databases", "--tls"], ["found no database"]),
    ],
)
def test_summary_names_only_the_steps_that_remain(tmp_path, driver, options, expected):
    output = generate(tmp_path, pip(driver), *options)
    texts = (
        "--databases to add",
        "--tls to require HTTPS",
        "mill volume store",
        "found no database",
    )
    assert [text for text in texts if text in output] == expected
    assert ("mill certificates set" in output) == ("--tls" in options)
