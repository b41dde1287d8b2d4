"""Change a directory and its ignore files at random, as a series of commits would."""

from __future__ import annotations

import os
import random
import shutil
from pathlib import Path

DIRECTORIES = ("a", "a.b", "a-b", "src", "var", ".cache", "ä ö")
FILES = (*DIRECTORIES[:3], "x.log", "y.md", "z.py", ".gitkeep", "#1", "[x]", "a+b", "!n")
_DIRECTORY_PATTERNS = (*DIRECTORIES, "*", "**", "a*", "?", "[as]*", "a[^.]b")
_FILE_PATTERNS = ("*.log", "*.md", ".gitkeep", "z.p?", r"\[x\]", "a+b", "**.md")
_OWN_FILES = ("Dockerfile", ".dockerignore", "**/Dockerfile*", "*ignore", "docker")


def change_files(directory: Path, chance: random.Random, count: int) -> None:
    """Add, edit, remove or replace `count` paths. Most edits keep the file's size."""
    for _ in range(count):
        path = directory
        for name in chance.choices(DIRECTORIES, k=chance.randint(0, 3)):
            path /= name
            if path.is_symlink() or path.is_file():
                path.unlink()
            path.mkdir(exist_ok=True)
        path /= chance.choice(FILES)
        if path.is_dir() and not path.is_symlink():
            shutil.rmtree(path)
        path.unlink(missing_ok=True)
        kind = chance.choices(("file", "executable", "link", "removed"), (6, 2, 1, 2))[0]
        if kind == "link":
            os.symlink(chance.choice(("..", "/etc", "missing", "../src", *FILES)), path)
        elif kind != "removed":
            path.write_bytes(chance.randbytes(chance.choice((0, 8, 8, 8, 70_000))))
            path.chmod(0o755 if kind == "executable" else 0o644)


def make_ignore_file(chance: random.Random) -> str:
    """Return random rules. None excludes a directory again after an exception for a path in it,
    because BuildKit would then copy that path without its content.
    """

    def make_pattern(last_names: tuple[str, ...]) -> str:
        names = chance.choices(_DIRECTORY_PATTERNS, k=chance.choice((0, 0, 1, 1, 2)))
        start = chance.choice(("", "", "", "/", "./", "**/"))
        return start + "/".join([*names, chance.choice(last_names)]) + chance.choice(("", "", "/"))

    any_name = _DIRECTORY_PATTERNS + _FILE_PATTERNS
    rules = chance.sample(_OWN_FILES, chance.randint(0, 2))
    rules += [make_pattern(any_name) for _ in range(chance.randint(0, 4))]
    rules += [f"!{make_pattern(any_name)}" for _ in range(chance.randint(0, 3))]
    rules += [make_pattern(_FILE_PATTERNS) for _ in range(chance.randint(0, 2))]
    rules.insert(chance.randint(0, len(rules)), chance.choice(("", "#1", " #1")))
    return chance.choice(("\n", "\r\n")).join(rules)
