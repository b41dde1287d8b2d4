"""`secret` blocks, and reading the SOPS files that the real `sops` wrote."""

from __future__ import annotations

import codecs
import random
import re
from collections.abc import Callable

import pytest

from reconciler.executor.leader.admission.sops_decryption import decrypt_sops_file
from reconciler.language.formatter import format_manifest
from reconciler.language.read import read_manifest
from reconciler.language.sops_file import SopsFileError
from reconciler.language.top_level_blocks import find_referenced_files
from tests.language.helpers import decrypt
from tests.support.sops_files import fixture_private_key, read_fixture

EVERY_KIND = read_fixture("every-kind.yaml")
PARTLY_ENCRYPTED = read_fixture("encrypted-regex.yaml")


def problem_for(name: str, data: bytes | None, path: str = "s.yaml") -> str:
    """Return the only problem of a manifest whose block starts in line 2, with its hint."""
    files = {"a.mill": f'\nsecret "{name}" {{\n  from = "{path}"\n}}\n'.encode()}
    (problem,) = read_manifest(files if data is None else files | {path: data}).problems
    assert (problem.file, problem.line) == ("a.mill", 2)
    assert "hunter2" not in repr(problem)
    return f"{problem.message}; {problem.hint}"


def test_blocks_are_read_with_variables_and_may_share_a_service_name() -> None:
    text = (
        'variables { env = "dev" }\nsecret "db" { generate = 32 }\n'
        'secret "password" { from = "secrets.${var.env}.yaml" }\nservice "db" { image = "a" }\n'
    )
    files = {"deploy/a.mill": text.encode(), "deploy/secrets.prod.yaml": PARTLY_ENCRYPTED}
    reading = read_manifest(files, {"env": "prod"})
    assert reading.problems == ()
    assert [(s.name, s.line, s.generated_chars, s.sops_file) for s in reading.secrets] == [
        ("db", 2, 32, ""),
        ("password", 3, 0, "deploy/secrets.prod.yaml"),
    ]
    assert [file.path for file in find_referenced_files(files, {})] == ["deploy/secrets.dev.yaml"]
    assert 'secret "db" { generate = 32 }' in format_manifest(text)


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ('secret "a" { }', "requires `generate` or `from`"),
        ('secret "a" { generate = 32; from = "s.yaml" }', "cannot have both"),
        ('secret "a" { format = "hex" }', "requires `generate` or `from`"),
        ('secret "a" { format = "hex"; from = "s.yaml" }', "only to a generated secret"),
        ('secret "a" { generate = 32; format = "HEX" }', 'must be "alphanumeric", "hex"'),
        ('secret "a" { generate = 0 }', "from 8 to 1024"),
        ('secret "a" { generate = true }', "from 8 to 1024"),
        ('secret "a" { value = "x" }', "unknown attribute `value`"),
        ('secret "a b" { generate = 32 }', "invalid secret name"),
        ("secret { generate = 32 }", "takes one name"),
        ('secret "a" { from = "../s.yaml" }', "points outside"),
        ('secret "a" { generate = 32 }\nsecret "a" { generate = 9 }', "declared at a.mill:1"),
    ],
)
def test_invalid_block_is_reported(text: str, message: str) -> None:
    (problem,) = read_manifest({"a.mill": text.encode()}).problems
    assert message in problem.message


def test_file_counts_once_towards_the_size_limit_and_its_error_is_reported_once() -> None:
    text = "".join(f'secret "s{number}" {{ from = "s.yaml" }}\n' for number in range(30))
    files = {"a.mill": text.encode(), "s.yaml": b"a: b\n" + b"#" * 200_000}
    (problem,) = read_manifest(files).problems
    assert "not encrypted with SOPS" in problem.message


@pytest.mark.parametrize(
    "save",
    [
        pytest.param(lambda data: data, id="unchanged"),
        pytest.param(lambda data: data.replace(b"\n", b"\r\n"), id="CRLF"),
        pytest.param(lambda data: codecs.BOM_UTF8 + data, id="BOM"),
        pytest.param(lambda data: data.decode().encode("utf-16"), id="UTF-16"),
        pytest.param(lambda data: b"# added by hand\n---\n" + data.rstrip(), id="comment"),
    ],
)
def test_every_kind_of_value_decrypts_however_the_file_is_saved(
    save: Callable[[bytes], bytes],
) -> None:
    expected = {
        "db.password": "hunter2",
        "db.port": "5432",
        "db.hex": "31",
        "db.quoted": "007",
        "db.ratio": "1.5",
        "db.large": "1000000000000000000000",
        "db.enabled": "true",
        "db.answer": "no",
        "db.empty": "",
        "db.day": "2024-01-02T00:00:00Z",
        "dotted.name": "grüße 🔑",
        "pem": "line one\nline two\n",
        "second_document": "more",
    }
    text = "".join(f'secret "{name}" {{ from = "s.yaml" }}\n' for name in expected)
    reading = read_manifest({"a.mill": text.encode(), "s.yaml": save(EVERY_KIND)})
    assert reading.problems == ()
    entries = decrypt_sops_file(reading.sops_files["s.yaml"], fixture_private_key())
    assert {name: entries[name].decode() for name in expected} == expected


@pytest.mark.parametrize("name", ["encrypted-regex", "mac-only-encrypted", "one-key-group"])
def test_sops_settings_are_supported(name: str) -> None:
    assert decrypt(read_fixture(f"{name}.yaml"))["password"] == b"hunter2"


def test_plain_entry_may_be_edited_only_with_mac_only_encrypted() -> None:
    edited = read_fixture("mac-only-encrypted.yaml").replace(b"user: joe", b"user: ann")
    assert decrypt(edited)["password"] == b"hunter2"
    with pytest.raises(SopsFileError, match="MAC does not match"):
        decrypt(PARTLY_ENCRYPTED.replace(b"user: joe", b"user: ann"))


@pytest.mark.parametrize(
    ("name", "message"),
    [
        ("db.pasword", "s.yaml has no entry `db.pasword`; did you mean `db.password`?"),
        ("db", "is a mapping"),
        ("hosts", "is a list"),
        ("hosts.name", "is inside one"),
        ("db.nothing", "has no value"),
        ("twice.named", "has 2 entries"),
        ("notes_unencrypted.text", "is not encrypted"),
    ],
)
def test_unusable_entry_is_reported_at_its_block(name: str, message: str) -> None:
    assert message in problem_for(name, EVERY_KIND)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (None, "file `s.yaml` not found"),
        (b"", "not encrypted with SOPS"),
        (b"password: hunter2\n", "not encrypted with SOPS"),
        (b"password: *hunter2\n", "alias at line 1"),
        (b'a: b\npassword: "hunter2\\q"\n', "not valid YAML at line 2"),
        (b"password: \xff\n", "not valid UTF-8"),
        (b"a: " + b"[" * 50 + b"]" * 50, "nested more than 40"),
        (b"<<<<<<< HEAD\r\na: b\r\n=======\r\n" + PARTLY_ENCRYPTED, "merge conflict at line 1"),
        (b"password: hunter2\n" + PARTLY_ENCRYPTED, "repeats a key at line 2"),
        (PARTLY_ENCRYPTED.replace(b"data:", b"data:!", 1), "value at line 1 is damaged"),
        (re.sub(rb" +mac: .*\n", b"", PARTLY_ENCRYPTED), "lacks the encrypted `mac`"),
        (PARTLY_ENCRYPTED.replace(b" age:", b" pgp:"), "only with pgp keys"),
        (read_fixture("two-key-groups.yaml"), "split among 2 key groups"),
        (read_fixture("secrets.json").replace(b"data:", b"data:!", 1), "line 2 is damaged"),
        (read_fixture("secrets.json").replace(b'",', b'"', 1), "not valid JSON at line 3"),
        (b'{"a":' * 2_000 + b"1" + b"}" * 2_000, "nested more than 40"),
        (b'{"password": "hunter2"}', "then run: sops encrypt --in-place s.yaml"),
        (b"hunter2\n" + read_fixture("secrets.dotenv"), "not valid dotenv at line 1"),
        (b"[a]: b\n" + PARTLY_ENCRYPTED, "has a key that is not text"),
        (b"a_unencrypted: !!binary a\n" + PARTLY_ENCRYPTED, "at line 1 is damaged"),
        (read_fixture("secrets.json").replace(b"{", b'{"a": 1, "a": 2,', 1), "it repeats a key"),
        (b"hunter2\n[sops]\n", "not valid INI at line 1"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_unusable_file_is_reported_at_its_block(data: bytes | None, message: str) -> None:
    assert message in problem_for("password", data)


@pytest.mark.parametrize(
    ("data", "message"),
    [
        (read_fixture("other-key.yaml"), "not encrypted for this source's age key, age1"),
        (EVERY_KIND.replace(b"password:", b"passphrase:"), "`db.passphrase` was modified"),
        (re.sub(rb" +port: .*\n", b"", EVERY_KIND), "MAC does not match"),
        (PARTLY_ENCRYPTED.replace(b'modified: "2', b'modified: "1'), "MAC does not match"),
        (PARTLY_ENCRYPTED + b"    mac_only_encrypted: true\n", "MAC does not match"),
        (PARTLY_ENCRYPTED.replace(b"YWdl", b"AAAA"), "data key .* is damaged"),
        (PARTLY_ENCRYPTED.replace(b"-----END", b"-----"), "data key .* is damaged"),
    ],
    ids=lambda value: value if isinstance(value, str) else "",
)
def test_wrong_key_or_tampered_file_is_not_decrypted(data: bytes, message: str) -> None:
    with pytest.raises(SopsFileError, match=message):
        decrypt(data)


@pytest.mark.slow
def test_damaged_file_gives_the_right_value_or_an_error() -> None:
    rng, errors = random.Random(0), 0
    for _ in range(500):
        data, start = bytearray(PARTLY_ENCRYPTED), rng.randrange(len(PARTLY_ENCRYPTED))
        data[start : start + rng.randrange(3)] = bytes([rng.choice(b'A0 \n:-[{&*!?|"\0\xc3')])
        try:
            assert decrypt(bytes(data))["password"] == b"hunter2"
        except SopsFileError:
            errors += 1
    assert errors > 400
