"""Keep secrets out of the image, and name the settings files that the build therefore lacks."""

from __future__ import annotations

import posixpath
import re

from reconciler.importers.project.checklist import format_step
from reconciler.importers.project.copied_sources import is_ignored_by_git
from reconciler.importers.project.detected_app import DetectedApp
from reconciler.importers.project.directory import (
    ProjectDirectory,
    list_project_root,
    read_code,
    walk_app_directories,
)
from reconciler.importers.project.settings import ENV_EXAMPLE_RE
from reconciler.importers.project.storage import StorageProject
from reconciler.language.env_lines import split_env_lines
from reconciler.oci.dockerignore import DockerignoreMatcher

_SECRET_FILE_RULES = (
    *(".env", ".env.*", "*/**/.env", "*/**/.env.*", "!**/.env.example", ".envrc", ".kamal"),
    *("config/master.key", "config/credentials/*.key", ".streamlit/secrets.toml"),
)
_DEVELOPMENT_FILE_RE = re.compile(r"\.(example|sample|template|dist|local|dev\w*|test\w*)$")
_SECRETS_COMMENT = "# These may hold secrets, and staging shares production's image."
_UNUSED_FILE_RULES = (
    "# The app does not need these.",
    ".git",
    "*.mill",
    "Dockerfile",
    ".dockerignore",
)
_TOKEN_KEY_PATTERN = "(_auth|authToken|authIdent|_password) *[=:]"  # noqa: S105
_LITERAL_TOKEN_RE = re.compile(rf"""(?i){_TOKEN_KEY_PATTERN} *["']?[^\s$"']""")


def plan_ignore_file(project: StorageProject, app: DetectedApp) -> tuple[dict[str, str], list[str]]:
    """Return the ignore file to write, if any, and the TODOs on settings files and secrets."""
    directory = project.directory
    dockerfile = app.dockerfile or project.dockerfile
    is_protected = _TOKEN_KEY_PATTERN in dockerfile or (app.is_static and "--from=" in dockerfile)
    tokens = [] if is_protected else _list_token_files(directory)
    secret_rules = "\n".join((_SECRETS_COMMENT, *_SECRET_FILE_RULES, *tokens, ""))
    paths = _list_tracked_files(project, DockerignoreMatcher(secret_rules))
    specific_name = f"{app.dockerfile_name}.dockerignore"
    own_name = specific_name if specific_name in list_project_root(directory) else ".dockerignore"
    rules = directory.read_text(own_name)
    files = {}
    todos = []
    if app.dockerfile and rules is None:
        rules = secret_rules + "\n".join((*_UNUSED_FILE_RULES, *app.dockerignore, ""))
        files[own_name] = rules
    is_omitted = DockerignoreMatcher(rules or "")
    admitted = [
        path for path in paths if not (is_omitted(path) or path in is_omitted.explicitly_included)
    ]
    if admitted and re.search(r"(?mi)^(COPY|ADD) (--\S+ )*\./? ", dockerfile):
        names = ", ".join(f"the token in {path}" if path in tokens else path for path in admitted)
        reason = f"{own_name} admits secrets to the image: {names}."
        if app.dockerfile and own_name != specific_name:
            files[specific_name] = "\n".join((rules or "", _SECRETS_COMMENT, *admitted, ""))
            is_omitted = DockerignoreMatcher(files[specific_name])
            reason += f" {specific_name} overrides it; delete that after this step."
        elif tokens:
            reason += " Pass a token through `secrets` in `build`."
        todos.append(f"{reason}\n{format_step(f'Add to the end of {own_name}', *admitted)}")
    for path in filter(is_omitted, paths):
        if re.search(r"\.(env|toml)\b", path) and not _DEVELOPMENT_FILE_RE.search(path):
            todos.append(_describe_omitted_file(path, read_code(directory, path)))
    return files, todos


def is_uploaded(directory: ProjectDirectory, name: str) -> bool:
    """Return True if the project's root has a file that none of its ignore files excludes."""
    if name not in list_project_root(directory):
        return False
    is_omitted = DockerignoreMatcher(read_code(directory, ".dockerignore"))
    if name in is_omitted.explicitly_included:
        return True
    return not is_omitted(name) and not is_ignored_by_git(directory, name)


def hide_registry_tokens(directory: ProjectDirectory, dockerfile: str) -> str:
    """Rewrite a single-stage Dockerfile so that its commands get the tokens, but no layer does."""
    paths = _list_token_files(directory)
    if not paths:
        return dockerfile
    mounts = "".join(f"--mount=type=bind,source={path},target=/app/{path} " for path in paths)
    image = re.sub(r"(?m)^COPY (.*) ", _copy_from_token_stage, dockerfile)
    return "\n".join(
        (
            "# Keep the package registry's token out of the image. Only RUN steps see it.",
            dockerfile.partition("\n")[0] + " AS source",
            "WORKDIR /app",
            "COPY . .",
            f"RUN sed -i -E '/{_TOKEN_KEY_PATTERN}/Id' {' '.join(paths)}",
            "",
            image.replace("\nRUN ", f"\nRUN {mounts}"),
        )
    )


def _copy_from_token_stage(copy: re.Match[str]) -> str:
    return f"COPY --from=source {''.join(f'/app/{path} ' for path in copy[1].split())}"


def _list_token_files(directory: ProjectDirectory) -> list[str]:
    return [
        path
        for path in (".npmrc", ".yarnrc.yml")
        if is_uploaded(directory, path)
        and _LITERAL_TOKEN_RE.search(directory.read_text(path) or "")
    ]


def _list_tracked_files(project: StorageProject, matcher: DockerignoreMatcher) -> list[str]:
    """Return the matching files that git may track, without empty ones and examples."""
    directory = project.directory
    parents = {"", ".streamlit", *dict(walk_app_directories(directory))}
    paths = [
        posixpath.join(parent, name)
        for parent in sorted(parents)
        for name in directory.list_directory(parent) or ()
        if not ENV_EXAMPLE_RE.fullmatch(name)
    ]
    return [
        path
        for path in filter(matcher, paths)
        if re.search(r"(?m)^\s*[^#\s]", directory.read_text(path) or "")
        # Starters tell git to ignore every .env file, so this one is often added by force.
        and (path.endswith(".env.production") or not is_ignored_by_git(directory, path))
    ]


def _describe_omitted_file(path: str, text: str) -> str:
    names = [
        line.name for line in split_env_lines(text) if re.fullmatch(r"[A-Z][A-Z0-9_]*", line.name)
    ]
    return "\n".join(
        (
            f"the build omits {path}, because it may hold secrets and staging shares the image.",
            f"Set {', '.join(names) or 'its variables'} in `env`. For a value that the build "
            "reads, use ARG in the Dockerfile and `args` in `build`.",
            format_step(
                "Or, if the file is public and suits staging too, add to .dockerignore", f"!{path}"
            ),
        )
    )
