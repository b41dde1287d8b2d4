"""SOPS files for tests, all written by the real `sops`.

`python -m tests.support.sops_files` writes the committed fixtures again.
"""

from __future__ import annotations

import os
import subprocess
import tempfile
from functools import cache
from pathlib import Path

from reconciler.pki.age_keys import age_public_key, generate_age_private_key
from tests.support.conda_programs import require_program

FIXTURE_DIR = Path(__file__).parents[1] / "language" / "sops_fixtures"
FIXTURE_KEY_FILE = FIXTURE_DIR / "test-only-age-key.txt"
ROTATION_VALUES = ("first-plain-value", "second-plain-value", "third-plain-value")
"""The values of `api.key` in the fixtures `rotation-0.yaml` and so on."""

EVERY_KIND_OF_VALUE = """\
# a comment
db:
  password: hunter2 # an inline comment
  port: 5432
  hex: 0x1F
  quoted: "007"
  ratio: 1.50
  large: 1e21
  enabled: true
  answer: no
  nothing: null
  empty: ""
  day: 2024-01-02
  binary: !!binary gIGC
dotted.name: grüße 🔑
twice.named: a
twice:
  named: b
pem: |
  line one
  line two
hosts:
  # a comment in a list
  - a
  - name: b
  - [1, 2]
no_items: []
notes_unencrypted:
  text: hello 😀
  quoted: "1.50"
  word: "true"
  ratio: 1.50
  whole: 100.0
  large: 1e21
  small: 0.00001
  endless: .inf
  enabled: false
  nothing: null
  day: 2024-01-02
  binary: !!binary gIGC
  lines: |
    one
    two
  items:
    # a comment in plain text
    - 1_000
---
second_document: more
"""


def fixture_private_key() -> str:
    return FIXTURE_KEY_FILE.read_text().strip()


def read_fixture(name: str) -> bytes:
    return (FIXTURE_DIR / name).read_bytes()


def encrypt_with_sops(text: str, recipient: str, rule: str = "", name: str = "a.yaml") -> bytes:
    """Encrypt a file. `rule` adds settings to its creation rule, in YAML's flow style."""
    settings = rule if "key_groups" in rule else f"age: '{recipient}', {rule}"
    with tempfile.TemporaryDirectory() as directory:
        Path(directory, ".sops.yaml").write_text(f"creation_rules: [{{{settings}}}]")
        Path(directory, name).write_bytes(text.encode())
        return subprocess.run(
            [require_program("sops"), "encrypt", name],
            cwd=directory,
            env={**os.environ, "SOPS_DISABLE_VERSION_CHECK": "1"},
            check=True,
            stdout=subprocess.PIPE,
            timeout=60,
        ).stdout


@cache
def encrypt_for_fixture_key(text: str) -> bytes:
    return encrypt_with_sops(text, age_public_key(fixture_private_key()))


def write_fixtures() -> None:
    FIXTURE_KEY_FILE.write_text(generate_age_private_key() + "\n")
    key, other = age_public_key(fixture_private_key()), age_public_key(generate_age_private_key())
    partly = "password: hunter2\nuser: joe\nport: 5432\n"
    files = {
        "every-kind.yaml": encrypt_with_sops(EVERY_KIND_OF_VALUE, f"{other},{key}"),
        "encrypted-regex.yaml": encrypt_with_sops(partly, key, "encrypted_regex: ^password$"),
        "mac-only-encrypted.yaml": encrypt_with_sops(
            partly, key, "encrypted_regex: ^password$, mac_only_encrypted: true"
        ),
        "one-key-group.yaml": encrypt_with_sops(
            partly, key, f"key_groups: [{{age: [{other}, {key}]}}]"
        ),
        "two-key-groups.yaml": encrypt_with_sops(
            partly, key, f"key_groups: [{{age: [{other}]}}, {{age: [{key}]}}]"
        ),
        "other-key.yaml": encrypt_with_sops(partly, other),
        "secrets.json": encrypt_with_sops('{"password": "hunter2"}', key, name="a.json"),
        "secrets.dotenv": encrypt_with_sops("password=hunter2\n", key, name="a.env"),
    }
    for number, value in enumerate(ROTATION_VALUES):
        files[f"rotation-{number}.yaml"] = encrypt_with_sops(f"api:\n  key: {value}\n", key)
    for name, data in files.items():
        (FIXTURE_DIR / name).write_bytes(data)


if __name__ == "__main__":
    write_fixtures()
