"""Build image layers by downloading and unpacking Debian packages.

Nothing is installed and no maintainer script runs, so an image must add users and links itself.
Layers are cached under `.venv`, which `make clean` removes.
"""

from __future__ import annotations

import gzip
import hashlib
import io
import re
import shutil
import tarfile
import tempfile
from pathlib import Path

from tests.images.build import digest_of
from tests.images.compile import IMAGE_CACHE_DIR
from tests.images.system_packages import run_apt, run_package_tool

_EXCLUDED_PATH_RE = re.compile(
    r"usr/share/(doc|man|locale|lintian|bug|info|i18n)/|usr/lib/[^/]+/gconv/"
    r"|usr/lib/postgresql/\d+/lib/bitcode/|var/(?!run$)|.*/__pycache__/"
)


def build_packages_layer(*names: str, links: tuple[tuple[str, str], ...] = ()) -> tuple[bytes, str]:
    """Return the compressed tar and diff_id of a layer with the given packages.

    Dependencies and documentation are left out. `links` are (path, target) symlinks to add.
    """
    key = hashlib.sha256(repr((names, links)).encode()).hexdigest()[:16]
    for cached_path in IMAGE_CACHE_DIR.glob(f"{key}-*"):
        return cached_path.read_bytes(), f"sha256:{cached_path.name.removeprefix(f'{key}-')}"
    IMAGE_CACHE_DIR.mkdir(parents=True, exist_ok=True)
    with tempfile.TemporaryDirectory(dir=IMAGE_CACHE_DIR, prefix="new-") as directory:
        tar_bytes = _download_as_tar(Path(directory), names, links)
        diff_id = digest_of(tar_bytes)
        layer_path = Path(directory) / "layer"
        layer_path.write_bytes(gzip.compress(tar_bytes, 1, mtime=0))
        layer_path.replace(IMAGE_CACHE_DIR / f"{key}-{diff_id.removeprefix('sha256:')}")
    return build_packages_layer(*names, links=links)


def _download_as_tar(
    directory: Path, names: tuple[str, ...], links: tuple[tuple[str, str], ...]
) -> bytes:
    root = directory / "root"
    root.mkdir()
    run_apt("apt-get", "download", "-q", *names, directory=directory)
    for package in sorted(directory.glob("*.deb")):
        run_package_tool("dpkg-deb", "-x", str(package), str(root))
    _merge_into_usr(root)
    for path, target in links:
        (root / path).parent.mkdir(parents=True, exist_ok=True)
        (root / path).symlink_to(target)
    return _create_tar(root)


def _merge_into_usr(root: Path) -> None:
    """Make /bin and /lib links into /usr. Newer packages rely on that, and older ones allow it."""
    for name in ("bin", "lib", "lib64", "sbin"):
        (root / "usr" / name).mkdir(parents=True, exist_ok=True)
        if (root / name).exists():
            shutil.copytree(root / name, root / "usr" / name, symlinks=True, dirs_exist_ok=True)
            shutil.rmtree(root / name)
        (root / name).symlink_to(f"usr/{name}")


def _create_tar(root: Path) -> bytes:
    """Return a reproducible tar of `root`, without timestamps or owners."""
    raw = io.BytesIO()
    with tarfile.open(fileobj=raw, mode="w", format=tarfile.GNU_FORMAT) as tar:
        for path in sorted(root.rglob("*")):
            name = str(path.relative_to(root))
            is_directory = path.is_dir() and not path.is_symlink()
            if _EXCLUDED_PATH_RE.match(f"{name}/" if is_directory else name):
                continue
            entry = tar.gettarinfo(path, name)
            entry.mtime = entry.uid = entry.gid = 0
            entry.uname = entry.gname = ""
            if entry.isreg():
                with path.open("rb") as file:
                    tar.addfile(entry, file)
            else:
                tar.addfile(entry)
    return raw.getvalue()
