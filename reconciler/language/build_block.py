"""Read image references and the `build` block, which tells the cluster to build an image from a
directory.

The build context is not submitted with the manifest. An entry such as `deploy/app/` among the files
identifies its content (see `reconciler.oci.build_context`), and the builder receives the data
separately.
"""

from __future__ import annotations

import hashlib
import posixpath
import re

import msgspec

from reconciler.language import error_suggestions, value_formatting
from reconciler.language.schema import (
    AttributeSchema,
    BlockContents,
    BlockSchema,
    NestedBlockSchema,
    iter_attributes,
    read_attribute_value,
    read_block,
)
from reconciler.language.source_text_and_errors import DiagnosticError, quote_for_message
from reconciler.language.spec import BuildArg, ImageBuildSpec
from reconciler.language.symbol_table import ManifestReadCursor
from reconciler.language.syntax_tree import Block, SyntaxValue
from reconciler.language.value_parsers import (
    InvalidValueError,
    make_pattern_parser,
    read_printable_line,
    read_source_path,
    read_string,
    read_string_list,
    record_secret_use,
)
from reconciler.net.addresses import is_valid_registry_address
from reconciler.oci.build_context import is_outside_context
from reconciler.oci.image_name_limits import MAX_REPOSITORY_CHARS

BUILT_IMAGE_REPOSITORY = "images.mill/mill.built"
"""The repository for images built by the cluster. It is not a valid service name, so a token scoped
to specific services cannot push to it.
"""

DEFAULT_DOCKERFILE = ImageBuildSpec().dockerfile

_MAX_PATH_CHARS = 200
_BUILD_TAG_CHARS = 16
_BUILD_ARG_NAME_RE = re.compile(r"[A-Za-z_][A-Za-z0-9_]{0,255}")


def build_context_identifier(file: str, context: str) -> str:
    """Return the key that identifies a build context directory among the files submitted with a
    manifest.

    The key is the directory's path, and ends with `/`.
    """
    if is_outside_context(context):
        return posixpath.normpath(posixpath.join(posixpath.dirname(file), context)) + "/"
    return posixpath.join(posixpath.dirname(file), "" if context == "." else f"{context}/") or "./"


def built_image_name(build: ImageBuildSpec) -> str:
    """Derive an image name from the build inputs, so that identical builds share one image."""
    inputs = (
        build.content,
        build.dockerfile,
        build.target,
        [(arg.name, arg.value) for arg in build.args],
        build.secrets,
    )
    inputs_hash = hashlib.sha256(msgspec.msgpack.encode(inputs)).hexdigest()
    return f"{BUILT_IMAGE_REPOSITORY}:{inputs_hash[:_BUILD_TAG_CHARS]}"


def read_context_path(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read the path of the build context, relative to the manifest.

    The code that reads the files checks that the path stays inside the repository.
    """
    return _read_relative_path(cursor, value, "a path relative to this file", '".", "app" or ".."')


def read_dockerfile_path(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read the path of the Dockerfile, relative to the build context."""
    path = _read_relative_path(
        cursor, value, "a path relative to `context`", '"Dockerfile" or "../docker/web.Dockerfile"'
    )
    if posixpath.basename(path) in (".", "..") or read_string(cursor, value).endswith("/"):
        raise InvalidValueError(
            value.start, f"must be a file, not a directory: {quote_for_message(path)}"
        )
    return path


def _read_relative_path(
    cursor: ManifestReadCursor, value: SyntaxValue, expected: str, examples: str
) -> str:
    raw = read_source_path(cursor, value)
    normalized = posixpath.normpath(raw) if raw else "."
    if "\\" in raw:
        raise InvalidValueError(
            value.start,
            f"must use `/` as the path separator: {quote_for_message(raw)}",
            f'write "{raw.replace(chr(92), "/")}"' if len(raw) < 60 else "",
        )
    if normalized.startswith(("/", "~")):
        raise InvalidValueError(
            value.start,
            f"must be {expected}, not {quote_for_message(raw)}",
            f"use a path inside the repository, such as {examples}",
        )
    if len(normalized) > _MAX_PATH_CHARS or not normalized.isprintable():
        raise InvalidValueError(
            value.start, f"must be printable and at most {_MAX_PATH_CHARS} characters"
        )
    return normalized


def _read_build_secrets(cursor: ManifestReadCursor, value: SyntaxValue) -> tuple[str, ...]:
    names = {
        record_secret_use(cursor, name, item) for name, item in read_string_list(cursor, value)
    }
    return tuple(sorted(names))


def _read_build_args(cursor: ManifestReadCursor, block: Block) -> tuple[BuildArg, ...]:
    """Read the values for the Dockerfile's `ARG`s, sorted by name."""
    args: dict[str, BuildArg] = {}
    for item in iter_attributes(cursor, block, 'write NAME = "value"'):
        with cursor.catch_and_record_errors():
            name = item.name.strip('"')
            if not _BUILD_ARG_NAME_RE.fullmatch(name):
                raise DiagnosticError(
                    item.start,
                    f"invalid build argument name {quote_for_message(name)}",
                    "use only letters, digits and `_`",
                )
            if name in args:
                raise DiagnosticError(
                    item.start, f"duplicate build argument `{name}`", "remove one of them"
                )
            args[name] = BuildArg(
                name, read_attribute_value(cursor, item, read_printable_line, '"value"')
            )
    return tuple(args[name] for name in sorted(args))


def _render_build_args(args: tuple[BuildArg, ...]) -> dict[str, str]:
    return {f"args.{arg.name}": arg.value for arg in args}


BUILD_SCHEMA = BlockSchema(
    "`build`",
    {
        "context": AttributeSchema("context", read_context_path, '"app"'),
        "dockerfile": AttributeSchema("dockerfile", read_dockerfile_path, '"web.Dockerfile"'),
        "target": AttributeSchema(
            "target",
            make_pattern_parser(
                r"[A-Za-z0-9][A-Za-z0-9_.-]{0,127}", "the name of a Dockerfile stage"
            ),
            '"web"',
        ),
        "secrets": AttributeSchema(
            "secrets", _read_build_secrets, '["npm"]', value_formatting.format_nonempty_list
        ),
    },
    {"args": NestedBlockSchema("args", _read_build_args, _render_build_args)},
)


def read_build_block(cursor: ManifestReadCursor, block: Block) -> ImageBuildSpec | None:
    """Read a `build` block, or return None if it has errors."""
    cursor.record_field_position("build", block.start)
    errors_before = len(cursor.symbols.diagnostics)
    contents = read_block(cursor.enter_block("build"), block, BUILD_SCHEMA)
    if len(cursor.symbols.diagnostics) > errors_before:
        return None
    path = build_context_identifier(cursor.source.file, str(contents.values.get("context", ".")))
    missing = cursor.symbols.missing_files.get(path)
    if missing is not None:
        raise DiagnosticError(contents.offsets.get("context", block.start), *missing)
    content = cursor.symbols.submitted_files.get(path, b"").decode("ascii", "replace").strip()
    return msgspec.convert({**contents.values, "content": content}, ImageBuildSpec)


def render_build(build: ImageBuildSpec | None) -> dict[str, str]:
    if build is None:
        return {}
    rendered = {
        name: field.formatter(getattr(build, field.spec_field))
        for name, field in BUILD_SCHEMA.attributes.items()
    }
    return {
        f"build.{name}": value
        for name, value in (rendered | _render_build_args(build.args)).items()
    }


def resolve_image_or_build(
    cursor: ManifestReadCursor, block: Block, contents: BlockContents
) -> None:
    """Require exactly one of `image` and `build`, and derive the image name for a build."""
    has_image = contents.has_attribute_or_block("image")
    has_build = contents.has_attribute_or_block("build")
    if not has_image and not has_build:
        kind = "a task" if block.kind == "task" else "a service"
        cursor.report_error(
            DiagnosticError(
                block.start,
                f"{kind} requires `image`",
                "add image = ... to the block, "
                "or build { } if there is a Dockerfile next to this file",
            )
        )
    if has_image and has_build:
        cursor.report_error(
            DiagnosticError(
                contents.offsets["build"],
                "`image` and `build` are mutually exclusive",
                "remove `image` to build the image in the cluster, or remove `build`",
            )
        )
    if has_build and contents.values.pop("follow", None) is not None:
        cursor.report_error(
            DiagnosticError(
                contents.offsets["follow"],
                "`follow` cannot be used with `build`",
                "remove `follow`: the image is built from each commit",
            )
        )
    build = contents.values.get("build")
    if isinstance(build, ImageBuildSpec):
        contents.values["image"] = built_image_name(build)


# The grammar of github.com/distribution/reference, with the registry host optional.
_IMAGE_REFERENCE_RE = re.compile(
    r"(?:(?P<registry>(?:[A-Za-z0-9](?:[A-Za-z0-9-]*[A-Za-z0-9])?"
    r"(?:\.[A-Za-z0-9](?:[A-Za-z0-9-]*[A-Za-z0-9])?)*|\[[0-9a-fA-F:]+\])(?::[0-9]{1,5})?)/)?"
    r"(?P<repository>[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*(?:/[a-z0-9]+(?:(?:\.|_|__|-+)[a-z0-9]+)*)*)"
    r"(?::(?P<tag>[A-Za-z0-9_][A-Za-z0-9_.-]{0,127}))?(?:@(?:sha256:[0-9a-f]{64}|sha512:[0-9a-f]{128}))?"
)
_MAX_IMAGE_CHARS = 512


def is_image_reference(reference: str) -> bool:
    """Return True if the text is a valid image reference."""
    match = _IMAGE_REFERENCE_RE.fullmatch(reference)
    registry = _parse_registry(reference)
    if match is None or registry is None or len(reference) > _MAX_IMAGE_CHARS:
        return False
    repository = match["repository"]
    if not registry and match["registry"] != "localhost":
        repository = f"{match['registry'] or 'library'}/{repository}"
    return len(repository) <= MAX_REPOSITORY_CHARS and repository == repository.lower()


def _parse_registry(reference: str) -> str | None:
    """Return the registry of an image reference: "" for the default registry, None if it is
    invalid.
    """
    match = _IMAGE_REFERENCE_RE.fullmatch(reference)
    registry = (match["registry"] or "") if match else ""
    if not any(char in registry for char in ".:"):
        return ""  # the first component is part of the repository name
    return registry if is_valid_registry_address(registry) else None


def read_image_reference(cursor: ManifestReadCursor, value: SyntaxValue) -> str:
    """Read an image reference, `NAME[:TAG][@DIGEST]`, without normalizing it."""
    reference = read_string(cursor, value)
    if is_image_reference(reference):
        return reference
    hint = "write NAME:TAG, such as registry.example.com/web:v1"
    if _parse_registry(reference) is None:
        registry = reference.partition("/")[0]
        hint = (
            f"check the registry address {registry[:80]}: expected HOST or HOST:PORT, with a "
            "port up to 65535"
        )
    elif reference != reference.strip():
        hint = f"write {error_suggestions.suggest_without_whitespace(reference)}"
    elif "://" in reference:
        hint = "remove the URL scheme: REGISTRY/NAME:TAG"
    elif reference != reference.lower() and _IMAGE_REFERENCE_RE.fullmatch(reference.lower()):
        hint = "write the image name in lower case"
    raise InvalidValueError(
        value.start, f"must be an image reference, not {quote_for_message(reference)}", hint
    )


def split_repository_and_tag(reference: str) -> tuple[str, str] | None:
    """Return an image's repository (without registry) and tag (default `latest`), or None if
    invalid.
    """
    match = _IMAGE_REFERENCE_RE.fullmatch(reference)
    if match is None:
        return None
    first_component = match["registry"] or ""
    has_registry = any(char in first_component for char in ".:") or first_component == "localhost"
    repository = (
        match["repository"]
        if has_registry or not first_component
        else f"{first_component}/{match['repository']}"
    )
    return repository, match["tag"] or "latest"
