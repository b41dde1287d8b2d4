"""Every small text file that the CLI reads may have been saved on Windows."""

from __future__ import annotations

from collections.abc import Callable
from pathlib import Path

import pytest

from reconciler.cli.commands.certificates import _read_text_file
from reconciler.cli.commands.new_and_import import LocalProjectDirectory, _read_input
from reconciler.cli.contexts import ClusterContext
from reconciler.cli.git_source_setup import read_optional_file
from reconciler.cli.secret_files import read_secret_file
from reconciler.errors import Malformed

READERS: dict[str, Callable[[Path], str]] = {
    "store key": read_secret_file,
    "known hosts and signers": lambda path: read_optional_file(str(path)),
    "EAB key and CA of ACME": _read_text_file,
    "CA of the cluster": lambda path: ClusterContext((), "", str(path)).ca_pem().decode(),
    "Compose file": lambda path: _read_input(str(path)),
}
ENCODINGS = ("utf-8", "utf-8-sig", "utf-16", "utf-16-le", "utf-16-be", "utf-32")


@pytest.mark.parametrize("reader", READERS)
def test_file_has_the_same_lines_in_every_encoding(tmp_path: Path, reader: str) -> None:
    path = tmp_path / "file"
    for encoding in ENCODINGS:
        path.write_bytes("one\r\ntwö\r\n".encode(encoding))
        assert READERS[reader](path).splitlines() == ["one", "twö"], encoding


@pytest.mark.parametrize("reader", READERS)
def test_invalid_bytes_get_one_message_that_names_the_file(tmp_path: Path, reader: str) -> None:
    path = tmp_path / "file"
    path.write_bytes("twö\n".encode("cp1252"))
    with pytest.raises(Malformed) as caught:
        READERS[reader](path)
    assert str(caught.value) == f"the file is not valid UTF-8 (at {path})"


def test_project_file_loses_its_mark_and_a_binary_file_has_no_text(tmp_path: Path) -> None:
    project = LocalProjectDirectory(tmp_path)
    for encoding in ENCODINGS:
        (tmp_path / ".env").write_bytes("A=1\n".encode(encoding))
        assert project.read_text(".env") == "A=1\n", encoding
    (tmp_path / "favicon.ico").write_bytes(b"\0\0\1\0\1\0\x10\x10\0\0\1\0 \0")
    assert project.read_text("favicon.ico") is None
