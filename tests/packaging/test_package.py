"""The builder's package, as dpkg unpacks it.

The whole package has more files than a test may write, so these tests build a tree that requires
only three libraries. The builder runs as on a Mac: with the client's libraries and no program.
"""

from __future__ import annotations

import ast
import hashlib
import os
import re
import shutil
import ssl
import subprocess
import sys
import tomllib
from importlib import metadata
from pathlib import Path

import pytest
from packaging.requirements import Requirement
from packaging.utils import canonicalize_name

from debian.runtime import OMITTED_MODULES, PREFIX, PYTHON
from debian.tools import ROOT, list_server_packages
from reconciler.buildkitd.compiler import HOST_ARCHITECTURE, compiled_program_cache_path
from reconciler.machine.installation import render_systemd_unit

LIBRARIES = ("msgspec", "pysyncobj", "jinja2")
"""One is compiled, one is only for Linux and has no wheel, and one has a dependency."""
SOURCES = ("reconciler", "debian", "docs", "scripts")
SOURCE_FILES = (".python-version", "python.lock", "requirements.lock", "README.md")
BUILD_AS_A_MAC = f"""
import runpy, sys
runpy.run_path("{ROOT}/tests/cli/client_only.py")["hide_other_distributions"]()
runpy.run_module("debian.build", run_name="__main__")
"""
needs_buildkit = pytest.mark.skipif(
    not compiled_program_cache_path(HOST_ARCHITECTURE).exists(), reason="BuildKit is not compiled"
)


def build_small_package(directory: Path, *python_arguments: str, path: str) -> Path:
    """Build the package from a copy of the sources, and return the root in which it is unpacked."""
    tree = directory / "tree"
    for name in SOURCES:
        ignored = shutil.ignore_patterns("__pycache__")
        shutil.copytree(ROOT / name, tree / name, symlinks=True, ignore=ignored)
    for name in (*SOURCE_FILES, "UPGRADE-HISTORY.md"):
        shutil.copy(ROOT / name, tree)
    other_library = rf'(?m)^  "(?!{"|".join(LIBRARIES)})[\w-]+==.*\n'
    project = re.sub(other_library, "", (ROOT / "pyproject.toml").read_text())
    (tree / "pyproject.toml").write_text(project)
    subprocess.run(
        [sys.executable, "-B", *python_arguments, "--out", directory / "mill.deb"],
        cwd=tree,
        env=os.environ | {"PATH": path, "TMPDIR": str(directory), "PYTHONPATH": str(tree)},
        umask=0o077,
        check=True,
    )
    shutil.rmtree(tree)
    subprocess.run(["dpkg-deb", "-R", directory / "mill.deb", directory / "root"], check=True)
    return directory / "root"


@pytest.fixture(scope="module")
def root(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("package")
    return build_small_package(directory, "-c", BUILD_AS_A_MAC, path=str(directory))


def list_files(root: Path) -> list[Path]:
    return [path for path in root.rglob("*") if path.is_file(follow_symlinks=False)]


def list_imported_standard_modules() -> set[str]:
    names = set()
    for path in (ROOT / "reconciler").rglob("*.py"):
        for node in ast.walk(ast.parse(path.read_bytes())):
            if isinstance(node, ast.Import):
                names.update(alias.name for alias in node.names)
            elif isinstance(node, ast.ImportFrom):
                names.add(str(node.module))
    return {name for name in names if name.partition(".")[0] in sys.stdlib_module_names}


@pytest.mark.slow
@pytest.mark.programs("dpkg-deb")
@needs_buildkit
class TestPackageFromAMac:
    def test_it_depends_on_no_python_and_has_the_servers_libraries(self, root: Path) -> None:
        assert "python" not in (root / "DEBIAN/control").read_text()
        site = root / PREFIX.relative_to("/") / "lib" / PYTHON / "site-packages"
        names = {canonicalize_name(path.name.split("-")[0]) for path in site.glob("*.dist-info")}
        assert names == {*LIBRARIES, "markupsafe", "mill"}

    def test_its_python_has_every_standard_module_that_mill_imports(self, root: Path) -> None:
        modules = list_imported_standard_modules()
        assert [name for name in modules if name.startswith(OMITTED_MODULES)] == []
        code = (
            f"import {', '.join(modules)}, bz2, lzma, pyexpat, _decimal, compression.zstd\n"
            "import reconciler.version, msgspec, site\n"
            "assert not site.ENABLE_USER_SITE\n"
            "paths = ssl.get_default_verify_paths()\n"
            "print(sys.version, paths.openssl_cafile, paths.openssl_capath, sep='\\n')\n"
        )
        python = root / PREFIX.relative_to("/") / "bin/python3"
        output = subprocess.check_output([python, "-c", code], env={}, cwd=root, text=True)
        version, *trusted = output.splitlines()
        assert version == sys.version
        assert [os.readlink(f"{root}{path}") for path in trusted] == [
            "/etc/ssl/certs/ca-certificates.crt",
            "/etc/ssl/certs",
        ]

    def test_no_file_names_a_build_machines_directory(self, root: Path) -> None:
        directories = (b"/home/conda", b"placehold_p", bytes(root.parent), bytes(ROOT / ".venv"))
        for path in list_files(root):
            data = path.read_bytes()
            assert [name for name in directories if name in data] == [], path

    def test_everyone_can_read_its_files_and_only_root_can_write_them(self, root: Path) -> None:
        listing = subprocess.check_output(["dpkg-deb", "-c", root.with_name("mill.deb")], text=True)
        assert {" ".join(line.split()[:2])[1:] for line in listing.splitlines()} == {
            "rwxr-xr-x root/root",
            "rw-r--r-- root/root",
        }

    def test_its_unit_is_the_one_that_mill_writes(self, root: Path) -> None:
        packaged = (root / "lib/systemd/system/mill.service").read_text().splitlines()
        differences = set(packaged) ^ set(render_systemd_unit("/usr/bin/mill agent").splitlines())
        assert {line.partition("=")[0] for line in differences} == {"Documentation"}

    @pytest.mark.soak
    def test_a_developer_builds_the_same_files(self, root: Path, tmp_path: Path) -> None:
        other = build_small_package(tmp_path, "-m", "debian.build", path=os.environ["PATH"])
        digests = [
            {p.relative_to(top): hashlib.sha256(p.read_bytes()).digest() for p in list_files(top)}
            for top in (root, other)
        ]
        assert digests[0] == digests[1]


@pytest.mark.parametrize("machine", ["x86_64", "aarch64"])
def test_lock_gives_a_server_exactly_the_libraries_that_mill_requires(machine: str) -> None:
    project = tomllib.loads((ROOT / "pyproject.toml").read_text())["project"]
    direct = (*project["dependencies"], *project["optional-dependencies"]["mcp"])
    pending = [(line, "") for line in direct]
    required = set()
    while pending:
        line, extra = pending.pop()
        needed = Requirement(line)
        environment = {"platform_machine": machine, "extra": extra}
        if needed.marker is None or needed.marker.evaluate(environment):
            required.add(canonicalize_name(needed.name))
            lines = metadata.requires(needed.name) or []
            pending += [(line, extra) for line in lines for extra in needed.extras or [""]]
    assert list_server_packages() == sorted(required)


def test_tests_run_the_locked_python_which_trusts_the_systems_cas() -> None:
    version = sys.version.split()[0]
    assert version.startswith(PYTHON.removeprefix("python") + ".")
    assert (ROOT / "python.lock").read_text().count(f"/python-{version}-") == 2
    assert Path(sys.base_prefix).is_relative_to(sys.prefix), "run: make venv"
    assert os.readlink(ssl.get_default_verify_paths().openssl_capath) == "/etc/ssl/certs"


@pytest.mark.slow
def test_download_with_another_hash_than_the_locks_is_refused(tmp_path: Path) -> None:
    (tmp_path / "scripts").mkdir()
    script = shutil.copy(ROOT / "scripts/conda_forge.py", tmp_path / "scripts")
    lock = re.sub(r"(?m)^\w{8}", "0" * 8, (ROOT / "python.lock").read_text())
    (tmp_path / "python.lock").write_text(lock)
    argv = [sys.executable, script, "python", tmp_path / "python", "--only", "libzlib"]
    result = subprocess.run(argv, capture_output=True, text=True, check=False)
    assert result.returncode == 1
    assert "hash mismatch" in result.stderr
    assert not list(tmp_path.rglob("libz*"))
