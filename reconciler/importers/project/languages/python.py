"""Detect a Python app, and work out how to install and start it."""

from __future__ import annotations

import re
import shlex
import tomllib
from collections.abc import Iterator

from reconciler.importers.project import versions
from reconciler.importers.project.detected_app import (
    DetectedApp,
    missing_entry_point_hint,
    render_dockerfile,
)
from reconciler.importers.project.directory import (
    ProjectDirectory,
    list_project_root,
    read_code,
    read_sources,
)
from reconciler.importers.project.languages.python_data_apps import GRADIO_LAUNCH_PATTERN
from reconciler.importers.project.languages.python_packages import list_installed_packages
from reconciler.importers.project.procfiles import read_procfile
from reconciler.importers.project.settings import find_django_settings, is_django_project

PYTHON_PORT = 8000
_PYTHON_DEPENDENCY_FILES = (
    "uv.lock",
    "poetry.lock",
    "Pipfile.lock",
    "requirements.txt",
    "Pipfile",
    "pyproject.toml",
)
_PYTHON_PRODUCTION_FILES = tuple(
    f"requirements/{name}.txt" for name in ("production", "prod", "base")
)
_PYTHON_ENTRY_POINTS = ("app.py", "main.py", "server.py", "wsgi.py", "asgi.py", "run.py")
_PYTHON_DOCKERIGNORE = (".venv", "venv", "**/__pycache__", "**/*.pyc")
_NATIVE_PACKAGES = frozenset(
    {"psycopg2", "psycopg[c]", "psycopg-c", "mysqlclient", "uwsgi", "git+"}
)
"""Packages that need a compiler or git to install, which slim images lack."""
_PSYCOPG_BINARY_PACKAGES = frozenset({"psycopg[binary]", "psycopg-binary"})
"""psycopg needs the system's libpq, unless its binary variant is installed."""
_WSGI_FRAMEWORKS_PATTERN = "Flask"
_ASGI_FRAMEWORKS_PATTERN = "FastAPI|Starlette|Litestar|Quart"
_APP_INSTANCE_RE = re.compile(
    r"(?m)^(\w+)\s*(?::[^=\n"
    rf"]+)?=\s*(?:\w+\.)?({_WSGI_FRAMEWORKS_PATTERN}|{_ASGI_FRAMEWORKS_PATTERN})\("
)
_APP_FACTORY_RE = re.compile(r"(?m)^def (create_app|make_app)\(([^)]*)\)")
_APPLICATION_NAME_RE = re.compile(r"(?m)^(?:from .* import .*\b)?(app|application)\b(?:\s*=|\s*$)")
"""The application object that `wsgi.py` or `asgi.py` defines or imports."""
_NON_APP_DIRS = ("docs", "examples", "scripts", "test", "tests", "venv")


def detect_python(directory: ProjectDirectory) -> DetectedApp | None:
    """Detect a Python app from its dependency file or a conventional entry point."""
    root_files = list_project_root(directory)
    dependency_file = next((name for name in _PYTHON_DEPENDENCY_FILES if name in root_files), "")
    if not dependency_file and not {"manage.py", *_PYTHON_ENTRY_POINTS} & {*root_files}:
        return None
    dependency_file = dependency_file or next(
        (path for path in _PYTHON_PRODUCTION_FILES if directory.read_text(path) is not None), ""
    )
    project = _read_pyproject(directory)
    version = versions.find_python_version(
        directory, str(project.get("requires-python") or project.get("python") or "")
    )
    dependencies = list_installed_packages(directory, dependency_file)
    kind, start, assumption, extra_steps = _python_start_command(directory, dependencies)
    settings = "".join(find_django_settings(read_sources(directory)).values())
    if "STATIC_ROOT" in settings and "collectstatic" not in start:
        # The settings often need the environment, which the build does not have.
        start = f"python manage.py collectstatic --noinput && {start}"
    needs_libpq = "psycopg" in dependencies and not dependencies & _PSYCOPG_BINARY_PACKAGES
    slim = "" if needs_libpq or dependencies & _NATIVE_PACKAGES else "-slim"
    if dependency_file == "uv.lock":  # uv's virtual environment has no pip
        extra_steps = [
            step.replace("pip install --no-cache-dir", "uv pip install") for step in extra_steps
        ]
    steps = [
        *_python_dependency_steps(directory, dependency_file),
        *extra_steps,
        "COPY . .",
        *_project_install_steps(directory, dependency_file),
        "# Unbuffered output reaches `mill logs` at once.",
    ]
    # Heroku's buildpack puts /app on the path, so that a script in a subdirectory finds its app.
    paths = ["/app"] * bool(read_procfile(directory)) + ["/app/src"] * ("src" in root_files)
    return DetectedApp(
        description=f"Python{kind}, detected from {dependency_file or 'its files'}",
        port=PYTHON_PORT,
        command=start,
        dockerignore=_PYTHON_DOCKERIGNORE,
        notes=(assumption,) if assumption else (),
        dockerfile=render_dockerfile(
            f"python:{version}{slim}",
            steps,
            port=PYTHON_PORT,
            settings="PYTHONUNBUFFERED=1" + (f" PYTHONPATH={':'.join(paths)}" if paths else ""),
        ),
    )


def read_requirements(directory: ProjectDirectory) -> str:
    """Return the text of all dependency and lock files, in lower case."""
    paths = (*_PYTHON_DEPENDENCY_FILES, *_PYTHON_PRODUCTION_FILES)
    return "\n".join(read_code(directory, path) for path in paths).lower()


def _read_pyproject(directory: ProjectDirectory) -> dict[str, object]:
    """Return the project metadata from pyproject.toml, including Poetry's section."""
    try:
        pyproject = tomllib.loads(directory.read_text("pyproject.toml") or "")
        poetry = pyproject.get("tool", {}).get("poetry", {})
        return {
            **poetry,
            "python": poetry.get("dependencies", {}).get("python"),
            **pyproject.get("project", {}),
        }
    except tomllib.TOMLDecodeError, AttributeError, TypeError:
        return {}


def _python_dependency_steps(directory: ProjectDirectory, dependency_file: str) -> Iterator[str]:
    """Yield steps that install dependencies from their files only, so that the layer is cached
    until those change.
    """
    match dependency_file:
        case "uv.lock":
            yield "RUN pip install --no-cache-dir uv"
            # Other workspace members are built from their sources.
            needs_sources = "[tool.uv.workspace]" in (directory.read_text("pyproject.toml") or "")
            yield "COPY . ." if needs_sources else "COPY pyproject.toml uv.lock ./"
            yield "RUN uv sync --frozen --no-dev --no-install-project"
            yield "ENV PATH=/app/.venv/bin:$PATH"
        case "poetry.lock":
            # Use a separate venv, or Poetry would replace its own packages while running.
            writer = re.search(r"by Poetry (\d[\d.]*\d)", directory.read_text("poetry.lock") or "")
            poetry = f"poetry=={writer[1]}" if writer else "poetry"
            yield f"RUN pip install --no-cache-dir {poetry} && python -m venv /app/.venv"
            yield "ENV VIRTUAL_ENV=/app/.venv PATH=/app/.venv/bin:$PATH"
            yield "COPY pyproject.toml poetry.lock ./"
            yield "RUN poetry install --only main --no-root"
        case "Pipfile.lock":
            yield "RUN pip install --no-cache-dir pipenv"
            yield "COPY Pipfile Pipfile.lock ./"
            yield "RUN pipenv install --system --deploy"
        case "Pipfile":
            yield "RUN pip install --no-cache-dir pipenv"
            yield "COPY Pipfile ./"
            yield "RUN pipenv lock && pipenv install --system"
        case _ if dependency_file in _PYTHON_PRODUCTION_FILES:
            yield "COPY requirements requirements"
            yield f"RUN pip install --no-cache-dir -r {dependency_file}"
        case "requirements.txt":
            requirements = directory.read_text("requirements.txt") or ""
            references_other_files = re.search(
                r"(?m)^\s*(-[rce]|--requirement|--editable|\.)", requirements
            )
            yield "COPY . ." if references_other_files else "COPY requirements.txt ./"
            yield "RUN pip install --no-cache-dir -r requirements.txt"
        case "pyproject.toml" if not _is_package(directory):
            yield "COPY pyproject.toml ./"
            yield "RUN pip install --no-cache-dir uv && uv pip install --system -r pyproject.toml"
        case _:
            pass


def _is_package(directory: ProjectDirectory) -> bool:
    return "[build-system]" in (directory.read_text("pyproject.toml") or "")


def _project_install_steps(directory: ProjectDirectory, dependency_file: str) -> Iterator[str]:
    """Yield steps that install the project itself, if it is a package that imports itself
    by name.
    """
    match dependency_file:
        case "uv.lock" if _is_package(directory):
            yield "RUN uv sync --frozen --no-dev --inexact"  # keep the packages added above
        case "poetry.lock" if "src" in list_project_root(directory):
            yield "RUN poetry install --only-root"
        case "pyproject.toml" if _is_package(directory):
            yield "RUN pip install --no-cache-dir ."
        case _:
            pass


def _python_start_command(
    directory: ProjectDirectory, dependencies: set[str]
) -> tuple[str, str, str, list[str]]:
    """Work out how to start a Python web app.

    Return (framework label, start command, assumption, steps that install an unlisted server).
    """
    web = read_procfile(directory).get("web", "")
    if web:
        servers = re.findall(r"(?:^|\s)(gunicorn|uvicorn)\s", web)[:1]
        return "", web, "", [*(_server_install_steps(servers[0], dependencies) if servers else ())]
    if is_django_project(read_sources(directory)):
        return _django_start_command(directory, dependencies)
    for path in _candidate_app_modules(directory):
        text = directory.read_text(path) or ""
        kind, name = _find_web_application(path, text)
        if kind:
            target = f"{to_import_name(path, text)}:{name}"
            return (
                f" ({kind})",
                _python_server_command(kind, path, target),
                (f"{target} is the application"),
                _server_install_steps(
                    {"Flask": "gunicorn", "WSGI": "gunicorn", "Streamlit": "streamlit"}.get(
                        kind, "uvicorn"
                    ),
                    dependencies,
                ),
            )
    name = next(
        (
            candidate
            for subdir in ("", "src/")
            for candidate in (f"{subdir}{name}" for name in _PYTHON_ENTRY_POINTS)
            if directory.read_text(candidate) is not None
        ),
        "",
    )
    for path in [name] if name else _candidate_app_modules(directory):
        if re.search(GRADIO_LAUNCH_PATTERN, read_code(directory, path), re.MULTILINE):
            script = shlex.quote(f"./{path}" if path.startswith("-") else path)
            steps = _server_install_steps("gradio", dependencies)
            return " (Gradio)", f"python {script}", f"{path} is the entry point", steps
    scripts = _read_pyproject(directory).get("scripts")
    if not name and isinstance(scripts, dict) and _is_package(directory):
        for script in filter(str.isprintable, scripts):
            assumption = f"{script} is the entry point and listens on 0.0.0.0:$PORT"
            return "", shlex.quote(script), assumption, []
    assumption = (
        f"{name} is the entry point and listens on 0.0.0.0:$PORT"
        if name
        else missing_entry_point_hint("main.py")
    )
    return "", f"python {name or 'main.py'}", assumption, []


def _candidate_app_modules(directory: ProjectDirectory) -> Iterator[str]:
    """Yield the files that may define the web application, most likely first."""
    root_files = list_project_root(directory)
    yield from (name for name in _PYTHON_ENTRY_POINTS if name in root_files)
    yield from (
        name for name in root_files if name.endswith(".py") and name not in _PYTHON_ENTRY_POINTS
    )
    packages = [
        name for name in root_files if name not in _NON_APP_DIRS and not name.startswith(".")
    ]
    for subdir in (*packages, *(f"src/{name}" for name in directory.list_directory("src") or ())):
        entries = directory.list_directory(subdir) or ()
        yield from (
            f"{subdir}/{name}" for name in (*_PYTHON_ENTRY_POINTS, "__init__.py") if name in entries
        )


def to_import_name(path: str, text: str) -> str:
    """Return the module name for a path.

    `src` is treated as a package only if the file imports it.
    """
    if not re.search(r"(?m)^\s*(from|import) src\b", text):
        path = path.removeprefix("src/")
    return path.removesuffix(".py").removesuffix("/__init__").replace("/", ".")


def _find_web_application(path: str, text: str) -> tuple[str, str]:
    """Return (framework, name or factory call of the application) for a file, or ("", "")."""
    if re.search(r"(?m)^import streamlit\b", text):
        return "Streamlit", path
    if instance := _APP_INSTANCE_RE.search(text):
        return instance[2], instance[1]
    kind = re.search(rf"\b({_WSGI_FRAMEWORKS_PATTERN}|{_ASGI_FRAMEWORKS_PATTERN})\(", text)
    factory = _APP_FACTORY_RE.search(text)
    if (
        kind
        and factory
        and all("=" in parameter for parameter in factory[2].split(",") if parameter.strip())
    ):
        return kind[1], f"{factory[1]}()"
    name_match = (
        _APPLICATION_NAME_RE.search(text) if path.endswith(("wsgi.py", "asgi.py")) else None
    )
    return (path[-7:-3].upper(), name_match[1]) if name_match else ("", "")


def _python_server_command(kind: str, path: str, target: str) -> str:
    match kind:
        case "Streamlit":
            script = shlex.quote(f"./{path}" if path.startswith("-") else path)
            return f"streamlit run --server.address 0.0.0.0 --server.port $PORT {script}"
        case "Flask" | "WSGI":
            return f"gunicorn --bind 0.0.0.0:$PORT {shlex.quote(target)}"
        case _:
            factory_flag = "--factory " if target.endswith("()") else ""
            application = shlex.quote(target.removesuffix("()"))
            return f"uvicorn --host 0.0.0.0 --port $PORT {factory_flag}{application}"


def _django_start_command(
    directory: ProjectDirectory, dependencies: set[str]
) -> tuple[str, str, str, list[str]]:
    settings = "".join(find_django_settings(read_sources(directory)).values())
    match = re.search(r"""WSGI_APPLICATION = ['"]([\w.]+)\.wsgi\.""", settings) or re.search(
        r"""['"]([\w.]+)\.settings""", directory.read_text("manage.py") or ""
    )
    project = match[1] if match else "project"
    return (
        " (Django)",
        f"gunicorn --bind 0.0.0.0:$PORT {project}.wsgi",
        f"{project}.wsgi is the application" if match else missing_entry_point_hint("wsgi.py"),
        _server_install_steps("gunicorn", dependencies),
    )


def _server_install_steps(server: str, dependencies: set[str]) -> list[str]:
    is_listed = server in dependencies or (
        server == "uvicorn" and any(name.startswith("fastapi[") for name in dependencies)
    )
    return [] if is_listed else [f"RUN pip install --no-cache-dir {server}"]
