"""JSON, dotenv, INI and binary files, and YAML's special cases, as the real `sops` writes them."""

from __future__ import annotations

import codecs
import random

import pytest

from reconciler.executor.leader.admission.sops_decryption import decrypt_sops_file
from reconciler.language.read import read_manifest
from reconciler.language.sops_formats import SopsFileError
from reconciler.pki.age_keys import age_public_key
from tests.language.helpers import decrypt
from tests.support.sops_files import encrypt_with_sops, fixture_private_key, read_fixture

RECIPIENT = age_public_key(fixture_private_key())
JSON = """{"db": {"password": "a\\"\\u00fc\\n", "port": 5432}, "on": true, "none": null,
"empty": "", "items": [1, {"a": "b"}],
"a_unencrypted": [1.50, 1e21, 1e-7, 7, false, "1.50", "\\ud83d\\ude00<"]}"""
DOTENV = (
    '# note\nA=a=b #c\n\nexport B=two\\nlines\nC = c\nQ="q"\nE=\nx_unencrypted=1.50\\n\nD=1\nD=2\n'
)
INI = (
    "; note\ntop = 1\n[db]\n# note\npassword = `a#b`\nempty =\n[x_unencrypted]\na = `a;b`\n"
    'b = " b "\nc = """one\ntwo"""\n`d=e` = [f]\n'
)
MERGES = """\
base: &base {user: joe, password: old, tls: {key: k, cert: c}}
extra: &extra {user: ann, port: p}
prod:
  <<: [*base, *extra]
  password: new
  tls: {key: own}
"""
LOOKALIKES = "a: b\nc_unencrypted: ['1.5e+400', 'ENC[AES256_GCM,data:x']\n"
PEM = "-----BEGIN TEST-----\r\nabc\r\n-----END TEST-----\n"


def read_secrets(path: str, data: bytes, *names: str) -> dict[str, str]:
    text = "".join(f'secret "{name}" {{ from = "{path}" }}\n' for name in names)
    reading = read_manifest({"a.mill": text.encode(), path: data})
    assert reading.problems == ()
    entries = decrypt_sops_file(reading.sops_files[path], fixture_private_key())
    return {block.name: entries[block.sops_entry].decode() for block in reading.secrets}


@pytest.mark.parametrize(
    ("path", "text", "rule", "expected"),
    [
        (
            "a.json",
            JSON,
            "",
            {"db.password": 'a"ü\n', "db.port": "5432", "on": "true", "empty": ""},
        ),
        ("a.env", DOTENV, "", {"A": "a=b #c", "B": "two\nlines", "C": "c", "Q": '"q"', "E": ""}),
        ("a.env", "\ufeffA=a\r\n# note\r\nB=\r\n", "", {"A": "a", "B": ""}),
        ("a.env", "A=a\nB=b\n", "encrypted_regex: A, mac_only_encrypted: true", {"A": "a"}),
        ("a.env", "A=a\n", f"key_groups: [{{age: [{RECIPIENT}]}}]", {"A": "a"}),
        ("a.ini", INI, "", {"top": "1", "db.password": "a#b", "db.empty": ""}),
        ("tls.key", PEM, "", {"shop.key": PEM}),
        (
            "a.yaml",
            MERGES,
            "",
            {"prod.user": "joe", "prod.password": "new", "prod.port": "p", "prod.tls.key": "own"},
        ),
        ("a.yaml", LOOKALIKES, "", {"a": "b"}),
        ("a.yaml", LOOKALIKES, "encrypted_regex: ^a$", {"a": "b"}),
    ],
    ids=lambda value: value if isinstance(value, str) and len(value) < 8 else "",
)
def test_file_decrypts_however_it_is_saved_after_encryption(
    path: str, text: str, rule: str, expected: dict[str, str]
) -> None:
    data = encrypt_with_sops(text, RECIPIENT, rule, path)
    windows = data.replace(b"\n", b"\r\n")
    bare = data.removeprefix(codecs.BOM_UTF8)
    for saved in (
        data,
        data.rstrip(),
        windows,
        codecs.BOM_UTF8 + bare,
        bare.decode().encode("utf-16"),
    ):
        assert read_secrets(path, saved, *expected) == expected


@pytest.mark.parametrize("fixture", ["secrets.json", "secrets.dotenv"])
def test_format_is_detected_under_any_name_and_damage_gives_no_wrong_value(fixture: str) -> None:
    original, rng = read_fixture(fixture), random.Random(0)
    assert read_secrets("a.enc", original, "password") == {"password": "hunter2"}
    errors = 0
    for _ in range(200):
        data, start = bytearray(original), rng.randrange(len(original))
        data[start : start + rng.randrange(3)] = bytes([rng.choice(b'A0 \n=_[{\\"#\xc3')])
        try:
            assert decrypt(bytes(data))["password"] == b"hunter2"
        except SopsFileError:
            errors += 1
    assert errors > 150


def test_two_entries_of_a_file_that_was_encrypted_as_binary_get_the_command_that_converts_it() -> (
    None
):
    path = "secrets.yaml.enc"
    text = f'secret "a" {{ from = "{path}" }}\nsecret "b" {{ from = "{path}" }}'
    data = encrypt_with_sops("a: x\nb: y\n", RECIPIENT, name=path)
    (problem,) = read_manifest({"a.mill": text.encode(), path: data}).problems
    assert "--filename-override secrets.enc.yaml > secrets.enc.yaml" in problem.hint
