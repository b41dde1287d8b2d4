"""The package's bytecode differs from Python's only in what functions say about themselves."""

from __future__ import annotations

import importlib.util
import marshal
import traceback
from pathlib import Path
from types import ModuleType

import pytest

from debian.bytecode import compile_package

SOURCE = '''
class Row:
    """A row."""
    size: int
    def fail(self, reason: str) -> None:
        """Raise."""
        raise ValueError(reason)
    def nothing(self) -> None:
        """Do nothing."""
'''


def write_and_compile(path: Path, package: Path, source: str = SOURCE) -> ModuleType:
    path.parent.mkdir(exist_ok=True)
    path.write_text(source)
    load(path)  # Python writes its own bytecode first
    compile_package(package)
    return load(path)


def load(path: Path) -> ModuleType:
    spec = importlib.util.spec_from_file_location("rows", path)
    module = importlib.util.module_from_spec(spec)
    spec.loader.exec_module(module)
    return module


def test_functions_lose_annotations_and_docstrings_but_keep_their_lines(tmp_path: Path) -> None:
    row = write_and_compile(tmp_path / "rows.py", tmp_path).Row
    assert (row.__doc__, row.__annotations__) == ("A row.", {"size": int})
    assert (row.fail.__doc__, row.fail.__annotate__) == (None, None)
    assert row().nothing() is None
    with pytest.raises(ValueError, match="why") as raised:
        row().fail("why")
    assert traceback.extract_tb(raised.tb)[-1].line == "raise ValueError(reason)"


def test_cli_keeps_its_help(tmp_path: Path) -> None:
    assert write_and_compile(tmp_path / "cli/rows.py", tmp_path).Row.fail.__doc__ == "Raise."


def test_edit_in_a_checkout_takes_effect_without_make(tmp_path: Path) -> None:
    write_and_compile(tmp_path / "rows.py", tmp_path)
    (tmp_path / "rows.py").write_text("EDITED = True\n")
    assert load(tmp_path / "rows.py").EDITED


def test_checkout_and_package_get_the_same_code(tmp_path: Path) -> None:
    write_and_compile(tmp_path / "rows.py", tmp_path)
    cache = Path(importlib.util.cache_from_source(tmp_path / "rows.py"))
    checkout = marshal.loads(cache.read_bytes()[16:])
    compile_package(tmp_path, Path("/usr/lib/mill"))
    packaged = marshal.loads(cache.read_bytes()[16:])
    assert packaged == checkout
    assert packaged.co_filename == "/usr/lib/mill/rows.py"
