"""Write `.mill` text in the layout of `mill fmt`, and track the names, secrets and services of an
import.
"""

from __future__ import annotations

import re
import shlex
import textwrap
from collections.abc import Callable, Iterable, Iterator, Mapping
from decimal import Decimal
from typing import Literal, NamedTuple, assert_never

import msgspec

from reconciler.importers.yaml_loader import (
    ProjectFiles,
    YamlMapping,
    YamlNode,
    YamlScalar,
    as_sequence,
    as_string_list,
    first_scalar,
    scalar_text,
)
from reconciler.language.formatter import format_manifest
from reconciler.language.known_images import KnownImage, find_third_party_image
from reconciler.language.project_settings import ProjectSettings
from reconciler.language.shared_limits_and_parsers import MAX_REPLICAS, NAME_RE

OutputValue = str | int | Decimal | bool | tuple[str, ...] | list[str]
ServerVerdict = Literal["yes", "no", "unknown"]

TODO_PREFIX = "TODO: "
_MODELINE = "# vim: ft=hcl\n"
_COMMENT_WIDTH = 96
_BARE_NAME_RE = re.compile(r"[A-Za-z_][A-Za-z0-9_-]*")
_ESCAPES = {"\\": "\\\\", '"': '\\"', "\n": "\\n", "\r": "\\r", "\t": "\\t"}


class ManifestOutputBlock(msgspec.Struct):
    """A manifest block to be written. `notes` are comments placed at the top of its body."""

    kind: str
    label: str = ""
    attributes: dict[str, OutputValue] = msgspec.field(default_factory=dict)
    blocks: list[ManifestOutputBlock] = msgspec.field(default_factory=list)
    notes: list[str] = msgspec.field(default_factory=list)
    above: dict[str, list[str]] = msgspec.field(default_factory=dict)
    """Comments to write above an attribute, keyed by the attribute's name."""
    causes: dict[str, str] = msgspec.field(default_factory=dict)
    """The causes of TODOs, by their text."""

    def add_comment(self, text: str, above: str = "") -> None:
        """Add a comment above the attribute `above`, or at the top of the block. Duplicates are
        ignored.
        """
        notes = self.above.setdefault(above, []) if above else self.notes
        if text not in notes:
            notes.append(text)

    def add_todo(self, text: str, above: str = "", *, cause: str = "") -> None:
        """Add a TODO comment for something that the user must do.

        An import keeps only the first of the TODOs that services have for one `cause`.
        """
        self.add_comment(TODO_PREFIX + text, above)
        if cause:
            self.causes[TODO_PREFIX + text] = cause

    def rewrite_strings(self, rewrite: Callable[[str], str]) -> None:
        """Apply `rewrite` to each string attribute of this block and the blocks in it."""
        for name, value in self.attributes.items():
            if isinstance(value, str):
                self.attributes[name] = rewrite(value)
        for block in self.blocks:
            block.rewrite_strings(rewrite)


def render_manifest(blocks: list[ManifestOutputBlock], header: list[str], project: str = "") -> str:
    """Render blocks as a formatted manifest file, with the `header` comments at the top."""
    lines = [*_render_comments(header, 0), ""] if header else []
    lines += [f"project = {format_literal(project)}", ""] if project else []
    for block in blocks:
        lines += [*_render_block(block, 0), ""]
    return format_manifest("\n".join(lines))


def join_manifest_parts(*parts: str) -> str:
    """Return rendered parts as one file, whose first line makes editors highlight it as HCL."""
    return _MODELINE + "\n".join(part.removeprefix(_MODELINE) for part in parts)


def format_literal(value: OutputValue) -> str:
    """Format a value in manifest syntax."""
    match value:
        case bool():
            return "true" if value else "false"
        case int() | Decimal():
            return str(value)
        case str():
            return _format_string(value)
        case tuple() | list():
            return f"[{', '.join(_format_string(item) for item in value)}]"
        case _:
            assert_never(value)


def generated_secret_block(name: str, chars: int) -> ManifestOutputBlock:
    """Return the `secret` block that makes the cluster generate a random value."""
    return ManifestOutputBlock("secret", name, {"generate": chars})


def _render_block(block: ManifestOutputBlock, depth: int) -> list[str]:
    indent = "  " * depth
    label = f" {_format_string(block.label)}" if block.label else ""
    lines = [f"{indent}{block.kind}{label} {{", *_render_comments(block.notes, depth + 1)]
    for name, value in block.attributes.items():
        lines += _render_comments(block.above.get(name, []), depth + 1)
        key = name if _BARE_NAME_RE.fullmatch(name) else f'"{name}"'
        heredoc = _format_heredoc(value) if name == "content" and isinstance(value, str) else ""
        lines.append(f"{indent}  {key} = {heredoc or format_literal(value)}")
    for child in block.blocks:
        if depth == 0:
            lines.append("")
        lines += _render_block(child, depth + 1)
    return [*lines, f"{indent}}}"]


def _render_comments(notes: list[str], depth: int) -> list[str]:
    """Render wrapped comments. Indented lines are meant to be copied, so they are not wrapped."""
    indent = "  " * depth
    lines = []
    for note in notes:
        for index, line in enumerate(
            replace_unprintable(replace_placeholders_with_readable_text(note)).split("\n")
        ):
            if line.startswith("  ") or not line:
                lines.append(f"{indent}# {line}".rstrip())
                continue
            lines += textwrap.wrap(
                line,
                _COMMENT_WIDTH,
                initial_indent=f"{indent}# ",
                break_long_words=False,
                subsequent_indent=f"{indent}#   " if index == 0 else f"{indent}# ",
                break_on_hyphens=False,
            )
    return lines


def replace_unprintable(text: str) -> str:
    """Replace unprintable characters with spaces; a manifest may not contain them, even in
    comments.
    """
    return "".join(char if char == "\n" or char.isprintable() else " " for char in text)


def _format_heredoc(text: str) -> str:
    """Format multi-line text as a heredoc, or return "" if it needs a quoted string."""
    lines = text.split("\n")
    is_printable = all(
        char.isprintable() or char == "\t"
        for line in lines
        for char in PLACEHOLDER_RE.sub("", line).replace("\t", "")
    )
    if (
        len(lines) < 3
        or lines[-1]
        or "END" in (line.strip() for line in lines)
        or not is_printable
        or re.search(rf"\$(?=[${PLACEHOLDER_START}])|%(?=%)", text)
    ):
        return ""
    body = (
        text.replace("${", "$${")
        .replace("%{", "%%{")
        .replace(PLACEHOLDER_START, "${")
        .replace(PLACEHOLDER_END, "}")
    )
    return f"<<END\n{body}END"


def _format_string(text: str) -> str:
    """Format a quoted string, escaping literal `${` and turning placeholders into references."""
    parts = []
    for offset, char in enumerate(text):
        next_char = text[offset + 1 : offset + 2]
        if char in _ESCAPES:
            parts.append(_ESCAPES[char])
        elif char == PLACEHOLDER_START:
            parts.append("${")
        elif char == PLACEHOLDER_END:
            parts.append("}")
        elif char in "$%" and next_char == "{":
            parts.append(char * 2)
        elif (char == "$" and next_char in (PLACEHOLDER_START, "$")) or not char.isprintable():
            parts.append(f"\\u{ord(char):04x}" if ord(char) < 0x10000 else f"\\U{ord(char):08x}")
        else:
            parts.append(char)
    return f'"{"".join(parts)}"'


# Mapping other tools' names to mill names, which are also host names.


_MAX_NAME_CHARS = 40


def to_valid_mill_name(name: str, existing: Iterable[str] = ()) -> str:
    """Convert a name to the closest valid mill name that is not in `existing`."""
    slug = re.sub(r"[^a-z0-9]+", "-", name.lower()).strip("-") or "service"
    if not slug[0].isalpha():
        slug = f"s-{slug}"
    slug = slug[:_MAX_NAME_CHARS].strip("-")
    used = set(existing)
    candidate = slug
    number = 2
    while candidate in used:
        suffix = f"-{number}"
        candidate = slug[: _MAX_NAME_CHARS - len(suffix)].strip("-") + suffix
        number += 1
    assert NAME_RE.fullmatch(candidate), candidate
    return candidate


_HOST_PATTERN = r"[A-Za-z0-9](?:[\w.-]*\w)?"
_HOST_MENTION_RE = re.compile(
    # scheme://user:password@HOST; the part before `@` is not a host
    rf"://(?:[^\s/?#'\"]*@|(?![^\s/?#'\"]*@))(?P<url>{_HOST_PATTERN})(?=[:/?#,;\s'\"()\[\]{{}}|\\]|$)"
    # HOST:PORT, but not image:16, image:9999-alpine, nor user:1234@
    rf"|(?<![\w./-])(?P<before>{_HOST_PATTERN}):(?P<port>\d{{3,5}}|2[1-5]|53|8\d)(?![\w@-]|\.\d)"
    # host=HOST;dbname=…, --db-host HOST, proxy.server: HOST, nc -z HOST 5432, --replicaof HOST 6379
    rf"|(?:(?i:host|hostname|hostaddr|server|addr|address|data source)['\"]?\s*[=:]\s*"
    rf"|(?:^|\s)-(?:h|-?[\w.-]*(?:host|hostname|server|addr|address))\s+|\bserver\s+(?=[\w.-]+;)"
    rf"|\b(?:replicaof|slaveof)\s+|\b(?:nc|ncat|telnet)\s+(?:-\S+\s+(?:\d+\s+)?)*)['\"]?"
    rf"(?P<said>{_HOST_PATTERN})(?=[;,&\s'\")\]}}]|$)"
)
_PORT_SUFFIX_RE = re.compile(r":(\d{2,5})(?!\d)")
_NON_ADDRESS_VARIABLE_RE = re.compile(
    r"(?i)(image|tag|version|user|owner|login|auth|credentials?|[ug]id)s?$"
)
"""In a variable with such a name, `postgres:999` is not a host and port."""
_HOST_VARIABLE_RE = re.compile(
    r"(?i)(host|hostname|host_name|server|addr|address|endpoint|broker|url|uri)(e?s)?[_.-]?\d*$"
)
_HOST_LIST_ITEM_RE = re.compile(rf"(?:(?<=^)|(?<=[,;\s])){_HOST_PATTERN}(?=[,;\s]|$)")


class HostnameMap:
    """Maps the host names that services use for each other in the original tool to mill service
    names.
    """

    def __init__(self, by_name: Mapping[str, str] | None = None) -> None:
        self.by_name = dict(by_name or {})
        self.derived: Mapping[str, str] = {}
        """Names that no image has built in, so they are rewritten but never become aliases."""

    def add(self, hostname: str, name: str) -> None:
        """Map `hostname` to the service `name`, unless it is already mapped."""
        if re.fullmatch(_HOST_PATTERN, hostname):
            self.by_name.setdefault(hostname, name)

    def with_compose_link_aliases(self, links: Mapping[str, str]) -> HostnameMap:
        """Return a map that also includes the derived names and one service's `links` aliases."""
        if not links and not self.derived:
            return self
        return HostnameMap({**self.derived, **self.by_name, **links})

    def rewrite_hostnames(self, text: str, variable: str = "") -> str:
        """Replace the original tool's host names in `text` with the corresponding mill service
        names.

        A matching word outside a host position is kept, since it may be a user, database or
        program. A bare word counts as a host only if the name of its `variable` indicates one.
        """
        if not any(old in text for old, new in self.by_name.items() if old != new):
            return text
        parts = []
        offset = 0
        for start, end, _ in sorted(_find_host_mentions(text, variable)):
            if start >= offset:
                parts += [text[offset:start], self.by_name.get(text[start:end], text[start:end])]
                offset = end
        return "".join(parts) + text[offset:]

    def find_renamed_hosts(self, text: str) -> list[tuple[str, str]]:
        """Return (old name, new name) for each host in `text` that the import renames."""
        mentioned = {text[start:end] for start, end, _ in _find_host_mentions(text)}
        return [
            (old, new)
            for old, new in sorted(self.by_name.items())
            if old != new and old in mentioned
        ]

    def find_unknown_hosts(self, text: str, variable: str = "") -> Iterator[str]:
        """Yield each host in `text` that belongs to no service."""
        hosts = (text[start:end] for start, end, _ in _find_host_mentions(text, variable))
        known = {*self.by_name, *self.by_name.values()}
        return (host for host in hosts if host not in known)

    def find_service_references(self, text: str, variable: str = "") -> Iterator[tuple[str, int]]:
        """Yield (service, port) for each known host in `text`. The port is 0 if none is given."""
        for start, end, port in _find_host_mentions(text, variable):
            if (host := text[start:end]) in self.by_name and port < 65536:
                yield self.by_name[host], port


def _find_host_mentions(text: str, variable: str = "") -> Iterator[tuple[int, int, int]]:
    """Yield (start, end, port) for each host name in `text`. The port is 0 if none is given."""
    for match in _HOST_MENTION_RE.finditer(text):
        kind = match.lastgroup if match.lastgroup != "port" else "before"
        assert kind is not None
        if kind == "before" and variable and _NON_ADDRESS_VARIABLE_RE.search(variable):
            continue
        port = _PORT_SUFFIX_RE.match(text, match.end(kind))
        yield *match.span(kind), int(port[1]) if port else 0
    if variable and _HOST_VARIABLE_RE.search(variable):
        yield from ((*match.span(), 0) for match in _HOST_LIST_ITEM_RE.finditer(text))


# Detecting secrets by name, and replacing them with placeholders until the output is written.
#
# A placeholder is `secret(NAME)` or `var.NAME` between two private-use characters that do not occur
# in real files. Strings can therefore be split, joined and matched as usual, without containing any
# secret value.


PLACEHOLDER_START = "\U000f0000"
PLACEHOLDER_END = "\U000f0001"
PLACEHOLDER_RE = re.compile(f"{PLACEHOLDER_START}([^{PLACEHOLDER_END}]*){PLACEHOLDER_END}")
SECRET_PLACEHOLDER_RE = re.compile(
    rf"{PLACEHOLDER_START}secret\(([^{PLACEHOLDER_END}]*)\){PLACEHOLDER_END}"
)

_NAME_WORD_RE = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+|[0-9]+")
_SECRET_WORDS = frozenset(
    {
        "password",
        "passwd",
        "passphrase",
        "pass",
        "pw",
        "pwd",
        "secret",
        "secrets",
        "credential",
        "credentials",
    }
)
"""Words that indicate a secret anywhere in a variable's name."""
_SECRET_SUFFIXES = frozenset(
    {
        "token",
        "tokens",
        "key",
        "keys",
        "salt",
        "auth",
        "cookie",
        "pin",
        "dsn",
        "license",
        "licence",
        "apikey",
        "jwt",
        "seed",
    }
)
"""Words that indicate a secret at the end of a name, ignoring trailing numbers."""
_NON_SECRET_SUFFIXES = frozenset(
    {
        "file",
        "path",
        "dir",
        "url",
        "uri",
        "host",
        "port",
        "user",
        "username",
        "name",
        "id",
        "method",
        "type",
        "header",
        "ttl",
        "expiry",
        "expires",
        "expiration",
        "expire",
        "lifetime",
        "days",
        "hours",
        "minutes",
        "seconds",
        "length",
        "min",
        "max",
        "size",
        "algorithm",
        "alg",
        "enabled",
        "disabled",
        "required",
        "policy",
        "rounds",
        "iterations",
        "issuer",
        "audience",
        "login",
        "public",
        "count",
        "limit",
        "endpoint",
        "store",
        "provider",
    }
)
"""Final words that indicate a setting related to a secret, rather than the secret itself."""
_NON_SECRET_VALUES = frozenset(
    {"", "true", "false", "yes", "no", "on", "off", "none", "null", "0", "1"}
)
_FILE_PATH_RE = re.compile(
    r"(\.{1,2}|/[a-z_-]{2,})(/[\w.@-]+)+/?|/[\w.-]+\.(key|pem|crt|json|txt)|sqlite3?:\S+", re.ASCII
)
"""A file's path. A random value in base64 may also start with a slash, but hardly with a word."""

_CONNECTION_VARIABLE_RE = re.compile(
    r"(?i)(database|db|redis|mongo(db)?|postgres(ql)?|mysql|maria(db)?|amqp"
    r"|rabbit(mq)?|broker|celery|queue|cache|smtp|mail(er)?|sentry).*(url|uri|dsn)$"
    r"|connection_?string|(^|_)dsn$"
)
"""Names of variables that hold a database URL or DSN, which usually includes a password."""

_URL_PASSWORD_RE = re.compile(
    r"(?P<before>[A-Za-z][\w+.-]*://[^\s:/?#@]*:)(?P<value>[^\s/@]+)(?=@)"
)
_CONNECTION_PASSWORD_RE = re.compile(
    r"(?i)(?P<before>(?:^|[;\s])(?:password|pwd|accountkey|sharedaccesskey)\s*=\s*)"
    r"(?P<value>[^;\s]+)"
)
_QUERY_SECRET_RE = re.compile(
    r"(?i)(?P<before>[?&][\w-]*(?:password|secret|secret_?key|api_?key|token)=)"
    r"(?P<value>[^&#\s'\"{]+)"
)
_PASSWORD_OPTION_RE = re.compile(
    r"(?i)(?P<before>(?<![\w-])--?(?!no-)[\w.-]*(?:pass|password|passwd|masterauth"
    r"|secret|token|api-?key)(?:=|\s+))(?P<value>[^\s'\"-][^\s'\"]*)"
)
_MYSQL_PASSWORD_RE = re.compile(r"(?P<before>\bmysql(?:admin|dump)?\b.*?\s-p)(?P<value>[^\s'\"$]+)")
_AUTHORIZATION_HEADER_RE = re.compile(
    r"(?i)(?P<before>authorization:\s*(?:bearer|basic)\s+)(?P<value>[^\s'\"]+)"
)
_YAML_PASSWORD_RE = re.compile(
    r"(?im)(?P<before>^[ \t]*\w*(?:password|secret|(?:secret|api|hmac)_key): +['\"]?)"
    r"(?P<value>[^\s'\"{|>][^\s'\"]*)(?=['\"]?[ \t]*$)"
)
_MINIO_ALIAS_RE = re.compile(
    r"(?P<before>\bmc (?:alias set|config host add) \S+ https?://\S+ \S+ )(?P<value>[^\s'\";&]+)"
)
_EMBEDDED_SECRET_PATTERNS = (
    _QUERY_SECRET_RE,
    _YAML_PASSWORD_RE,
    _MINIO_ALIAS_RE,
    _URL_PASSWORD_RE,
    _CONNECTION_PASSWORD_RE,
    _PASSWORD_OPTION_RE,
    _MYSQL_PASSWORD_RE,
    _AUTHORIZATION_HEADER_RE,
)


def looks_like_secret_variable(name: str, value: str | None = None) -> bool:
    """Return True if a variable's name indicates a secret, unless `value` is trivial, such as
    "true", or a path.
    """
    if value is not None and (
        value.strip(" \t\n\"'").lower() in _NON_SECRET_VALUES or _FILE_PATH_RE.fullmatch(value)
    ):
        return False
    name_parts = [part.lower() for part in _NAME_WORD_RE.findall(name)]
    while name_parts and (name_parts[-1].isdecimal() or name_parts[-1] == "v"):  # KEY_2, KEY_V2
        name_parts.pop()
    if (
        not name_parts
        or name_parts == ["pwd"]
        or name_parts[-1] in _NON_SECRET_SUFFIXES
        or "public" in name_parts
    ):
        return False
    return bool(_SECRET_WORDS & {*name_parts}) or name_parts[-1] in _SECRET_SUFFIXES


def contains_password(text: str) -> bool:
    """Return True if a text has a password in a URL or in a connection string."""
    return bool(_URL_PASSWORD_RE.search(text) or _CONNECTION_PASSWORD_RE.search(text))


def may_be_secret_variable(name: str) -> bool:
    """Return True if a variable with an unknown value should be treated as a secret."""
    return looks_like_secret_variable(name) or is_connection_string_variable(name)


def is_connection_string_variable(name: str) -> bool:
    """Return True if a variable's name indicates the address of a database or similar service."""
    return _CONNECTION_VARIABLE_RE.search(name) is not None


class ImportedSecret(msgspec.Struct, frozen=True):
    """A secret found during an import, which the user must store in the cluster before deploying.

    `value` is None if the files do not contain it, `origin` says where it came from, and `file`
    names a file whose whole content is the secret. With `generated_chars`, the cluster generates a
    value of that length instead. `variable` is the Compose variable that it stands for, if any.
    """

    name: str
    value: str | None
    origin: str
    file: str = ""
    generated_chars: int = 0
    variable: str = ""

    @property
    def secret_set_command(self) -> str:
        """The shell command that stores this secret in the cluster."""
        command = f"mill secret set {self.name}"
        return (
            f"{command} < {shlex.quote(self.file)}" if self.file else f"{command}   # {self.origin}"
        )


class SecretOrigin(NamedTuple):
    """Where a value was written. `column` tells the values on one line apart."""

    location: str
    column: int = 0


class SecretCollector:
    """Collects the secrets found during an import, and creates the placeholders that replace their
    values.

    Each origin becomes one secret, however many services use it: a Compose variable, a name in an
    env file, or a YAML node. `secret_merging` later joins the origins that must stay equal.
    """

    def __init__(self) -> None:
        self.by_name: dict[str, ImportedSecret] = {}
        self._by_origin: dict[tuple[object, ...], str] = {}

    def placeholder_for_variable(
        self, owner: str, name: str, value: str | None, *, is_default: bool = False
    ) -> str:
        """Register a Compose variable `${NAME}` as a secret, and return a placeholder that refers
        to it.

        `value` is None if it is unknown. It is from `.env`, unless `is_default` is set. All uses
        of a variable share one secret, which has the value of the first.
        """
        if value is not None and PLACEHOLDER_RE.search(value):
            return value
        origin = f"${{{name}}}" if value is None or is_default else f"{name} in .env"
        secret = ImportedSecret(name, value, origin, variable=name)
        return secret_placeholder(self._register(owner, secret, (name,)))

    def placeholder_for_random_variable(self, owner: str, name: str, chars: int, hint: str) -> str:
        """Register a variable that needs a random value as a secret, and return its placeholder.

        The cluster generates `chars` characters. If that is 0, `hint` says how to create the value.
        """
        secret = ImportedSecret(name, None, f"${{{name}}}: {hint}", generated_chars=chars)
        return secret_placeholder(self._register(owner, secret, (name,)))

    def placeholder_for_value(
        self, owner: str, variable: str, value: str | None, origin: SecretOrigin
    ) -> str:
        """Register a service's variable as a secret, and return a placeholder to write instead of
        its value.

        `owner` is the name of the service.
        """
        if value is not None and PLACEHOLDER_RE.search(value):
            return value
        secret = ImportedSecret(variable, value, origin.location)
        return secret_placeholder(self._register(owner, secret, (origin, variable, value)))

    def declare_secret(self, name: str, origin: str) -> None:
        """Register a secret that the user must set, without creating a placeholder for it.

        This is for secrets that an attribute such as `registry_auth` refers to by name.
        """
        self.by_name.setdefault(name, ImportedSecret(name, None, origin))

    def placeholder_for_file(self, owner: str, name: str, file: str) -> str:
        """Register a file's content as a secret, and return its placeholder."""
        secret = ImportedSecret(name, None, file, file)
        return secret_placeholder(self._register(owner, secret, (file,)))

    def extract_passwords(self, owner: str, text: str, origin: SecretOrigin) -> str:
        """Replace passwords in URLs, connection strings and command options with secret
        placeholders.
        """
        for pattern in _EMBEDDED_SECRET_PATTERNS:
            text = pattern.sub(
                lambda match: match["before"] + self._replace_password(owner, match, origin), text
            )
        return text

    def _replace_password(self, owner: str, match: re.Match[str], origin: SecretOrigin) -> str:
        value = match["value"]
        if (
            PLACEHOLDER_START in value
            or value.startswith("$")
            or value.lower() in _NON_SECRET_VALUES
            or _FILE_PATH_RE.fullmatch(value)
        ):
            return value
        return self.placeholder_for_value(owner, "password", value, origin)

    def _register(self, owner: str, secret: ImportedSecret, key: tuple[object, ...]) -> str:
        """Return the name of the secret for the origin `key`. If it is new, add `secret` under a
        unique name that starts with `owner`.
        """
        if key in self._by_origin:
            return self._by_origin[key]
        slug = re.sub(r"[^a-z0-9]+", "-", secret.name.lower()).strip("-") or "secret"
        slug = slug.removeprefix(f"{owner}-") or slug
        base_name = name = f"{owner}.{slug}"[:120]
        number = 2
        while name in self.by_name:
            name = f"{base_name}-{number}"
            number += 1
        self.by_name[name] = msgspec.structs.replace(secret, name=name)
        self._by_origin[key] = name
        return name


def secret_placeholder(name: str) -> str:
    """Return a marker string that becomes `${secret(NAME)}` when the manifest is written."""
    return f"{PLACEHOLDER_START}secret({name}){PLACEHOLDER_END}"


def variable_placeholder(name: str) -> str:
    """Return a marker string that becomes `${var.NAME}` when the manifest is written."""
    return f"{PLACEHOLDER_START}var.{name}{PLACEHOLDER_END}"


def replace_placeholders_with_readable_text(text: str) -> str:
    """Replace the importer's internal reference markers with readable text, for use in a comment.

    Each placeholder becomes `${secret(NAME)}` or `${var.NAME}`.
    """
    return PLACEHOLDER_RE.sub(r"${\1}", text)


# The options and the result of an import.


class ImportOptions(msgspec.Struct, frozen=True):
    """The user's options for an import.

    `domain`: the parent domain for routes without a host. `profiles`: the Compose profiles to
    include. `prefix`: prepended to every name, since names are cluster-wide. `folder`: the imported
    file's directory relative to the manifest, or "" if they are the same. `project`: the default
    Compose project name, taken from the directory. `mill_project`: the manifest's project; "" for
    none, and None to name it after the stack unless there is a prefix.
    """

    domain: str = "example.com"
    profiles: frozenset[str] = frozenset()
    prefix: str = ""
    folder: str = ""
    project: str = ""
    mill_project: str | None = None
    adjust_block: Callable[[ManifestOutputBlock], None] | None = None
    """Changes each converted service or task before it is written."""
    development: Literal["convert", "hide", "omit"] = "convert"
    """What becomes of a Compose file for development: all is converted; all is converted, but
    nothing is public; or only its backing services are converted, and nothing is public. Unless it
    is "convert", no database console or mail catcher of any file is public.
    """


class OmittedService(NamedTuple):
    """A service of a Compose file for development that was not converted.

    `reason` is a predicate. If the service runs the app, `context` is the directory of its code and
    `variables` its environment. `code_mounts` maps its mounted directories of code to their
    targets, and `port` is its only published container port, or 0.
    """

    name: str
    reason: str
    context: str
    variables: Mapping[str, str]
    code_mounts: Mapping[str, str]
    port: int
    missing_env_files: tuple[str, ...]


class ImportResult(msgspec.Struct, frozen=True):
    """The result of an import: the `.mill` text, the secrets to set before deploying, and the
    skipped services.
    """

    text: str
    secrets: tuple[ImportedSecret, ...] = ()
    service_count: int = 0
    task_count: int = 0
    skipped: tuple[str, ...] = msgspec.field(default=())
    reservations: str = ""
    """What the services reserve in total, such as `0.5 cores, 768M of memory`."""
    omitted: tuple[OmittedService, ...] = ()

    @property
    def todo_count(self) -> int:
        """The number of TODO comments in the generated text."""
        return self.text.count(f"# {TODO_PREFIX}")


def render_secrets_script(secrets: tuple[ImportedSecret, ...]) -> str:
    """Return a shell script that sets every secret whose value is in the imported files."""
    lines = [
        "#!/bin/sh",
        "# Contains passwords in plain text: run it once, then delete it.",
        "set -e",
    ]
    for secret in secrets:
        if secret.value is None:
            lines.append(
                secret.secret_set_command if secret.file else f"# {secret.secret_set_command}"
            )
        else:
            lines.append(f"printf %s {shlex.quote(secret.value)} | mill secret set {secret.name} -")
    return "\n".join(lines) + "\n"


def secret_setup_comments(secrets: tuple[ImportedSecret, ...]) -> list[str]:
    """Return the header comment that lists the commands for setting the secrets."""
    if not secrets:
        return []
    lines = ["Set these secrets before the first deploy (each command prompts for the value):"]
    lines += [f"  {secret.secret_set_command}" for secret in secrets]
    return ["\n".join(lines)]


# The state of a Compose project and its services during conversion.


class ProjectImportContext(msgspec.Struct):
    """The state shared by all services while a Compose or Kamal project is converted to a manifest.

    `beside` gives access to the files next to the imported one, and `wishes` holds the user's
    options.
    """

    file: str
    beside: ProjectFiles
    wishes: ImportOptions
    secrets: SecretCollector = msgspec.field(default_factory=SecretCollector)
    hosts: HostnameMap = msgspec.field(default_factory=HostnameMap)
    given: dict[str, str] = msgspec.field(default_factory=dict)
    """The variables from `.env`."""
    top: dict[str, YamlMapping] = msgspec.field(default_factory=dict)
    """The top-level `volumes`, `configs` and `secrets` sections."""
    volumes: dict[str, str] = msgspec.field(default_factory=dict)
    """Maps Compose volume names to mill volume names."""
    folders: dict[str, str] = msgspec.field(default_factory=dict)
    """Maps host directories to folder names."""
    declared: dict[str, str] = msgspec.field(default_factory=dict)
    """The placeholders of top-level secrets, keyed by their Compose name."""
    tasks: set[str] = msgspec.field(default_factory=set)
    """The names of the services that run to completion, and so become tasks."""
    on_demand: set[str] = msgspec.field(default_factory=set)
    """The tasks that no deploy runs: they were started with `docker compose run`, manually or by
    cron.
    """
    notes: list[str] = msgspec.field(default_factory=list)
    """Comments for the top of the manifest."""
    host_variables: dict[str, str] = msgspec.field(default_factory=dict)
    """The manifest variables that hold the host or the scheme of a route."""
    interpolated: dict[str, set[str]] = msgspec.field(default_factory=dict)
    """The variables that each service's definition refers to, keyed by its mill name."""
    written_directories: set[str] = msgspec.field(default_factory=set)
    """The host directories that some service mounts for writing."""
    names: ProjectSettings = ProjectSettings()
    """The manifest's project, which gives the names for commands in comments."""
    aliases: set[str] = msgspec.field(default_factory=set)
    """The original host names that still resolve, in lower case."""

    def is_alias(self, host: str) -> bool:
        """Return True if an original host name still resolves, although its service was renamed."""
        return host.lower() in self.aliases

    def add_todo(self, text: str) -> None:
        """Add a TODO comment at the top of the manifest."""
        self.notes.append(TODO_PREFIX + text)


class PublicUrl(msgspec.Struct, frozen=True):
    """A public URL that a Coolify or Dokploy template asks to have routed to a container.

    `port` is the container's, or 0 if unknown.
    """

    host: str
    path: str
    port: int


class ImportedService(msgspec.Struct):
    """A Compose or Kamal service that is being converted to a manifest block.

    `name` is its Compose name and `block.label` its mill name. `table` is its interpolated
    definition, and `known` holds the defaults of its image.
    """

    name: str
    table: YamlMapping
    project: ProjectImportContext
    block: ManifestOutputBlock
    known: KnownImage = msgspec.field(default_factory=KnownImage)
    base: str = ""
    """The image used to look up defaults: the service's own, or the base image of its build."""
    runs_image_server: ServerVerdict = "yes"
    """Whether it runs the server of its well-known image, and not a client or cron."""
    ports: list[int] = msgspec.field(default_factory=list)
    """The container's known ports. The first becomes the service's `port`."""
    variables: dict[str, str | None] = msgspec.field(default_factory=dict)
    """The environment from Compose, including env files. Unknown values are None."""
    links: dict[str, str] = msgspec.field(default_factory=dict)
    """Host aliases from `links`, which apply only to this service."""
    public_urls: tuple[PublicUrl, ...] = ()
    used_labels: set[str] = msgspec.field(default_factory=set)
    """The keys of the labels that were converted, in lower case."""
    is_private: bool = False
    """Whether it gets no `route` or `listen`, although the file publishes it."""
    routed_host_ports: list[int] = msgspec.field(default_factory=list)
    """The published ports that a route with a placeholder host replaces."""
    is_own_image: bool = False
    """Whether the team builds the image outside this file, as for a role of Kamal."""

    @property
    def third_party_image(self) -> KnownImage | None:
        """The known app or database that the service runs, or None if it may be the team's own."""
        if self.is_own_image or self.get_yaml_node("build") is not None:
            return None
        return find_third_party_image(self.base)

    @property
    def env(self) -> Mapping[str, OutputValue]:
        """The attributes of the `env` block written so far."""
        return next((block.attributes for block in self.block.blocks if block.kind == "env"), {})

    @property
    def hostname_map(self) -> HostnameMap:
        """The host names by which this service reaches other services."""
        return self.project.hosts.with_compose_link_aliases(self.links)

    @property
    def is_task(self) -> bool:
        """True if the Compose service runs to completion, and therefore becomes a `task` block."""
        return self.name in self.project.tasks

    @property
    def replicas(self) -> int:
        """The number of containers that the service runs."""
        count = self.get_setting_text("deploy", "replicas") or self.get_setting_text("scale")
        return min(int(count), MAX_REPLICAS) if count.isdecimal() else 1

    def yaml_node_location(self, node: YamlNode) -> str:
        """Return a YAML node's location as `FILE:LINE`, for comments."""
        return f"{first_scalar(node).file or self.project.file}:{node.line}"

    def secret_origin(self, node: YamlNode | None) -> SecretOrigin:
        """Return the origin of the secrets in a YAML node."""
        scalar = first_scalar(node)
        if not scalar.file:
            return SecretOrigin(f"{self.project.file}: {self.name}")
        return SecretOrigin(self.yaml_node_location(scalar), scalar.column)

    def get_yaml_node(self, *path: str) -> YamlNode | None:
        """Return the YAML node at a key path such as `deploy`, `resources`, or None if it is
        missing or null.
        """
        node: YamlNode = self.table
        for key in path:
            if not isinstance(node, YamlMapping) or key not in node.entries:
                return None
            node = node.entries[key]
        return None if isinstance(node, YamlScalar) and node.text is None else node

    def get_setting_text(self, *path: str) -> str:
        return scalar_text(self.get_yaml_node(*path))

    def is_setting_enabled(self, *path: str) -> bool:
        """Return True if the value at a key path is `true`, `yes` or `on`."""
        return self.get_setting_text(*path).lower() in {"true", "yes", "on"}

    def get_setting_list(self, *path: str) -> tuple[YamlNode, ...]:
        return as_sequence(self.get_yaml_node(*path))

    def get_setting_strings(self, *path: str) -> list[str]:
        return as_string_list(self.get_yaml_node(*path))

    def get_setting_mapping(self, *path: str) -> dict[str, str | None]:
        """Return the scalar entries of the mapping at a key path in the service's Compose
        definition.

        Lists of `NAME=value` items have already been normalized to mappings.
        """
        node = self.get_yaml_node(*path)
        if not isinstance(node, YamlMapping):
            return {}
        return {
            key: value.text for key, value in node.entries.items() if isinstance(value, YamlScalar)
        }


def scalar_entries(node: YamlMapping) -> dict[str, str]:
    """Return the scalar entries of a YAML mapping as strings, with "" for null."""
    return {
        key: value.text or ""
        for key, value in node.entries.items()
        if isinstance(value, YamlScalar)
    }
