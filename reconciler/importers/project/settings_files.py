"""Keep secrets out of the image, and name the settings files that the build therefore lacks."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator

from reconciler.importers.project.checklist import format_step
from reconciler.importers.project.copied_sources import is_ignored_by_git
from reconciler.importers.project.detected_app import DetectedApp
from reconciler.importers.project.directory import read_code
from reconciler.importers.project.settings import ENV_EXAMPLE_RE
from reconciler.importers.project.storage import StorageProject
from reconciler.language.env_lines import split_env_lines
from reconciler.oci.build_context import list_parent_directories
from reconciler.oci.dockerignore import DockerignoreMatcher

_SECRET_FILE_RULES = (
    *(".env", ".env.*", "*/**/.env", "*/**/.env.*", "!**/.env.example", ".envrc", ".kamal"),
    *("config/master.key", "config/credentials/*.key", ".streamlit/secrets.toml"),
)
_DEVELOPMENT_FILE_RE = re.compile(r"\.(example|sample|template|dist|local|dev\w*|test\w*)$")
_LITERAL_TOKEN_RE = re.compile(r"""(?i)(auth(token)?|_password)\s*[=:]\s*["']?[^\s$"']""")


def render_dockerignore(app: DetectedApp) -> str:
    """Return the .dockerignore for a generated Dockerfile."""
    secrets = (
        "# These may hold secrets, and staging shares production's image.",
        *_SECRET_FILE_RULES,
    )
    rules = ("# The app does not need these.", ".git", "*.mill", "Dockerfile", ".dockerignore")
    return "\n".join((*secrets, *rules, *app.dockerignore, ""))


def list_settings_file_todos(
    project: StorageProject, app: DetectedApp, rules: str
) -> Iterator[str]:
    """Yield TODOs for the settings that the ignore `rules` omit, and the secrets they admit."""
    directory = project.directory
    is_omitted = DockerignoreMatcher(rules)
    may_hold_secrets = DockerignoreMatcher("\n".join(_SECRET_FILE_RULES))
    parents = {
        "",
        ".streamlit",
        "config",
        "config/credentials",
        *list_parent_directories(project.sources),
    }
    paths = [
        posixpath.join(parent, name)
        for parent in sorted(parents)
        for name in directory.list_directory(parent) or ()
    ]
    admitted = []
    for path in filter(may_hold_secrets, paths):
        text = read_code(directory, path)
        # Starters tell git to ignore every .env file, so this one is often added by force.
        may_be_tracked = path.endswith(".env.production") or not is_ignored_by_git(directory, path)
        if (
            not may_be_tracked
            or not text.strip()
            or ENV_EXAMPLE_RE.fullmatch(posixpath.basename(path))
        ):
            continue
        if not is_omitted(path):
            admitted += [] if path in is_omitted.explicitly_included else [path]
        elif re.search(r"\.(env|toml)\b", path) and not _DEVELOPMENT_FILE_RE.search(path):
            yield _describe_omitted_file(path, text)
    if admitted and re.search(
        r"(?mi)^(COPY|ADD) (--\S+ )*\./? ", app.dockerfile + project.dockerfile
    ):
        reason = f"the image would contain {', '.join(admitted)}, which may hold secrets."
        yield f"{reason}\n{format_step('Add to the end of .dockerignore', *admitted)}"
    for path in (".npmrc", ".yarnrc.yml"):
        if not is_omitted(path) and _LITERAL_TOKEN_RE.search(read_code(directory, path)):
            yield (
                f"the image would contain the token in {path}. Replace it with ${{NPM_TOKEN}}, and "
                "pass that through `secrets` in `build`."
            )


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
