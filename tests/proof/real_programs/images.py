"""Build stand-ins for the official language images from conda-forge's and Debian's packages.

As in the official images, `/bin/sh` is dash, bash is installed, and the stop signal is SIGTERM. Lab
machines reach no package registry, so each image also has its app's dependencies, and the installer
in the generated Dockerfile finds nothing left to do. Layers are cached under `.venv`.
"""

from __future__ import annotations

import gzip
import hashlib
import os
import re
import shutil
import sys
import tempfile
import zipfile
from collections.abc import Callable, Iterable
from pathlib import Path

from tests.images.build import BuiltTestImage, build_image, digest_of
from tests.images.compile import IMAGE_CACHE_DIR
from tests.images.languages import PYTHON, PYTHON_ENV, copy_nodejs, copy_python
from tests.images.libraries import list_libraries
from tests.images.system_packages import run_package_tool

PIP = "pip==26.3.1"
_UNNEEDED_PATH_RE = re.compile(
    r"^/usr/(include|lib/node_modules|share/(doc|man|ri))/|/python[\d.]+/test/"
    r"|/ruby/.*/(rdoc/|irb/|bundler/|rbs-)"
    r"|/node_modules/.*(\.(map|ts|md|html|py|lua|\d)$|/dist/esm/)"
    r"|/django/contrib/(?!sessions|__init__)|\.[mp]o$"
)


def build_python_image(app: Path) -> BuiltTestImage:
    env = ["PIP_NO_INDEX=1", *map("=".join, PYTHON_ENV.items())]
    return _build_image(_install_python, app / "requirements.txt", env)


def build_node_image(app: Path) -> BuiltTestImage:
    env = ["npm_config_offline=true", "npm_config_update_notifier=false"]
    return _build_image(_install_node, app / "package.json", env, ["docker-entrypoint.sh"])


def build_ruby_image(app: Path) -> BuiltTestImage:
    return _build_image(_install_ruby, app / "Dockerfile", [])


def build_java_image(app: Path) -> BuiltTestImage:
    return _build_image(_install_java, app / "pom.xml", [])


def _build_image(
    install: Callable[[Path, Path], None],
    dependencies: Path,
    env: list[str],
    entrypoint: list[str] | None = None,
) -> BuiltTestImage:
    key = hashlib.sha256(Path(__file__).read_bytes() + dependencies.read_bytes()).hexdigest()
    cached = IMAGE_CACHE_DIR / f"program-{key[:16]}.tar.gz"
    if not cached.exists():
        IMAGE_CACHE_DIR.mkdir(parents=True, exist_ok=True)
        with tempfile.TemporaryDirectory(dir=IMAGE_CACHE_DIR, prefix="new-") as directory:
            root = Path(directory, "root")
            _install_shell(root)
            install(root, dependencies)
            _copy_libraries(root)
            run_package_tool("tar", "-I", "gzip -1", "-cf", "../layer", ".", directory=root)
            Path(directory, "layer").replace(cached)
    layer = cached.read_bytes()
    config = {"Env": ["PATH=/usr/local/bin:/usr/bin:/bin", "LANG=C.UTF-8", *env]}
    return build_image(
        [(layer, digest_of(gzip.decompress(layer)))], {**config, "Entrypoint": entrypoint}
    )


def _install_shell(root: Path) -> None:
    for name in ("bin", "lib", "lib64"):
        (root / "usr" / name).mkdir(parents=True)
        (root / name).symlink_to(f"usr/{name}")
    for name in ("etc", "root", "tmp", "usr/local/bin"):
        (root / name).mkdir(parents=True)
    (root / "tmp").chmod(0o1777)
    (root / "etc/passwd").write_text("root:x:0:0::/root:/bin/sh\n")
    (root / "etc/group").write_text("root:x:0:\n")
    _copy_files(root, ["/bin/sh", "/bin/bash", "/usr/bin/env"])


def _install_python(root: Path, requirements: Path) -> None:
    copy_python(root)
    _copy_files(root, ["/usr/share/zoneinfo/UTC", "/usr/share/zoneinfo/America/Chicago"])
    library = root / "usr/local/lib" / PYTHON
    packages = library / "site-packages"
    pip = [sys.executable, "-m", "pip", "install", "--no-compile", "--target", str(packages)]
    run_package_tool(*pip, PIP, "-r", str(requirements))
    for program in (packages / "bin").iterdir():
        text = program.read_bytes()
        program.write_bytes(re.sub(rb"\A#!.*python.*", b"#!/usr/local/bin/python", text))
        program.move_into(root / "usr/local/bin")
    _remove_unneeded_files(root)
    run_package_tool(sys.executable, "-m", "compileall", "-qb", str(library))
    _zip_modules(library, library.with_name(PYTHON.replace(".", "") + ".zip"))
    _zip_modules(packages, packages / "modules.zip")
    (packages / "modules.pth").write_text("modules.zip\n")


def _zip_modules(directory: Path, archive_path: Path) -> None:
    """Move compiled pure Python packages into an archive. That saves each node 3,000 files."""
    for source in list(directory.rglob("*.py")):
        source.unlink()
    with zipfile.ZipFile(archive_path, "w") as archive:
        for marker in list(directory.glob("*/__init__.pyc")):
            if not any(marker.parent.rglob("*.so")):
                for path in marker.parent.rglob("*"):
                    archive.write(path, path.relative_to(directory))
                shutil.rmtree(marker.parent)


def _install_node(root: Path, package_json: Path) -> None:
    copy_nodejs(root)
    (root / "app").mkdir()
    shutil.copy(package_json, root / "app")
    npm = ["env", f"PATH={root}/usr/local/bin:{os.environ['PATH']}", "npm"]
    install = ["install", "--no-audit", "--no-fund", "--ignore-scripts"]
    run_package_tool(*npm, *install, directory=root / "app")
    _remove_unneeded_files(root)
    entrypoint = root / "usr/local/bin/docker-entrypoint.sh"
    entrypoint.write_text('#!/bin/sh\nexec "$@"\n')
    entrypoint.chmod(0o755)


def _install_ruby(root: Path, _dockerfile: Path) -> None:
    for package in ("puma", "ruby-sidekiq"):
        _copy_packages(root, package, "ruby|libruby")


def _install_java(root: Path, pom: Path) -> None:
    """Install a Java runtime, and the app's jar, which Maven builds outside the image."""
    modules = "java.se,jdk.unsupported,jdk.management,jdk.zipfs"
    run_package_tool("jlink", "--add-modules", modules, "--output", str(root / "usr/local/java"))
    project = shutil.copytree(pom.parent, root.with_name("project"))
    run_package_tool("mvn", "--batch-mode", "--quiet", "package", directory=project)
    (jar,) = project.glob("target/*.jar")
    shutil.copy(jar, root / "usr/local")


def _copy_packages(root: Path, package: str, dependency_pattern: str) -> None:
    """Copy an installed package, and those of its dependencies whose names match the pattern."""
    listing = run_package_tool("dpkg-query", "-W", "-f=${Package}\t${Depends}\n")
    dependencies = dict(line.split("\t") for line in listing.splitlines())
    packages = [package]
    for name in packages:
        for other in re.findall(r"[\w.+-]+", dependencies[name]):
            is_new = other in dependencies and other not in packages
            if is_new and re.match(dependency_pattern, other):
                packages.append(other)
    _copy_files(root, run_package_tool("dpkg-query", "-L", *packages).splitlines())


def _copy_libraries(root: Path) -> None:
    programs = [
        *root.glob("usr/bin/*"),
        *root.glob("usr/local/bin/*"),
        *(root / "usr").rglob("*.so"),
    ]
    libraries = map(str, list_libraries(*programs))
    _copy_files(root, [path for path in libraries if not path.startswith(str(root))])


def _copy_files(root: Path, paths: Iterable[str]) -> None:
    for path in paths:
        if os.path.isfile(path) and not _UNNEEDED_PATH_RE.search(path):
            copy = root / path[1:]
            copy.parent.mkdir(parents=True, exist_ok=True)
            shutil.copy(path, copy)


def _remove_unneeded_files(root: Path) -> None:
    for path in sorted([*root.glob("usr/local/**/*"), *root.glob("app/**/*")], reverse=True):
        if not path.is_dir():
            if _UNNEEDED_PATH_RE.search(f"/{path.relative_to(root)}"):
                path.unlink()
        elif not any(path.iterdir()):
            path.rmdir()
