"""Convert Compose volumes, bind mounts, configs and secrets to `volume` and `file` blocks."""

from __future__ import annotations

import posixpath
import re
from collections.abc import Iterator
from itertools import islice
from typing import NamedTuple

from reconciler.importers.compose.data_copies import advise_on_copying
from reconciler.importers.compose.dockerfiles import build_context, is_copied_to, read_dockerfile
from reconciler.importers.compose.placement_constraints import (
    add_host_folder_block,
    should_keep_host_directory,
)
from reconciler.importers.known_ports import DATASTORE_PORTS
from reconciler.importers.manifest_writer import (
    PLACEHOLDER_RE,
    ImportedService,
    ManifestOutputBlock,
    OutputValue,
    SecretOrigin,
    looks_like_secret_variable,
    replace_placeholders_with_readable_text,
    scalar_entries,
    to_valid_mill_name,
)
from reconciler.importers.templates.coolify import is_inline_file_mount
from reconciler.importers.yaml_loader import (
    YamlMapping,
    YamlNode,
    YamlScalar,
    as_mapping,
    scalar_text,
)
from reconciler.language.env_lines import split_env_lines
from reconciler.language.known_images import (
    POSTGRES_PRE_18_DATA_DIR,
    lookup_image_defaults,
    needs_data_dir,
)
from reconciler.language.shared_limits_and_parsers import unmounted_image_volumes

DEFAULT_VOLUME_SIZE = "10Gi"
MAX_FILES_PER_DIRECTORY = 30
"""A mounted directory with more files becomes a volume instead of `file` blocks."""
_RUNTIME_SOCKET_RE = re.compile(r".*/(docker|containerd|podman)\.sock")
_HOST_SYSTEM_PATH_RE = re.compile(
    r"/(proc|sys|dev|run|boot|lib/modules|var/run|var/log|var/lib/docker|etc/os-release"
    r"|etc/hostname)?(/.*)?|/(etc|usr|lib|opt|home|root|var|var/lib)/?"
)
_TIMEZONE_PATH_RE = re.compile(r"/etc/(localtime|timezone)|/usr/share/zoneinfo(/.*)?")
_CONFIG_FILENAME_RE = re.compile(
    r"[^/]*\.(conf|cnf|ini|ya?ml|json|toml|sh|sql|env|xml|properties|cfg|crt|"
    r"pem|key|js|py|php|html|txt|template|tmpl|rules|lua|htpasswd|acl)"
    r"|Caddyfile|Corefile|\.?htpasswd",
    re.IGNORECASE,
)

_PLACEHOLDER_FILES = frozenset({".gitkeep", ".keep", ".gitignore", ".DS_Store", "README.md"})
"""Files that exist only to keep a directory in git."""
_DATA_DIR_RE = re.compile(
    r"(?i)(^|/)\.?(data|db|volumes?|uploads?|media|storage|backups?)([/_-]|$)"
)
_SCRATCH_DIR_RE = re.compile(
    r"(?i)/[._]?(node_modules|vendor|venv|deps|build|dist|target|next|nuxt|bundle|pycache__"
    r"|caches?|te?mp|logs?|run|usr/share)(/|$)"
)
"""Directories whose content comes from the image or can be lost."""
_STARTUP_DIR_RE = re.compile(r"(?i)^/etc/|[/_-](keys?|certs?|ssl|tls|secrets?)$")
"""Directories whose files a program usually reads at startup, and does not create."""
_SETTINGS_DIR_RE = re.compile(
    r"(?i)^(/usr/local)?/etc/(?!letsencrypt)|/(conf(ig)?s?|settings|provisioning)$"
)
_STATE_FILE_RE = re.compile(r".*\.(db|sqlite3?|rdb|aof|log|pid)|PG_VERSION|ibdata1|acme\.json")
"""Files that a program writes, so their directory must stay writable."""
_DIRECTORY_SUFFIXES = (".ms", ".git", ".data", ".io", ".com", ".org", ".net")
"""Endings that look like a file's extension, but usually name a directory."""
_REDMINE_SERVER_RE = re.compile(r"REDMINE_DB_(MYSQL|POSTGRES|SQLSERVER)")
"""With one of these variables, Redmine does not use SQLite."""
_DRUPAL_ROOT_RE = re.compile(r"^/opt/drupal(/web|$)")
"""In Drupal's image, /var/www/html is a link to this directory."""
_MAX_DIRECTORY_DEPTH = 8
_MAX_SEARCHED_FILES = 500
_SOURCE_FILE_RE = re.compile(r".*\.(py|rb|go|[cm]?[jt]sx?|vue|svelte|php|java|kt|cs|rs|exs?)")
_TRUE_VALUES = ("true", "yes", "on")


class ComposeMount(NamedTuple):
    """One mount of a Compose service, parsed from the short or the long syntax.

    `kind` is volume, bind, tmpfs, image, or file (which must be in the project). `subpath` is the
    mounted subdirectory of the volume or image, if any.
    """

    kind: str
    source: str
    target: str
    read_only: bool
    location: str
    subpath: str = ""
    mode: str = ""
    owner: str = ""
    size: str = ""
    content: str = ""


def assign_volume_names(services: list[ImportedService]) -> None:
    """Choose a mill volume name for each named Compose volume that the services mount.

    Names are cluster-wide, so they start with the service's name.
    """
    for service in services:
        names = service.project.volumes
        label = service.block.label
        for mount in read_mounts(service):
            if mount.kind == "bind" and not mount.read_only:
                service.project.written_directories.add(posixpath.normpath(mount.source))
            if mount.kind == "volume" and mount.source and _volume_key(mount) not in names:
                has_prefix = re.match(rf"{label}([^a-z0-9]|$)", mount.source.replace("_", "-"))
                name = _volume_key(mount) if has_prefix else f"{label}-{_volume_key(mount)}"
                names[_volume_key(mount)] = to_valid_mill_name(name, names.values())


def _volume_key(mount: ComposeMount) -> str:
    return f"{mount.source}/{mount.subpath}" if mount.subpath else mount.source


def mark_shared_volumes(services: list[ImportedService]) -> None:
    """Mark volumes that several containers mount as `shared`.

    Compose never runs two containers of a single-replica service, so one that writes to such a
    volume or to a host folder gets the `recreate` strategy.
    """
    persistent = [
        (volume, service.replicas) for service in services for volume in persistent_volumes(service)
    ]
    for block, replicas in persistent:
        if replicas > 1 or sum(other.label == block.label for other, _ in persistent) > 1:
            block.attributes["shared"] = True
    for service in services:
        shared = [volume for volume in persistent_volumes(service) if "shared" in volume.attributes]
        if service.is_task or service.replicas > 1 or is_global_mode_service(service):
            continue
        for block in persistent_volumes(service):
            if service.ports and service.get_yaml_node("build") is not None and not shared:
                block.add_comment(
                    "Updates stop the old container before starting the new one, because "
                    "both would write to this volume. If that is safe, as with uploads, set "
                    'shared = true here, and strategy = "surge" in the service'
                )


def persistent_volumes(service: ImportedService) -> list[ManifestOutputBlock]:
    """Return the service's persistent `volume` blocks."""
    return [
        block
        for block in service.block.blocks
        if block.kind == "volume" and "size" in block.attributes
    ]


def is_global_mode_service(service: ImportedService) -> bool:
    """Return True if the service ran on every machine (`deploy.mode: global`)."""
    return service.get_setting_text("deploy", "mode") == "global"


def convert_mounts(service: ImportedService) -> None:
    """Convert a Compose service's volumes, bind mounts, configs and secrets to manifest blocks."""
    mounted_paths = {str(path) for path in _as_string_list(service.block.attributes.get("tmpfs"))}
    # A file that is mounted into a mounted directory replaces the directory's own.
    explicit = {posixpath.normpath(mount.target) for mount in read_mounts(service)}
    for mount in read_mounts(service):
        target = posixpath.normpath(mount.target) if mount.target else ""
        if not target.startswith("/") and not PLACEHOLDER_RE.match(target):
            service.block.add_todo(
                f"the mount {replace_placeholders_with_readable_text(mount.source)}:"
                f"{replace_placeholders_with_readable_text(mount.target)} has no absolute "
                "container path. Add a `volume` or a `file` for it."
            )
            continue
        if mount.kind == "tmpfs":
            add_tmpfs_todo(service, target, f"size={mount.size}" if mount.size else "")
        if target in mounted_paths:
            continue
        mounted_paths.add(target)
        if mount.kind == "tmpfs":
            service.block.attributes["tmpfs"] = [
                *_as_string_list(service.block.attributes.get("tmpfs")),
                target,
            ]
        elif mount.content:
            _add_inline_file_block(service, mount, target)
        elif mount.kind == "volume":
            _convert_volume_mount(service, mount, target)
        elif mount.kind == "image":
            service.block.add_todo(
                f"the image {replace_placeholders_with_readable_text(mount.source)} was mounted at "
                f"{target}. Copy its files into this service's image with this Dockerfile line:\n  "
                f"COPY --from={replace_placeholders_with_readable_text(mount.source)} "
                f"/{mount.subpath} {target}"
            )
        elif mount.kind in ("bind", "file"):
            _convert_bind_mount(service, mount, target, mounted_paths, explicit)
        else:
            service.block.add_todo(
                f"the mount of type {replace_placeholders_with_readable_text(mount.kind)} at "
                f"{target} is not supported. Replace it with a `volume` or a `file`."
            )
    for kind in ("configs", "secrets"):
        for node in service.get_setting_list(kind):
            _convert_config_or_secret(service, kind, node, mounted_paths)
    _add_implicit_data_volume(service, _find_data_dir(service), mounted_paths)
    known = service.third_party_image
    if known and not any(map(_REDMINE_SERVER_RE.match, service.variables)):
        _add_implicit_data_volume(service, known.second_data_dir, mounted_paths)
    _cover_mongo_config_directory(service, mounted_paths)


def _cover_mongo_config_directory(service: ImportedService, mounted_paths: set[str]) -> None:
    """Give up the second `VOLUME` of MongoDB's image, which only a config server writes to."""
    uncovered = tuple(unmounted_image_volumes(["/data/configdb"], mounted_paths))
    is_config_server = "configsvr" in str(service.block.attributes.get("command"))
    is_mongo = _find_data_dir(service) == "/data/db"
    if is_mongo and uncovered and not (service.is_task or is_config_server):
        service.block.attributes["disposable_paths"] = uncovered


def read_mounted_files_by_target(service: ImportedService) -> dict[str, str | None]:
    """Read the files that a service gets by bind mounts, mounted directories and `configs`.

    The value is None if the file or directory cannot be read.
    """
    files = service.project.beside
    texts: dict[str, str | None] = {}
    for mount in read_mounts(service):
        source = posixpath.normpath(mount.source)
        target = posixpath.normpath(mount.target)
        if mount.kind == "bind" and (names := list_mounted_files(service, mount)):
            texts |= {f"{target}/{name}": files.read_text(f"{source}/{name}") for name in names}
        elif mount.content or mount.kind in ("bind", "file"):
            is_on_host = source.startswith(("/", "~"))
            texts[target] = mount.content or (None if is_on_host else files.read_text(source))
    for node in service.get_setting_list("configs"):
        name = scalar_text(as_mapping(node).entries.get("source", node))
        config = scalar_entries(
            as_mapping(service.project.top.get("configs", YamlMapping()).entries.get(name))
        )
        target = scalar_text(as_mapping(node).entries.get("target")) or f"/{name}"
        texts[target] = config.get("content") or files.read_text(
            posixpath.normpath(config.get("file", ""))
        )
    return texts


def _find_data_dir(service: ImportedService) -> str:
    known = lookup_image_defaults(service.base)
    if known.role == "app" and not (known.declares_volume or service.third_party_image):
        return ""
    return known.data_dir if needs_data_dir(known, service.variables) else ""


def _add_implicit_data_volume(
    service: ImportedService, directory: str, mounted_paths: set[str]
) -> None:
    """Add a volume for an image's data directory if nothing is mounted there. Compose preserves
    that data in an anonymous volume.
    """
    paths = [_DRUPAL_ROOT_RE.sub("/var/www/html", path) for path in mounted_paths]
    inner_paths = paths
    if service.third_party_image:  # a theme or a settings file in the directory keeps no data
        inner_paths = [
            str(block.attributes.get("path", block.label))
            for block in service.block.blocks
            if block.kind in ("volume", "folder")
            and not block.attributes.keys() & {"ephemeral", "read_only"}
        ]
        inner_paths += _as_string_list(service.block.attributes.get("tmpfs"))
    covered = any(f"{directory}/".startswith(f"{path}/") for path in paths) or any(
        _DRUPAL_ROOT_RE.sub("/var/www/html", path).startswith(f"{directory}/")
        for path in inner_paths
    )
    if (
        not directory
        or covered
        or service.runs_image_server == "no"
        or service.is_task
        or service.replicas > 1
        or is_global_mode_service(service)
    ):
        return
    names = service.project.volumes
    name = names[f"{service.name}:{directory}"] = to_valid_mill_name(
        f"{service.block.label}-data", names.values()
    )
    _add_persistent_volume(service, name, directory, read_only=False)


def _as_string_list(value: object) -> list[str]:
    return [str(item) for item in value] if isinstance(value, list | tuple) else []


def add_tmpfs_todo(service: ImportedService, path: str, options: str) -> None:
    """Add a TODO about a tmpfs mount's size and options, because a manifest cannot set them.

    Without a size, Docker allows half of the machine's memory. Directories for sockets and PID
    files never need that, and well-known servers and jobs rarely do.
    """
    if options or not re.match(r"(/var)?/(run|lock)(/|$)", path):
        had = f"{options}, which is not converted" if options else "no size limit"
        is_harmless = not options and (service.known.port or service.is_task)
        _add_note(
            service.block,
            f"the tmpfs {path} had {had}: here its size is 64 MiB. If it needs more, use a "
            "`volume` with ephemeral = true.",
            cause="" if is_harmless else f"tmpfs {path} {options}",
        )


def _add_note(block: ManifestOutputBlock, text: str, *, cause: str) -> None:
    """Add a TODO for a cause, or a plain comment if there is none."""
    if cause:
        block.add_todo(text, cause=cause)
    else:
        block.add_comment(text[0].upper() + text[1:])


def read_mounts(service: ImportedService) -> list[ComposeMount]:
    """Parse the `volumes` entries of a Compose service, in short or long syntax, into mounts."""
    mounts = []
    for node in service.get_setting_list("volumes"):
        if isinstance(node, YamlMapping):
            fields = scalar_entries(node)
            kind = fields.get("type", "volume")
            inner = node.entries.get(kind)
            options = scalar_entries(inner) if isinstance(inner, YamlMapping) else {}
            subpath = options.get("subpath", "")
            mounts.append(
                ComposeMount(
                    kind,
                    fields.get("source", ""),
                    fields.get("target", ""),
                    fields.get("read_only", "").lower() in _TRUE_VALUES,
                    service.yaml_node_location(node),
                    subpath.strip("/"),
                    fields.get("mode", ""),
                    fields.get("owner", ""),
                    options.get("size", ""),
                    fields["content"] if is_inline_file_mount(node) else "",
                )
            )
        elif isinstance(node, YamlScalar) and node.text:
            mounts.append(_parse_short_mount(node.text, service.yaml_node_location(node)))
    return mounts


def _parse_short_mount(text: str, location: str) -> ComposeMount:
    """Parse `SOURCE:TARGET:OPTIONS` or `TARGET`.

    A source that looks like a path is a bind mount.
    """
    parts = (
        re.split(r":(?![\\/]{1,2}(?=[^/]*:/))", text)
        if re.match(r"[A-Za-z]:\\", text)
        else text.split(":")
    )
    if len(parts) == 1:
        return ComposeMount("volume", "", parts[0], False, location)
    read_only = len(parts) > 2 and "ro" in parts[2].split(",")
    kind = (
        "bind"
        if re.match(r"[./~]|[A-Za-z]:\\", parts[0]) or PLACEHOLDER_RE.match(parts[0])
        else "volume"
    )
    return ComposeMount(kind, parts[0], parts[1], read_only, location)


def _convert_volume_mount(service: ImportedService, mount: ComposeMount, target: str) -> None:
    project = service.project
    if not mount.source and target == _find_data_dir(service):
        _add_implicit_data_volume(service, target, set())
        return
    holds_data = _is_data_directory(service, target) or not _SCRATCH_DIR_RE.search(target)
    if not mount.source and holds_data and not service.is_task:
        # Compose passes an anonymous volume on to the container that replaces its owner.
        name = project.volumes[f"{service.name}:{target}"] = to_valid_mill_name(
            f"{service.block.label}-{posixpath.basename(target)}", project.volumes.values()
        )
        _add_persistent_volume(service, name, target, read_only=False)
        return
    if not mount.source:
        name = to_valid_mill_name(
            f"{service.block.label}-{posixpath.basename(target)}",
            (block.label for block in service.block.blocks if block.kind == "volume"),
        )
        block = ManifestOutputBlock("volume", name, {"path": target, "ephemeral": True})
        service.block.blocks.append(block)
        return
    name = project.volumes[_volume_key(mount)]
    if any((block.kind, block.label) == ("volume", name) for block in service.block.blocks):
        service.block.add_todo(
            f"{mount.source} was also mounted at {target}, but a volume can be "
            "mounted only once per container."
        )
        return
    block = _add_persistent_volume(service, name, target, mount.read_only)
    if mount.subpath and mount.source in project.volumes:
        block.add_todo(
            f"this was the subdirectory {mount.subpath} of the volume {mount.source}, which other "
            "services mount in full. Here it is a separate volume."
        )
    declared = project.top.get("volumes", YamlMapping()).entries.get(mount.source)
    options = declared.entries if isinstance(declared, YamlMapping) else {}
    external = options.get("external")
    if isinstance(external, YamlMapping) or scalar_text(external).lower() in _TRUE_VALUES:
        advice = _advise_on_copying(service, "DIRECTORY", target, read_only=mount.read_only)
        block.add_todo(
            f"{mount.source} was an external volume. To keep its data, {advice}",
            cause=f"external {name}",
        )
    elif isinstance(options.get("driver_opts"), YamlMapping):
        block.add_todo(
            f"{mount.source} had driver options (driver_opts), such as an NFS share. Here it "
            "is a directory on one node.",
        )
    elif not mount.read_only and _has_embedded_database(service, target):
        advice = _advise_on_copying(service, "DIRECTORY", target, read_only=False)
        block.add_todo(
            f"this volume starts empty. To keep the data of {mount.source}, {advice}",
            cause=f"database {name}",
        )


def _add_persistent_volume(
    service: ImportedService, name: str, target: str, read_only: bool
) -> ManifestOutputBlock:
    block = ManifestOutputBlock("volume", name, {"path": target, "size": DEFAULT_VOLUME_SIZE})
    directory = _find_data_dir(service)
    if (
        directory
        and target == POSTGRES_PRE_18_DATA_DIR != directory
        and "PGDATA" not in service.variables
    ):
        block.attributes["path"] = directory
        block.add_comment(
            f"Since version 18, the image stores its data here and rejects {target}.", "path"
        )
    if read_only:
        block.attributes["read_only"] = True
    service.block.blocks.append(block)
    return block


def _convert_bind_mount(
    service: ImportedService,
    mount: ComposeMount,
    target: str,
    mounted_paths: set[str],
    explicit: set[str],
) -> None:
    """Convert a bind mount: a file is submitted with the manifest, and a data directory becomes a
    volume. `explicit` has the targets of all the service's mounts.
    """
    block = service.block
    source = mount.source
    project_files = service.project.beside
    path = posixpath.normpath(source) if source.startswith(".") else source
    if _RUNTIME_SOCKET_RE.fullmatch(source):
        block.add_todo(
            "the Docker socket was mounted, but the cluster does not use Docker. Disable the "
            "features that need it, or remove the service."
        )
    elif (source, target) == ("/dev/urandom", "/dev/random"):
        block.add_comment(
            "/dev/urandom was mounted at /dev/random. Since Linux 5.6, neither of them blocks."
        )
    elif _TIMEZONE_PATH_RE.fullmatch(source):
        block.add_comment(
            'The host\'s time zone was mounted. Set TZ in `env` instead, such as "Europe/Berlin".'
        )
    elif _HOST_SYSTEM_PATH_RE.fullmatch(source):
        block.add_todo(
            f"the host path {replace_placeholders_with_readable_text(source)} was mounted at "
            f"{target}, but host mounts are not supported."
        )
    elif source.startswith(".") and project_files.has_file(path):
        _add_file_block(service, path, target, mount)
    elif _is_in_image(service, mount):
        block.add_comment(
            f"{source} was mounted at {target} for live code editing. Here the code is part of "
            "the image, and files written there are lost at each deploy."
        )
    elif names := list_mounted_files(service, mount):
        _convert_directory_mount(service, mount, names, mounted_paths, explicit)
    elif _needs_image(service, mount):
        _add_copy_todo(service, path, target)
        if not mount.read_only and _is_project_root(service, path):
            block.add_todo(
                f"files that the program writes below {target} are lost at each deploy, and other "
                "services do not see them. Add a `volume` for each directory with data, such as "
                "uploads, with shared = true if several services use it.",
                cause=f"code in {path}",
            )
    elif _looks_like_file(mount):
        block.add_todo(
            f"could not read {replace_placeholders_with_readable_text(source)}, which was mounted "
            f"at {target}. Put it next to "
            f'this file and add:\n  file "{target}" {{ from = '
            f'"{posixpath.basename(replace_placeholders_with_readable_text(source))}" }}'
            + ("" if mount.read_only else "\nIf the program writes there, use a `volume` instead.")
        )
    elif _should_stay_on_host(service, mount, target):
        add_host_folder_block(service, source, target, read_only=mount.read_only)
    else:
        _convert_data_directory(service, mount, target)


def _should_stay_on_host(service: ImportedService, mount: ComposeMount, target: str) -> bool:
    """Return True if a host directory becomes a `folder`. A database's files become a volume, which
    has one writer and backups; and nothing can be mounted inside a folder.
    """
    targets = [
        *(other.target for other in read_mounts(service)),
        *_as_string_list(service.block.attributes.get("tmpfs")),
        *(
            scalar_entries(node).get("target", "")
            for kind in ("configs", "secrets")
            for node in service.get_setting_list(kind)
            if isinstance(node, YamlMapping)
        ),
    ]
    return (
        should_keep_host_directory(mount.source, read_only=mount.read_only)
        and (mount.read_only or service.known.port not in DATASTORE_PORTS)
        and not any(posixpath.normpath(other).startswith(f"{target}/") for other in targets)
    )


def _is_data_directory(service: ImportedService, path: str) -> bool:
    """Return True if a directory's name, or the service's image, says that it holds data."""
    return bool(_DATA_DIR_RE.match(posixpath.basename(path))) or path in (
        _find_data_dir(service),
        POSTGRES_PRE_18_DATA_DIR,
    )


def _walk_directory(service: ImportedService, path: str, depth: int = 0) -> Iterator[str]:
    """Yield the relative paths of the files below a directory, including those that are too large
    to submit.
    """
    files = service.project.beside
    for name in files.list_directory(path) or ():
        inner = posixpath.normpath(f"{path}/{name}")
        if name in _PLACEHOLDER_FILES or name in ("__pycache__", ".git"):
            continue
        if depth < _MAX_DIRECTORY_DEPTH and files.list_directory(inner) is not None:
            yield from (f"{name}/{rest}" for rest in _walk_directory(service, inner, depth + 1))
        else:
            yield name


def _list_source_files(service: ImportedService, mount: ComposeMount) -> list[str]:
    """Return the first files of a mounted project directory, or none if it holds data."""
    if not mount.source.startswith("."):
        return []
    path = posixpath.normpath(mount.source)
    target = posixpath.normpath(mount.target)
    names = list(islice(_walk_directory(service, path), MAX_FILES_PER_DIRECTORY + 1))
    holds_data = not _is_project_root(service, path) and (
        _is_data_directory(service, path)
        or _is_data_directory(service, target)
        or any(_STATE_FILE_RE.fullmatch(name) for name in names)
    )
    is_written = path in service.project.written_directories and not target.endswith("initdb.d")
    return [] if holds_data and is_written else names


def _is_project_root(service: ImportedService, path: str) -> bool:
    return path in (".", "..") or (
        service.get_yaml_node("build") is not None and path == build_context(service)
    )


def _is_in_image(service: ImportedService, mount: ComposeMount) -> bool:
    """Return True if a mount only overlays the files that the Dockerfile put at the same path."""
    path = posixpath.normpath(mount.source)
    return (
        service.get_yaml_node("build") is not None
        and (_is_project_root(service, path) or bool(_list_source_files(service, mount)))
        and is_copied_to(service, path, posixpath.normpath(mount.target))
    )


def is_directory_mount(service: ImportedService, mount: ComposeMount) -> bool:
    """Return True if a mount's source is a directory of the project."""
    return (
        mount.kind == "bind"
        and mount.source.startswith(".")
        and not service.project.beside.has_file(posixpath.normpath(mount.source))
        and not _looks_like_file(mount)
    )


def is_code_mount(service: ImportedService, mount: ComposeMount) -> bool:
    """Return True if a mounted directory holds the project's code, which belongs in the image."""
    return is_directory_mount(service, mount) and (
        _is_project_root(service, posixpath.normpath(mount.source)) or _is_in_image(service, mount)
    )


def is_source_file(service: ImportedService, path: str) -> bool:
    """Return True if a path is a file of the project that holds code."""
    return bool(_SOURCE_FILE_RE.fullmatch(path)) and service.project.beside.has_file(path)


def has_source_code(service: ImportedService, path: str) -> bool:
    """Return True if a directory of the project, which is not named like data, holds code."""
    names = islice(_walk_directory(service, path), _MAX_SEARCHED_FILES)
    return not _is_data_directory(service, path) and any(map(_SOURCE_FILE_RE.fullmatch, names))


def is_data_or_empty_directory(service: ImportedService, mount: ComposeMount) -> bool:
    """Return True if a mounted directory is named like data, or exists without files."""
    path = posixpath.normpath(mount.source)
    return _is_data_directory(service, path) or (
        service.project.beside.list_directory(path) is not None
        and not any(_walk_directory(service, path))
    )


def list_mounted_files(service: ImportedService, mount: ComposeMount) -> list[str]:
    """Return the files of a mounted directory if it becomes `file` blocks, and otherwise none."""
    path = posixpath.normpath(mount.source)
    if _is_project_root(service, path):
        return []
    names = _list_source_files(service, mount)
    can_submit = len(names) <= MAX_FILES_PER_DIRECTORY and all(
        service.project.beside.has_file(f"{path}/{name}") for name in names
    )
    return names if can_submit and not _is_in_image(service, mount) else []


def _needs_image(service: ImportedService, mount: ComposeMount) -> bool:
    """Return True if a project directory must be there when the container starts, but cannot be
    submitted as files.
    """
    path = posixpath.normpath(mount.source)
    return mount.source.startswith(".") and bool(
        _is_project_root(service, path)
        or _list_source_files(service, mount)
        or mount.target.rstrip("/").endswith("initdb.d")
        or (path not in service.project.written_directories and not _looks_like_file(mount))
    )


def _looks_like_file(mount: ComposeMount) -> bool:
    """Return True if the names of a mount's source and target suggest a file."""
    source, target = (posixpath.basename(path) for path in (mount.source, mount.target))
    extension = posixpath.splitext(target)[1]
    return (
        mount.kind == "file"
        or bool(_CONFIG_FILENAME_RE.fullmatch(target) and ("." in source or source == target))
        or (
            bool(re.fullmatch(r"\.[a-z]{2,}\d?", extension))
            and source.endswith(extension)
            and not target.endswith(_DIRECTORY_SUFFIXES)
        )
        or target.startswith(".env")
    )


def _add_copy_todo(service: ImportedService, path: str, target: str) -> None:
    if not service.project.beside.list_directory(path) and not _is_project_root(service, path):
        service.block.add_todo(
            f"could not read {path}, which was mounted at {target}. Create it and import "
            "again, or add a `file` block for each of its files."
        )
    elif service.get_yaml_node("build") is None:
        service.block.add_todo(
            f"{path} was mounted at {target}, and is too large for `file` blocks. Replace `image` "
            "with `build { }`, and write this Dockerfile:\n"
            f"  FROM {service.get_setting_text('image')}\n  COPY {path} {target}",
        )
    else:
        cause = "does not copy it there" if read_dockerfile(service) else "could not be read"
        context = build_context(service)
        source = "." if path == context else path.removeprefix(f"{context}/")
        service.block.add_todo(
            f"{path} was mounted at {target}, and the Dockerfile {cause}. If the program needs "
            f"these files, the Dockerfile must have:\n  COPY {source} {target}"
        )


def _add_file_block(service: ImportedService, path: str, target: str, mount: ComposeMount) -> None:
    text = service.project.beside.read_text(path) or ""
    block = ManifestOutputBlock("file", target, _file_content_attributes(service, path))
    for old, new in service.hostname_map.find_renamed_hosts(text):
        if not service.project.is_alias(old):
            block.add_todo(f"this file refers to {old}, which is now {new}. Update {path}.")
    if text.startswith("#!"):
        block.attributes["mode"] = "0555"
    name = posixpath.basename(path)
    if (
        looks_like_secret_variable(name.partition(".")[0])
        or "PRIVATE KEY-----" in text
        or name.endswith(".key")
        or _is_env_file_with_secrets(name, text)
    ):
        placeholder = service.project.secrets.placeholder_for_file(service.block.label, name, path)
        block.attributes = {"content": placeholder}
        block.attributes |= {} if ".env" in name else {"mode": "0440"}
    if re.fullmatch(r"0?[0-7]{3}", mount.mode):
        block.attributes["mode"] = f"0{mount.mode[-3:]}"
    if mount.owner:
        block.attributes["owner"] = mount.owner
    if mount.kind == "file" and path.endswith(".erb"):
        block.add_todo(
            f"{path} is an ERB template that Kamal rendered. Save the rendered content to a "
            "file, and refer to that file here."
        )
    service.block.blocks.append(block)


def _is_env_file_with_secrets(name: str, text: str) -> bool:
    return (name.startswith(".env") or name.endswith(".env")) and any(
        looks_like_secret_variable(line.name, line.value)
        for line in split_env_lines(text)
        if line.separator
    )


def _add_inline_file_block(service: ImportedService, mount: ComposeMount, target: str) -> None:
    """Add a `file` block for a mount whose content is in the Compose file."""
    content = service.project.secrets.extract_passwords(
        service.block.label, mount.content, SecretOrigin(mount.location)
    )
    block = ManifestOutputBlock("file", target, {"content": content})
    for old, new in service.hostname_map.find_renamed_hosts(content):
        if not service.project.is_alias(old):
            block.add_todo(f"this file refers to {old}, which is now {new}. Update its content.")
    if re.fullmatch(r"0?[0-7]{3}", mount.mode):
        block.attributes["mode"] = f"0{mount.mode[-3:]}"
    elif content.startswith("#!"):
        block.attributes["mode"] = "0555"
    service.block.blocks.append(block)


def _file_content_attributes(service: ImportedService, path: str) -> dict[str, OutputValue]:
    """Refer to a file with `from`, or inline it if it is above the manifest or is a script with
    CRLF endings.
    """
    text = service.project.beside.read_text(path)
    is_crlf_script = text is not None and text.startswith("#!") and "\r\n" in text
    if text is not None and (path.startswith("..") or is_crlf_script):
        return {"content": text.replace("\r\n", "\n")}
    return {"from": posixpath.join(service.project.wishes.folder, path)}


def _convert_directory_mount(
    service: ImportedService,
    mount: ComposeMount,
    names: list[str],
    mounted_paths: set[str],
    explicit: set[str],
) -> None:
    """Convert the files of a mounted directory to `file` blocks."""
    path = posixpath.normpath(mount.source)
    target = posixpath.normpath(mount.target)
    if not mount.read_only and not target.endswith(".d"):
        _add_note(
            service.block,
            f"{mount.source} was writable at {target}. Here its files are read-only, and new ones "
            "are lost at each deploy. If the program writes there, use a `volume` instead.",
            cause="" if _SETTINGS_DIR_RE.search(target) else f"writable {path}",
        )
    default_site = "/etc/nginx/conf.d/default.conf"
    if target == posixpath.dirname(default_site) and not (
        "default.conf" in names or default_site in explicit
    ):
        block = ManifestOutputBlock("file", default_site, {"content": ""})
        block.add_comment("Hides the image's default site, as the mounted directory did.")
        service.block.blocks.append(block)
    for name in names:
        file_target = f"{target}/{name}"
        is_hidden = any(
            f"{file_target}/".startswith(f"{other}/") and other.startswith(f"{target}/")
            for other in explicit
        )
        if file_target not in mounted_paths and not is_hidden:
            mounted_paths.add(file_target)
            _add_file_block(service, f"{path}/{name}", file_target, mount)


def _convert_data_directory(service: ImportedService, mount: ComposeMount, target: str) -> None:
    project = service.project
    volume_key = f"bind:{posixpath.normpath(mount.source)}"
    if volume_key not in project.volumes:
        name = f"{service.block.label}-{posixpath.basename(target) or 'data'}"
        project.volumes[volume_key] = to_valid_mill_name(name, project.volumes.values())
    if any(block.label == project.volumes[volume_key] for block in persistent_volumes(service)):
        service.block.add_todo(
            f"{mount.source} was also mounted at {target}, but a volume can be mounted only once "
            "per container."
        )
        return
    block = _add_persistent_volume(service, project.volumes[volume_key], target, mount.read_only)
    if not mount.read_only or posixpath.normpath(mount.source) not in project.written_directories:
        advice = _advise_on_copying(service, mount.source, target, read_only=mount.read_only)
        _add_note(
            block,
            f"this was the host directory {mount.source}. If it contains data, {advice}",
            cause="" if re.search(r"/logs?(/|$)", target) else volume_key,
        )
    if _STARTUP_DIR_RE.search(target) and not service.project.beside.list_directory(mount.source):
        block.add_todo(
            "the volume starts empty. If the program needs files here to start, create them in "
            f"{mount.source} and import again, or add a `file` block for each.",
            cause=f"empty {volume_key}",
        )


def _advise_on_copying(
    service: ImportedService, source: str, target: str, *, read_only: bool
) -> str:
    """Return the end of a sentence that says how to move existing data into a volume."""
    if service.known.port in DATASTORE_PORTS and not read_only:
        return (
            "create a dump there and load it here with `mill exec`. Do not replace the files of a "
            "running database."
        )
    condition = "deploy once without `read_only`, and " if read_only else ""
    # Replacing the contents would also empty a mount below the volume.
    has_inner_mount = any(
        m.target.rstrip("/").startswith(f"{target}/") for m in read_mounts(service)
    )
    return condition + advise_on_copying(
        service.project.names.workload_name(service.block.label),
        source,
        target,
        replicas=service.replicas,
        can_replace=not (read_only or service.is_task or has_inner_mount),
    )


def _has_embedded_database(service: ImportedService, target: str) -> bool:
    """Return True if the service's variables, or Rails' settings, name a database file there."""
    rails = service.project.beside.read_text("config/database.yml")
    pattern = rf"\b{re.escape(posixpath.basename(target))}/\S*\.(db|sqlite3?)\b"
    return any(re.search(pattern, text or "") for text in (rails, *service.variables.values()))


def _convert_config_or_secret(
    service: ImportedService, kind: str, node: YamlNode, mounted_paths: set[str]
) -> None:
    """Convert a service's reference to a top-level config or secret into a `file` block."""
    fields = (
        scalar_entries(node)
        if isinstance(node, YamlMapping)
        else {"source": (node.text or "") if isinstance(node, YamlScalar) else ""}
    )
    name = fields.get("source", "")
    directory = "/run/secrets" if kind == "secrets" else ""
    target = fields.get("target") or name
    target = target if target.startswith("/") else f"{directory}/{target}"
    if not name or target in mounted_paths:
        return
    mounted_paths.add(target)
    declared = service.project.top.get(kind, YamlMapping()).entries.get(name)
    origin = scalar_entries(declared) if isinstance(declared, YamlMapping) else {}
    path = origin.get("file", "").removeprefix("./")
    block = ManifestOutputBlock("file", target)
    if kind == "secrets":
        placeholders = service.project.declared
        secrets = service.project.secrets
        label = service.block.label
        if name not in placeholders and path:
            placeholders[name] = secrets.placeholder_for_file(label, name, path)
        elif name not in placeholders and (variable := origin.get("environment")):
            value = service.project.given.get(variable)
            placeholders[name] = secrets.placeholder_for_variable(label, variable, value)
        elif name not in placeholders:
            placeholders[name] = secrets.placeholder_for_value(
                label, name, None, service.secret_origin(node)
            )
        block.attributes["content"] = placeholders[name]
    elif "content" in origin:
        hide = service.project.secrets.extract_passwords
        block.attributes["content"] = hide(
            service.block.label, origin["content"], service.secret_origin(declared)
        )
    elif path and service.project.beside.read_text(path) is not None:
        block.attributes |= _file_content_attributes(service, path)
    else:
        service.block.add_todo(
            f"could not read the config {name}, which was mounted at {target}. Add "
            f'it as:\n  file "{target}" {{ from = '
            f'"{posixpath.basename(path) or name}" }}'
        )
        return
    if mode := re.fullmatch(r"0?o?([0-7]{3})", fields.get("mode", "")):
        block.attributes["mode"] = f"0{mode[1]}"
    service.block.blocks.append(block)
