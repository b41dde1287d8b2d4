"""Select the cluster for a command. Options take precedence over the environment, and that over the
current context.

Contexts are stored in `~/.config/mill/contexts.toml`, with mode 0600 because they hold tokens.
"""

from __future__ import annotations

import contextlib
import itertools
import os
from collections.abc import Iterator
from dataclasses import dataclass, field, replace
from pathlib import Path

from reconciler.api.address import API_PORT, address_to_base_url
from reconciler.cli.settings import CliSettings
from reconciler.errors import Malformed, MillError, NotFound, Unavailable
from reconciler.util.text import decode_text

_PEM_PREFIX = "-----BEGIN "
_ADDRESS_HINT = "use the form 10.0.0.1:4400 or http://127.0.0.1:4400; separate several with commas"
MACHINE_DATA_DIR = Path("/var/lib/mill")
"""The default data directory of a machine's node."""


@dataclass(frozen=True)
class ClusterContext:
    """The node addresses, token and CA needed to connect to a cluster.

    `ca` is a PEM certificate or the path of one; "" uses the system's trust store. `data` is the
    data directory of this machine's node or `mill dev` cluster, or "" if the cluster is remote.

    If the token is from `mill login --sso`, `sign_on` is the URL of the web UI that issued it, and
    `expires` its end in RFC 3339.
    """

    addresses: tuple[str, ...]
    token: str
    ca: str = ""
    data: str = ""
    sign_on: str = ""
    expires: str = ""

    def with_token(self, token: str) -> ClusterContext:
        """Return the context with a token that overrides its own, unless that is empty."""
        if token in ("", self.token):
            return self
        return replace(self, token=token, sign_on="", expires="")

    def ca_pem(self) -> bytes | None:
        """Return the CA certificate, reading it from its file if needed, or None if none is set."""
        if not self.ca or self.ca.lstrip().startswith(_PEM_PREFIX):
            return self.ca.encode() or None
        try:
            pem = Path(self.ca).expanduser().read_bytes()
        except OSError as error:
            raise Malformed(
                f"cannot read the cluster's CA certificate: {error.strerror}",
                at=self.ca,
                hint="set MILL_CA to a copy of identity/ca.pem from any node's data directory",
            ) from error
        return decode_text(pem, self.ca).encode()

    def __repr__(self) -> str:
        return f"Cluster(addresses={self.addresses!r}, token=***)"


@dataclass
class SavedContexts:
    """The contents of the contexts file: each saved cluster's connection settings by name, and the
    name of the current one ("" for none).
    """

    current: str = ""
    clusters: dict[str, ClusterContext] = field(default_factory=dict)


def contexts_file_path() -> Path:
    """Return the path of the contexts file. It is under XDG_CONFIG_HOME, unless a file exists only
    in ~/.config.
    """
    default_path = Path.home() / ".config" / "mill" / "contexts.toml"
    config_home = os.environ.get("XDG_CONFIG_HOME", "")
    if not config_home.startswith("/"):  # the XDG specification says to ignore relative paths
        return default_path
    xdg_path = Path(config_home) / "mill" / "contexts.toml"
    return default_path if default_path.exists() and not xdg_path.exists() else xdg_path


def resolve_cluster_context(settings: CliSettings) -> ClusterContext:
    """Return the cluster selected by the options, the environment or the current context."""
    address = settings.address or ("" if settings.context else os.environ.get("MILL_ADDRESS", ""))
    token = _validate_token(
        settings.token or ("" if settings.context else os.environ.get("MILL_TOKEN", ""))
    )
    ca = os.environ.get("MILL_CA", "")
    if address and token and not _uses_tls(_parse_addresses(address)):
        return ClusterContext(_parse_addresses(address), token)
    saved = load_contexts()
    if settings.context:
        cluster = _lookup_context(saved, settings.context)
        return replace(
            cluster.with_token(token),
            addresses=_parse_addresses(address) or cluster.addresses,
            ca=cluster.ca or ca,
        )
    if address:
        matching = _find_context_by_address(saved, _parse_addresses(address)) or ClusterContext(
            (), ""
        )
        return replace(
            matching.with_token(token), addresses=_parse_addresses(address), ca=matching.ca or ca
        )
    if saved.current:
        cluster = _lookup_context(saved, saved.current)
        return replace(cluster.with_token(token), ca=cluster.ca or ca)
    raise Unavailable("no cluster is selected", hint=_no_cluster_hint(saved))


def _no_cluster_hint(saved: SavedContexts) -> str:
    if saved.clusters:
        return f"select one with --context: {', '.join(sorted(saved.clusters))}"
    if MACHINE_DATA_DIR.is_dir():
        return (
            "this machine is a node: run the command as the user who ran mill init or mill "
            "join, or specify a cluster with --address and --token"
        )
    return "start one with mill dev or mill init, or specify one with --address and --token"


def load_contexts() -> SavedContexts:
    """Load the saved contexts, which are empty if the file does not exist."""
    import tomllib

    text = ""
    try:
        text = decode_text(contexts_file_path().read_bytes(), str(contexts_file_path()))
        document = tomllib.loads(text)
    except FileNotFoundError:
        return SavedContexts()
    except (OSError, ValueError) as error:
        raise MillError(
            f"cannot read the contexts file: {error}",
            at=str(contexts_file_path()),
            hint=_parse_error_hint(text),
        ) from error
    try:
        return SavedContexts(
            str(document.get("current", "")).strip(),
            {
                name: _parse_context_entry(entry)
                for name, entry in document.get("contexts", {}).items()
                if entry["addresses"]
            },
        )
    except (KeyError, TypeError, AttributeError) as error:
        raise MillError(
            "invalid contexts file: a context is missing its addresses or token",
            at=str(contexts_file_path()),
            hint="correct the file or remove it",
        ) from error


def _parse_context_entry(entry: dict[str, object]) -> ClusterContext:
    """Parse a possibly hand-written context: addresses may be a string, and whitespace around
    values is ignored.
    """
    addresses = entry["addresses"]
    if isinstance(addresses, str):
        addresses = addresses.split(",")
    if not isinstance(addresses, list):
        raise TypeError
    return ClusterContext(
        tuple(str(address).strip() for address in addresses if str(address).strip()),
        str(entry["token"]).strip(),
        str(entry.get("ca", "")),
        str(entry.get("data", "")).strip(),
        str(entry.get("sign_on", "")).strip(),
        str(entry.get("expires", "")).strip(),
    )


def _parse_error_hint(text: str) -> str:
    if any(mark in text for mark in "\u201c\u201d\u201e\u2018\u2019"):
        return 'type straight quotes ("), not curly ones'
    if "\xa0" in text:
        return "replace the non-breaking space in the file with a regular space"
    return "correct the file or remove it"


def save_and_select_context(name: str, cluster: ClusterContext) -> None:
    """Save a cluster's connection settings under `name` in the contexts file, and make that the
    current context.
    """
    with _edit_contexts() as saved:
        saved.clusters[name] = cluster
        saved.current = name


def save_sign_on_context(cluster_name: str, cluster: ClusterContext) -> str:
    """Save and select the context of a sign-on, and return its name.

    It replaces only an earlier sign-on to the same cluster, under the same name, which git remotes
    may refer to. Any other context may hold the only copy of its token.
    """
    with _edit_contexts() as saved:
        earlier = (
            name
            for name, other in sorted(saved.clusters.items(), key=lambda i: i[0] != saved.current)
            if other.sign_on == cluster.sign_on
            or (other.sign_on and other.ca == cluster.ca and _has_address(other, cluster.addresses))
        )
        candidates = itertools.chain(
            (cluster_name, f"{cluster_name}-sso"),
            (f"{cluster_name}-sso-{number}" for number in itertools.count(2)),
        )
        unused = (name for name in candidates if name not in saved.clusters)
        name = next(itertools.chain(earlier, unused))
        saved.clusters[name] = cluster
        saved.current = name
    return name


def get_context(name: str) -> ClusterContext:
    """Return a saved context. Raises NotFound if there is none of that name."""
    return _lookup_context(load_contexts(), name)


def switch_context(name: str) -> None:
    """Make a saved context the current one. Raises NotFound if there is none of that name."""
    with _edit_contexts() as saved:
        _lookup_context(saved, name)
        saved.current = name


def delete_context(name: str) -> None:
    """Remove a context if it exists."""
    with _edit_contexts() as saved:
        saved.clusters.pop(name, None)
        if saved.current == name:
            saved.current = ""


def remove_address_from_context(name: str, address: str) -> bool:
    """Remove a node's address from a saved context, and delete the context if it has no address
    left. Returns True if addresses remain.
    """
    with _edit_contexts() as saved:
        cluster = saved.clusters.get(name)
        remaining = (
            tuple(
                a
                for a in cluster.addresses
                if address_to_base_url(a) != address_to_base_url(address)
            )
            if cluster is not None
            else ()
        )
        if cluster is not None and remaining:
            saved.clusters[name] = replace(cluster, addresses=remaining, data="")
            return True
    delete_context(name)
    return False


def add_node_address(ca: str, address: str) -> None:
    """Add the address of a new node to the contexts that trust this CA."""
    with _edit_contexts() as saved:
        for name, cluster in saved.clusters.items():
            if cluster.ca.strip() == ca.strip() and not _has_address(cluster, (address,)):
                saved.clusters[name] = replace(cluster, addresses=(*cluster.addresses, address))


def replace_node_address(data: str, old: str, new: str) -> None:
    """Update the contexts of this machine's node, whose API has moved to another host:port."""
    if old == new or not contexts_file_path().exists():
        return
    with _edit_contexts() as saved:
        for name, cluster in saved.clusters.items():
            if cluster.data == data:
                addresses = tuple(
                    address.removesuffix(old) + new
                    if address.rpartition("//")[2] == old
                    else address
                    for address in cluster.addresses
                )
                saved.clusters[name] = replace(cluster, addresses=addresses)


@contextlib.contextmanager
def _edit_contexts() -> Iterator[SavedContexts]:
    """Yield the contexts for editing under a file lock, and then save them atomically."""
    import fcntl

    directory = contexts_file_path().parent
    directory.mkdir(mode=0o700, parents=True, exist_ok=True)
    with open(os.open(directory / "contexts.lock", os.O_CREAT | os.O_RDWR, 0o600), "w") as lock:
        fcntl.flock(lock, fcntl.LOCK_EX)
        saved = load_contexts()
        yield saved
        temp_path = contexts_file_path().with_suffix(".new")
        temp_path.unlink(missing_ok=True)
        with open(os.open(temp_path, os.O_CREAT | os.O_EXCL | os.O_WRONLY, 0o600), "w") as file:
            file.write(_format_toml(saved))
            file.flush()
            os.fsync(file.fileno())
        temp_path.replace(contexts_file_path())


def _format_toml(saved: SavedContexts) -> str:
    texts = [f"current = {_quote_toml_string(saved.current)}\n"]
    for name, cluster in sorted(saved.clusters.items()):
        addresses = ", ".join(map(_quote_toml_string, cluster.addresses))
        optional = {
            "ca": cluster.ca,
            "data": cluster.data,
            "sign_on": cluster.sign_on,
            "expires": cluster.expires,
        }
        texts.append(
            f"[contexts.{_quote_toml_string(name)}]\naddresses = [{addresses}]\n"
            f"token = {_quote_toml_string(cluster.token)}\n"
            + "".join(
                f"{key} = {_quote_toml_string(value)}\n" for key, value in optional.items() if value
            )
        )
    return "\n".join(texts)


def _quote_toml_string(text: str) -> str:
    """Quote text as a TOML basic string, which matches JSON except for DEL and surrogates."""
    import json

    return json.dumps(text, ensure_ascii=False).replace("\x7f", "\\u007f")


def _lookup_context(saved: SavedContexts, name: str) -> ClusterContext:
    if name not in saved.clusters:
        names = ", ".join(sorted(saved.clusters)) or "none"
        raise NotFound(
            f"context {name} not found", hint=f"contexts in {contexts_file_path()}: {names}"
        )
    return saved.clusters[name]


def _find_context_by_address(
    saved: SavedContexts, addresses: tuple[str, ...]
) -> ClusterContext | None:
    """Return the saved context that has one of the addresses, so that another cluster's token is
    never sent there.

    A sign-on is preferred only while it is the current context. Otherwise its expiry would stop the
    pushes for which a lasting token is saved.
    """
    matches = [item for _, item in sorted(saved.clusters.items()) if _has_address(item, addresses)]
    current = saved.clusters.get(saved.current)
    if current is not None and current.sign_on and current in matches:
        return current
    return min(matches, key=lambda cluster: bool(cluster.sign_on), default=None)


def _has_address(cluster: ClusterContext, addresses: tuple[str, ...]) -> bool:
    urls = set(map(address_to_base_url, addresses))
    return not urls.isdisjoint(map(address_to_base_url, cluster.addresses))


def _uses_tls(addresses: tuple[str, ...]) -> bool:
    """Return True if any address uses TLS and therefore needs the cluster's CA."""
    return any(address_to_base_url(address).startswith("https:") for address in addresses)


def _parse_addresses(address: str) -> tuple[str, ...]:
    addresses = tuple(part.strip() for part in address.split(",") if part.strip())
    if address and not addresses:
        raise Malformed("--address is empty", hint=_ADDRESS_HINT)
    return tuple(map(validate_node_address, addresses))


def validate_node_address(text: str) -> str:
    """Validate a node's API address and return it, adding the default port to a bare host. Raises
    Malformed if it is invalid.
    """
    from urllib.parse import urlsplit

    try:
        url = urlsplit(address_to_base_url(text))
        port = url.port
    except ValueError:
        port, url = None, urlsplit("")
    if (
        url.scheme not in ("http", "https")
        or not url.hostname
        or url.path.strip("/")
        or url.query
        or not text.isascii()
        or not text.isprintable()
        or " " in text
    ):
        raise Malformed(f"invalid node address {text[:80]!r}", hint=_ADDRESS_HINT)
    return text if port is not None or "://" in text else f"{text}:{API_PORT}"


def _validate_token(text: str) -> str:
    token = text.strip()
    if not token.isascii() or not token.isprintable():
        raise Malformed(
            "the token contains invalid characters", hint="copy the complete token, on one line"
        )
    return token
