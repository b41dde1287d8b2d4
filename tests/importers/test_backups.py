"""An import dumps a database only if its image and mode are proven."""

from __future__ import annotations

import pytest

from reconciler.importers.project.databases import DATABASE_SERVERS
from tests.importers.helpers import import_service, import_todos, stack

PG, MONGO = "volumes: ['d:/var/lib/postgresql/data']", "volumes: ['d:/data/db']"
MYSQL = "environment: [MYSQL_ROOT_PASSWORD=x1], volumes: ['d:/var/lib/mysql']"
SETTINGS = {"postgres": PG, "mysql": MYSQL, "mongodb": MONGO}


@pytest.mark.parametrize(
    ("image", "settings", "dump"),
    [
        *(
            (item.image, SETTINGS[item.known.dump], item.known.dump)
            for item in DATABASE_SERVERS
            if item.known.dump
        ),
        ("public.ecr.aws/docker/library/postgres:16-alpine", PG, "postgres"),
        ("localhost:5000/postgis/postgis:16-3.4", PG, "postgres"),
        ("pgvector/pgvector:pg17", PG, "postgres"),
        ("timescale/timescaledb:latest-pg17", PG, ""),
        ("supabase/postgres:15", PG, ""),
        ("ghcr.io/immich-app/postgres:14", PG, ""),
        ("postgres:16", f"environment: [POSTGRES_INITDB_WALDIR=/w/a], {PG[:-1]}, 'w:/w']", ""),
        ("mariadb:10.11", MYSQL, "mariadb"),
        ("mariadb:10.3", MYSQL, ""),
        ("mariadb:11", f"command: --wsrep-new-cluster, {MYSQL}", ""),
        ("percona:8", MYSQL, ""),
        ("mongo:7", f"command: --replSet rs0, {MONGO}", ""),
        ("mongo:7", f"command: --auth, {MONGO}", ""),
        ("mongo:7", f"command: --config /etc/m.conf, {MONGO}", ""),
        ("bitnami/mongodb:7", "volumes: ['d:/bitnami/mongodb']", ""),
    ],
)
def test_unproven_database_is_copied_with_a_warning(image: str, settings: str, dump: str) -> None:
    text = stack(f"db: {{image: '{image}', {settings}}}")
    assert import_service(text, "db").volumes[0].backup.dump == dump
    assert ("pauses" in import_todos(text)) is not bool(dump)
