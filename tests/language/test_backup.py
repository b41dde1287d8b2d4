"""Tests for the `backup` block: backup locations and restore methods."""

from __future__ import annotations

import pytest

from reconciler.language.backups import (
    RestoreMethod,
    infer_restore_method,
    list_dump_omissions,
    parse_backup_location,
)
from reconciler.language.spec import ServiceSpec, can_update_without_replacing_containers
from tests.language.manifests import read_texts


@pytest.mark.parametrize(
    ("dump", "restore"),
    [
        ("pg_dump -Fc app", "pg_restore --create --clean --if-exists --exit-on-error -d template1"),
        (
            "/usr/bin/pg_dump -U me --format=custom -d app",
            "/usr/bin/pg_restore -U me --create --clean --if-exists --exit-on-error -d template1",
        ),
        (
            "pg_dump -h /run -F c app",
            "pg_restore -h /run --create --clean --if-exists --exit-on-error -d template1",
        ),
        (
            "pg_dump --username=me app",
            "psql -X -q -v ON_ERROR_STOP=1 --single-transaction --username=me -d app",
        ),
        ("mysqldump -u root -psecret --single-transaction app", "mysql -u root -psecret app"),
        ("mariadb-dump -uroot --all-databases", "mariadb -uroot"),
    ],
)
def test_restore_command_is_inferred_from_dump_command(dump: str, restore: str) -> None:
    assert infer_restore_method(tuple(dump.split())) == RestoreMethod(tuple(restore.split()))


def test_redis_dump_restores_as_file_and_unknown_command_has_no_method() -> None:
    assert infer_restore_method(("redis-cli", "--rdb", "-")) == RestoreMethod(file="dump.rdb")
    assert infer_restore_method(("sh", "-c", "pg_dump app")) is None


@pytest.mark.parametrize(
    ("raw", "normalized"),
    [
        ("/mnt/backups/", "/mnt/backups"),
        (" /mnt/backups\r", "/mnt/backups"),
        ("s3:https://s3.example.com/bucket/mill", "s3:https://s3.example.com/bucket/mill"),
        ("S3:s3.example.com/bucket", "s3:s3.example.com/bucket"),
        ("s3://bucket/mill", "s3:s3.amazonaws.com/bucket/mill"),
        ("s3://s3.example.com/bucket", "s3:s3.example.com/bucket"),
        ("s3:http://127.0.0.1:9000/bucket", "s3:http://127.0.0.1:9000/bucket"),
        ("sftp:me@backup:/srv/mill", "sftp:me@backup:/srv/mill"),
        ("sftp://me@backup:2222/srv/mill", "sftp://me@backup:2222//srv/mill"),
    ],
)
def test_backup_location_is_normalized(raw: str, normalized: str) -> None:
    assert parse_backup_location(raw) == (normalized, "")


@pytest.mark.parametrize(
    ("raw", "message"),
    [
        ("backups", "directory such as"),
        ("/", "directory such as"),
        ("/mnt/../etc", "invalid backup location"),
        ("s3:https://s3.example.com", "has no bucket name"),
        ("s3:https://id:key@host/b", "must not contain credentials"),
        ("https://s3.example.com/b", '"s3:https://s3.example.com/b"'),
        ("me@backup:/srv", '"sftp:me@backup:/srv"'),
        ("sftp:-oProxy=x:/srv", "sftp:USER@HOST"),
        ("C:\\backups", "directory such as"),
    ],
)
def test_invalid_backup_location_is_rejected_with_explanation(raw: str, message: str) -> None:
    location, error = parse_backup_location(raw)
    assert not location
    assert message in error


@pytest.mark.parametrize(
    ("body", "message"),
    [
        ('command = ["tar", "c", "/data"]', "cannot determine how to restore"),
        ('restore_file = "a.db"', "requires `command`"),
        ('dump = "postgres"; command = ["pg_dump"]', "mutually exclusive"),
        ('dump = "postgresql"', 'must be "postgres"'),
        ('command = ["a"]; restore_file = "a"; restore_command = ["a"]', "mutually exclusive"),
        ("command = []", "must not be empty"),
        ('secret = "key"', "requires `to`"),
        ('dump = "postgres"; pause = false', "only to a copy of files"),
        ("keep = 0", "1 to 365"),
        ('schedule = "daily"', "cron expression with five fields"),
        ('command = ["a"]; restore_file = "../etc/passwd"', "a file inside the volume"),
    ],
)
def test_invalid_or_unrestorable_backup_block_is_rejected(body: str, message: str) -> None:
    result = read_texts(
        'service "s" { image = "a"; volume "v" { path = "/v"; size = "1G"; backup { '
        + body
        + " } } }"
    )
    assert any(message in problem.message for problem in result.problems), result.problems


def test_changing_backup_schedule_or_volume_size_keeps_containers() -> None:
    def spec(body: str, size: str = "1G") -> ServiceSpec:
        return (
            read_texts(
                f'service "s" {{ image = "a"; volume "v" {{ path = "/v"; size = "{size}"; '
                + body
                + " } }"
            )
            .require_valid()
            .services[0]
        )

    assert can_update_without_replacing_containers(
        spec(""), spec('backup { schedule = "0 3 * * *" }')
    )
    assert can_update_without_replacing_containers(spec(""), spec("", "2G"))
    assert not can_update_without_replacing_containers(spec(""), spec("shared = true"))


@pytest.mark.parametrize(
    ("command", "omissions"),
    [
        ("pg_dumpall -U postgres", ""),
        ("/usr/bin/pg_dump -Fc app", "roles, other databases"),
        ("sh -c pg_dumpall --no-role-passwords | gzip -t", "passwords"),
        ("sh -c pg_dumpall -g && pg_dump app", "other databases"),
        ("sh -c exec mariadb-dump -uroot --all-databases", "events"),
        ("sh -c exec mysqldump -uroot --all-databases", "routines, events"),
        ("mysqldump -ARE", ""),
        ("mysqldump -R --events=false app", "other databases, users and grants, events"),
        ("mongodump --archive --db=app", "other databases, users and roles"),
        ("cat /data/pg_dump.sql", ""),
    ],
)
def test_known_dump_command_has_its_omissions_named(command: str, omissions: str) -> None:
    assert ", ".join(list_dump_omissions(tuple(command.split()))) == omissions
