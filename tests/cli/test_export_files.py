"""`mill export` writes only below its directory, and a killed one leaves nothing to deploy."""

from __future__ import annotations

import signal
import subprocess
import sys
from pathlib import Path

import pytest

from reconciler.cli.commands.export import _write_files
from reconciler.cli.manifest_files import read_manifest_files
from reconciler.errors import Malformed
from reconciler.language.read import read_manifest

KILLED_AT_A_LARGE_FILE = """
import pathlib, resource, signal
from reconciler.cli.commands.export import _write_files
signal.signal(signal.SIGXFSZ, signal.SIG_DFL)
resource.setrlimit(resource.RLIMIT_CORE, (0, 0))
resource.setrlimit(resource.RLIMIT_FSIZE, (1000, 1000))
web = b'service "web" { image = "a" }'
_write_files(pathlib.Path("out"), {"a.mill": web, "p/a.mill": web, "p/b.bin": bytes(2000)})
"""


def test_killed_export_leaves_no_valid_manifest(tmp_path: Path) -> None:
    process = subprocess.run(
        [sys.executable, "-c", KILLED_AT_A_LARGE_FILE], cwd=tmp_path, check=False
    )
    assert process.returncode == -signal.SIGXFSZ
    for directory in (tmp_path / "out", tmp_path / "out/p"):
        (problem,) = read_manifest(read_manifest_files([str(directory)])).problems
        assert problem.file.endswith("_incomplete.mill")


def test_path_outside_the_directory_is_refused(tmp_path: Path) -> None:
    for name in ("../a.mill", f"{tmp_path}/a.mill"):
        with pytest.raises(Malformed, match="invalid path"):
            _write_files(tmp_path / "out", {name: b""})
    assert list(tmp_path.iterdir()) == []
