"""Compile mill's modules without the annotations and docstrings of their functions.

A node never reads them, but each annotated function owns a second function in memory. Classes keep
both for msgspec and the OpenAPI document, and so does `cli`, whose docstrings are the help.

`python debian/bytecode.py` compiles the checkout. Every make target runs that, so the tests run the
bytecode that the package ships.
"""

from __future__ import annotations

import ast
import importlib.util
import marshal
import os
import struct
from pathlib import Path

_TRAILER = b"lean"
"""Tells these files from the ones that Python writes after an edit. Python ignores it."""
_UNCHECKED_HASH = 1  # the flags of PEP 552


def compile_package(package: Path, installed_dir: Path | None = None) -> None:
    """Write the bytecode of each module, unless it is up to date.

    With `installed_dir`, the bytecode names that directory, and is valid whatever the files' times.
    """
    for path in package.rglob("*.py"):
        name = path.relative_to(package)
        if installed_dir:
            source_hash = importlib.util.source_hash(path.read_bytes())
            validation = struct.pack("<I8s", _UNCHECKED_HASH, source_hash)
        else:
            stat = path.stat()
            validation = struct.pack("<III", 0, int(stat.st_mtime) & 0xFFFFFFFF, stat.st_size)
        header = importlib.util.MAGIC_NUMBER + validation
        cache = Path(importlib.util.cache_from_source(path))
        cached = cache.read_bytes() if cache.exists() else b""
        if cached.startswith(header) and cached.endswith(_TRAILER):
            continue
        tree = ast.parse(path.read_bytes(), path)
        if name.parts[0] != "cli":
            _strip_functions(tree)
        code = compile(tree, (installed_dir or package) / name, "exec", dont_inherit=True)
        cache.parent.mkdir(parents=True, exist_ok=True)
        partial = cache.with_suffix(f".{os.getpid()}")  # a running node may import the module now
        partial.write_bytes(header + marshal.dumps(code) + _TRAILER)
        partial.replace(cache)


def _strip_functions(tree: ast.Module) -> None:
    """Remove the annotations and docstrings of functions. Line numbers stay as they are."""
    for node in ast.walk(tree):
        if isinstance(node, ast.FunctionDef | ast.AsyncFunctionDef):
            node.returns = None
            if ast.get_docstring(node, clean=False) is not None:
                node.body = node.body[1:] or [ast.copy_location(ast.Pass(), node.body[0])]
        elif isinstance(node, ast.arg):
            node.annotation = None


if __name__ == "__main__":
    try:
        compile_package(Path(__file__).resolve().parents[1] / "reconciler")
    except SyntaxError as error:
        raise SystemExit(f"error: {error.filename}:{error.lineno}: {error.msg}") from None
