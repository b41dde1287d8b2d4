"""Store what `mill new` prints and writes: `python -m tests.importers.update_snapshots`.

Each `snapshots/NAME.project` has the options on its first line, and then the files of a project,
each after a line `-- PATH --`. `NAME.snapshot` has the result in the same form.
"""

from __future__ import annotations

import re
import shlex
import tempfile
from pathlib import Path

from tests.importers.helpers import generate

SNAPSHOT_DIR = Path(__file__).with_name("snapshots")
PROJECT_NAMES = sorted(path.stem for path in SNAPSHOT_DIR.glob("*.project"))


def read_project(name: str) -> tuple[dict[str, str], list[str]]:
    """Return a project's files by path, and the options of `mill new` for it."""
    text = (SNAPSHOT_DIR / f"{name}.project").read_text()
    command, *parts = re.split(r"(?m)^-- (.+) --\n", text)
    return dict(zip(parts[::2], parts[1::2], strict=True)), shlex.split(command)[2:]


def render_snapshot(name: str, directory: Path, *more_options: str) -> str:
    """Run `mill new` on a project in `directory`. Return its output, and each file that is new."""
    files, options = read_project(name)
    sections = [generate(directory, files, *options, *more_options).replace(str(directory), ".")]
    for path in sorted(filter(Path.is_file, directory.rglob("*"))):
        relative_path = str(path.relative_to(directory))
        if path.read_text() != files.get(relative_path):
            sections.append(f"-- {relative_path} --\n{path.read_text()}")
    return "".join(sections)


def main() -> None:
    for path in SNAPSHOT_DIR.glob("*.snapshot"):
        if path.stem not in PROJECT_NAMES:
            path.unlink()
    for name in PROJECT_NAMES:
        with tempfile.TemporaryDirectory() as root:
            snapshot = render_snapshot(name, Path(root, "shop"))
        (SNAPSHOT_DIR / f"{name}.snapshot").write_text(snapshot)


if __name__ == "__main__":
    main()
