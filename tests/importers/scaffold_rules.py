"""Check a rule of `mill new` on projects in memory: where it applies, and where it must not."""

from __future__ import annotations

import json
import re

import pytest

from reconciler.errors import NotFound
from reconciler.importers.project.scaffold import ScaffoldOptions, generate_scaffold
from tests.importers.helpers import FakeProjectFiles

Files = dict[str, str | None]
"""A project by path. None deletes a file. The keys `--databases` and `--tls` are options."""

DATABASES = {"--databases": ""}
FLASK = {"requirements.txt": "flask", "app.py": "app = Flask(__name__)\n"}
RAILS = {"Gemfile": 'gem "rails"'}


class FakeProjectDirectory(FakeProjectFiles):
    def list_directory(self, path: str) -> tuple[str, ...] | None:
        if path:
            return super().list_directory(path)
        return tuple(sorted({name.partition("/")[0] for name in self.files}))


def pip(names: str, code: str = "") -> Files:
    return {"requirements.txt": names.replace(" ", "\n"), "app.py": code}


def gems(names: str) -> Files:
    return {"Gemfile": "".join(f'gem "{name}"\n' for name in names.split())}


def npm(names: str = "", fields: dict | None = None, **scripts: str) -> Files:
    package = {"dependencies": dict.fromkeys(names.split(), "1"), "scripts": scripts}
    return {"package.json": json.dumps(package | (fields or {}))}


def make_django_project(*settings: str) -> Files:
    return {
        "manage.py": '"DJANGO_SETTINGS_MODULE", "a.settings"',
        "a/settings.py": "\n".join(settings),
    }


def web(command: str) -> Files:
    return {"Procfile": f"web: {command}"}


def dockerfile(*steps: str) -> Files:
    return {"Dockerfile": "\n".join(("FROM debian", *steps))}


def describe_scaffold(files: Files) -> str:
    """Return all that `mill new` writes and reports for the app `shop`, without alignment."""
    present = {path: text for path, text in files.items() if text is not None}
    options = ScaffoldOptions("test", "--databases" in present, "--tls" in present)
    try:
        scaffold = generate_scaffold(FakeProjectDirectory(present), "shop", options)
    except NotFound as error:
        return str(error)
    if scaffold is None:
        return "not recognized"
    lines = [scaffold.description, *scaffold.assumptions, *scaffold.todos]
    lines += [f"{name}:\n{text}" for name, text in scaffold.files.items()]
    return re.sub(" +", " ", "\n".join(lines))


def rule(text: str, project: Files, *exceptions: Files) -> object:
    """Return a row: the project gets `text`, but not after any one of the `exceptions`."""
    return pytest.param(text, project, exceptions, id=text)


def check_rule(text: str, project: Files, exceptions: tuple[Files, ...]) -> None:
    output = describe_scaffold(project)
    assert text in output, output
    for change in exceptions:
        assert text not in describe_scaffold(project | change), change
