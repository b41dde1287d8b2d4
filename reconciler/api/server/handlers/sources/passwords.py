"""Validate the password in front of an environment or of previews, and its open paths."""

from __future__ import annotations

from collections.abc import Iterable

from msgspec.structs import replace

from reconciler.edge.envoy.path_matching import normalize_route_path
from reconciler.errors import Unprocessable
from reconciler.fsm.preview_copies import list_previews_with_copies
from reconciler.fsm.secret_encryption import generated_secret_names
from reconciler.fsm.source_passwords import find_preview_password
from reconciler.fsm.state import State
from reconciler.fsm.state_records import PreviewSettings, Source
from reconciler.language.routes import url_path_error

MAX_OPEN_PATHS = 20
"""Each open path adds a route to every host that the password protects."""


def with_validated_password(state: State, source: Source) -> Source:
    """Return the source with normalized open paths. Raises Unprocessable for invalid settings."""
    if not (source.auth or source.auth_except):
        return source
    if not source.environment:
        raise Unprocessable(
            f"--auth and --auth-except apply only to an environment, and source {source.name} is "
            "not one",
            hint="set `auth` in the manifest's routes, or protect only its previews with: "
            f"mill git previews {source.name} --auth SECRET",
        )
    subject = f"source {source.name}"
    current = state.sources.get(source.name)
    if source.auth and (current is None or current.auth != source.auth):
        check_password_secret(state, source.auth, subject)
    paths = validate_open_paths(source.auth_except, subject, has_password=bool(source.auth))
    return replace(source, auth_except=paths)


def check_copies_have_password(state: State, source: Source, previews: PreviewSettings) -> None:
    """Raise Unprocessable if the desired settings of a source and its previews copy data without a
    password, or take the password off an existing copy.
    """
    name = source.name
    if previews.auth or source.auth:
        return
    had_password = name in state.previews and find_preview_password(state, name).secret
    if had_password and (copies := list_previews_with_copies(state, name)):
        raise Unprocessable(
            f"cannot remove the password of the previews of {name}: it protects the copied data "
            f"of {', '.join(copies)}",
            hint=f"first run mill git previews {name} --volumes empty, and then mill git remove "
            "for each of these previews",
        )
    if previews.copies_data:
        raise Unprocessable(
            f"the previews of {name} cannot start from backups without a password: anyone could "
            "read the copied data",
            hint=f"pass --auth SECRET or --volumes empty to: mill git previews {name}",
        )


def check_password_secret(state: State, secret: str, subject: str) -> None:
    """Raise Unprocessable unless a user has set the secret."""
    if secret not in state.secrets.keys() - generated_secret_names(state):
        raise Unprocessable(
            f"cannot protect {subject}: secret {secret[:80]!r} does not exist or is an internal "
            "key",
            hint="create one first: printf 'USER:PASSWORD' | mill secret set NAME",
        )


def validate_open_paths(
    paths: Iterable[str], subject: str, *, has_password: bool
) -> tuple[str, ...]:
    """Return sorted paths without a final slash. Raises Unprocessable if they are invalid."""
    unique = sorted(set(paths))
    if unique and not has_password:
        raise Unprocessable(
            f"cannot exempt paths from the password of {subject}: there is no password",
            hint="set one with --auth SECRET, or omit --auth-except",
        )
    if len(unique) > MAX_OPEN_PATHS:
        raise Unprocessable(
            f"cannot exempt {len(unique)} paths from the password of {subject}",
            hint=f"name at most {MAX_OPEN_PATHS}; a path also covers every path below it",
        )
    for path in unique:
        if error := url_path_error(path):
            raise Unprocessable(
                f"invalid open path {path[:80]!r} of {subject}: it {error[0]}",
                hint=error[1] or "use a path such as /hooks",
            )
        if normalize_route_path(path) == "/":
            raise Unprocessable(
                f"invalid open path {path[:80]!r} of {subject}: it would open every path",
                hint="use a path such as /hooks, or remove the password with --auth ''",
            )
    return tuple(sorted({path.rstrip("/") for path in unique}))
