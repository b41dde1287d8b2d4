"""Variables that ask for a random value become secrets that the cluster generates."""

from __future__ import annotations

from pathlib import Path

from click.testing import CliRunner

from reconciler.cli.commands.new_and_import import import_compose_or_kamal_file
from reconciler.cli.settings import CliSettings
from reconciler.language.read import read_manifest

TEMPLATE = """\
services:
  db:
    image: db:1
    environment:
      - DB_PASSWORD=$SERVICE_PASSWORD_DB
  app:
    image: app:1
    environment:
      - DATABASE_URL=db://app:${SERVICE_PASSWORD_DB}@db/app
      - SALT=$SERVICE_BASE64_64_APP
      - CIPHER=$SERVICE_HEX_32_APP
      - ADMIN=$SERVICE_PASSWORD_ADMIN
      - STRIPE_API_KEY=$STRIPE_API_KEY
"""


def test_random_values_are_generated_unless_known_or_of_another_format(tmp_path: Path) -> None:
    (tmp_path / "compose.yml").write_text(TEMPLATE)
    (tmp_path / ".env").write_text("SERVICE_PASSWORD_ADMIN=already-in-use\n")
    result = CliRunner().invoke(
        import_compose_or_kamal_file,
        [str(tmp_path / "compose.yml"), "--no-project"],
        obj=CliSettings(),
    )
    assert result.exit_code == 0, result.output
    reading = read_manifest({"app.mill": result.stdout.encode()})
    assert not reading.problems
    assert {secret.name: secret.generated_chars for secret in reading.secrets} == {
        "db.service-password-db": 32,
        "app.service-base64-64-app": 64,
    }
    to_set = [line.split()[3] for line in result.stderr.splitlines() if "mill secret set" in line]
    assert to_set == ["app.service-hex-32-app", "app.service-password-admin", "app.stripe-api-key"]
    assert "openssl rand -hex 32" in result.stderr
