"""Run `mill new --databases` on the app of a row, and find that row in the result."""

from __future__ import annotations

import json
import re
from pathlib import Path

from reconciler.importers.project.tested_setups import TESTED_SETUPS, Setup
from reconciler.language.spec import Workload
from tests.importers.helpers import env_as_text, generate, read_generated_manifest
from tests.proof.drivers.apps import APPS, render_client

CASES = {
    "-".join((row.kind, row.language, *row.packages, server)).replace("/", "-"): (row, server)
    for row in TESTED_SETUPS
    for server in row.servers
}
_DRIVERS = {
    ("python", "PostgreSQL"): ["psycopg"],
    ("python", "MySQL"): ["mysqlclient"],
    ("python", "Redis"): ["redis"],
    ("node", "PostgreSQL"): ["pg"],
    ("node", "MySQL"): ["mysql2"],
    ("ruby", "PostgreSQL"): ["pg"],
    ("ruby", "MySQL"): ["mysql2"],
    ("ruby", "Redis"): [],
}
_RELATED_TODO_PATTERNS = {
    "connection": "not tested for|log in|driver|--databases",
    "worker": "worker|crontab",
    "migration": "migrat",
}


def _list_files(row: Setup, server: str) -> dict[str, str]:
    packages = list(row.packages)
    if row.kind == "connection":
        files = dict([render_client(row.language, " ".join(packages))])
    else:
        files = dict(APPS[" ".join(packages)].files)
        packages += _DRIVERS[row.language, server]
    if "prisma" in packages:
        source = f'provider = "{server.lower()}"\n  url = env("DATABASE_URL")'
        files["prisma/schema.prisma"] = f"datasource db {{\n  {source}\n}}\n"
    match row.language:
        case "python":
            packages += ["sqlalchemy"] if {"alembic", "flask-migrate"} & {*packages} else []
            files["requirements.txt"] = "\n".join((*packages, "cryptography"))
        case "node":
            files["package.json"] = json.dumps({"dependencies": dict.fromkeys(packages, "*")})
        case _:
            gems = dict.fromkeys(("rails", "rake", *packages))
            files["Gemfile"] = "".join(f'gem "{name}"\n' for name in gems)
    return files


def generate_project(row: Setup, server: str, directory: Path) -> dict[str, Workload]:
    """Return the workloads for a row's app, after checking that they have it, without a TODO."""
    output = generate(directory, _list_files(row, server), "--databases")
    assert not re.search(f"TODO.*({_RELATED_TODO_PATTERNS[row.kind]})", output), output
    manifest = read_generated_manifest(directory)
    specs = {spec.name: spec for spec in (*manifest.services, *manifest.tasks)}
    if row.kind == "connection":
        texts = list(env_as_text(specs[directory.name]).values())
    else:
        texts = [spec.command[-1] for spec in specs.values() if spec.command]
    pattern = ".*".join(map(re.escape, re.split(r"\{\w+\}", row.template)))
    assert any(re.fullmatch(f"(.* )?{pattern}", text) for text in texts), texts
    return specs
