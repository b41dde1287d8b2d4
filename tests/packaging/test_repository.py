"""The real apt accepts the repository of a release, and only if it is unchanged and signed with
the release's key. The packages here are empty; `make soak PARTS=ansible` installs the real one.
"""

from __future__ import annotations

import shutil
import subprocess
from collections.abc import Iterator
from pathlib import Path

import pytest

from debian import release
from debian.repository import APT_DIR, POOL_DIR, write_repository
from debian.signing import create_trial_key
from tests.packaging.static_host import PrivateApt, serve_directory

PACKAGES = (
    (f"{APT_DIR}/pool/bookworm", "0.22.0+debian12", "amd64"),
    (f"{APT_DIR}/pool/noble", "0.22.0+ubuntu24.04", "amd64"),
    (POOL_DIR, "0.23.0", "amd64"),
    (POOL_DIR, "1.1.0", "amd64"),
    (POOL_DIR, "1.1.0", "arm64"),
)


@pytest.fixture(scope="module")
def signed_site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    site, staging = tmp_path_factory.mktemp("site"), tmp_path_factory.mktemp("package")
    (staging / "DEBIAN").mkdir()
    (staging / "DEBIAN").chmod(0o755)
    for pool, version, architecture in PACKAGES:
        (staging / "DEBIAN/control").write_text(
            f"Package: mill\nVersion: {version}\n"
            f"Architecture: {architecture}\nMaintainer: test\nDescription: empty\n"
        )
        (site / pool).mkdir(parents=True, exist_ok=True)
        build = ["dpkg-deb", "-Zzstd", "--build", staging, site / pool]
        subprocess.run(build, check=True, capture_output=True)
    with create_trial_key() as key:
        assert write_repository(site, "http://127.0.0.1", key) == ["amd64", "arm64"]
        release.write_checksums(site, key)
    return site


@pytest.fixture
def site(signed_site: Path, tmp_path: Path) -> Path:
    return shutil.copytree(signed_site, tmp_path / "site")


@pytest.fixture
def url(site: Path) -> Iterator[str]:
    with serve_directory(site) as address:
        yield address


def create_apt(
    site: Path, url: str, suite: str = "bookworm", architecture: str = "amd64", key: str = ""
) -> PrivateApt:
    key = key or (site / "mill.asc").read_text()
    return PrivateApt(site.with_name("apt"), url, suite, architecture, key)


def run_install_script(site: Path, system: str, architecture: str, version: str) -> str:
    """Run the script on an invented system, up to its call of apt, and return the output."""
    root = site.with_name("root")
    (root / "etc").mkdir(parents=True)
    name, _, release = system.partition(" ")
    (root / "etc/os-release").write_text(f"ID={name}\nVERSION_ID={release}\n")
    programs = {
        "id": "echo 0",
        "dpkg": f'[ $# = 1 ] && echo {architecture} || exec /usr/bin/dpkg "$@"',
        "dpkg-query": "",
        "apt-mark": "",
        "apt-get": f'grep Suites {root}/etc/apt/sources.list.d/mill.sources; echo "$@"',
    }
    for program, script in programs.items():
        (root / program).write_text(f"#!/bin/sh\n{script}\n")
        (root / program).chmod(0o755)
    return subprocess.run(
        ["sh", "-c", (site / "install.sh").read_text().replace("/etc/", f"{root}/etc/")],
        env={"PATH": f"{root}:/usr/bin:/bin", "MILL_VERSION": version},
        stdout=subprocess.PIPE,
        stderr=subprocess.STDOUT,
        text=True,
        check=False,
    ).stdout


@pytest.mark.slow
@pytest.mark.parametrize(
    ("system", "architecture", "version", "suite", "expected"),
    [
        ("debian 12", "amd64", "0.22.0", "bookworm", "0.22.0+debian12"),
        ("debian 12", "arm64", "", "bookworm", "1.1.0"),
        ("debian 13", "amd64", "0.23.0", "trixie", "0.23.0"),
        ("debian", "amd64", "", "trixie", "1.1.0"),  # testing has no VERSION_ID
        ("ubuntu 24.04", "amd64", "0.22.0", "noble", "0.22.0+ubuntu24.04"),
        ("ubuntu 25.10", "amd64", "", "noble", "1.1.0"),
        ("ubuntu 26.04", "amd64", "", "resolute", "1.1.0"),
    ],
)
def test_apt_downloads_the_package_that_the_install_script_selects(
    site: Path, url: str, system: str, architecture: str, version: str, suite: str, expected: str
) -> None:
    output = run_install_script(site, system, architecture, version)
    assert f"Suites: {suite}\n" in output
    apt = create_apt(site, url, suite, architecture)
    code, log = apt.run("update", "--error-on=any")
    assert code == 0, log
    code, log = apt.run("download", output.split()[-1])
    assert code == 0, log
    assert [path.name for path in apt.root.glob("*.deb")] == [f"mill_{expected}_{architecture}.deb"]


@pytest.mark.parametrize(
    ("system", "architecture"),
    [
        ("debian 11", "amd64"),
        ("ubuntu 22.04", "amd64"),
        ("kali 2027", "amd64"),
        ("debian 12", "i386"),
    ],
)
def test_install_script_refuses_an_unsupported_system_before_it_changes_it(
    site: Path, system: str, architecture: str
) -> None:
    assert "there is no package of mill" in run_install_script(site, system, architecture, "")
    assert not site.with_name("root").joinpath("etc/apt").exists()


@pytest.mark.slow
def test_apt_refuses_repository_signed_with_another_key(site: Path, url: str) -> None:
    with create_trial_key() as other:
        code, output = create_apt(site, url, key=other.export_public_key()).run("update")
    assert code
    assert "is not signed" in output


@pytest.mark.parametrize(
    ("pattern", "reason"),
    [
        ("dists/bookworm/InRelease", "is not signed"),
        ("dists/bookworm/main/binary-amd64/Packages*", "Hash Sum mismatch"),
        ("pool/main/*_amd64.deb", "Hash Sum mismatch"),
    ],
)
def test_apt_and_checksums_refuse_an_altered_file(
    site: Path, url: str, pattern: str, reason: str
) -> None:
    check = ["sha256sum", "--quiet", "-c", release.CHECKSUMS_FILE]
    assert subprocess.run(check, cwd=site, check=False).returncode == 0
    for path in (site / "apt").glob(pattern):
        data = bytearray(path.read_bytes())
        data[data.index(b"mill") if b"mill" in data else 4] ^= 1
        path.write_bytes(data)
    apt = create_apt(site, url)
    code, output = apt.run("update")
    if code == 0:
        code, output = apt.run("download", "mill")
    assert code
    assert reason in output
    assert subprocess.run(check, cwd=site, check=False, capture_output=True).returncode


@pytest.mark.parametrize(
    ("arguments", "message"),
    [
        (["--url", "https://packages.example.com"], "needs a signing key"),
        (["--key", "ABCD"], "URL is missing"),
        (["--url", "packages.example.com", "--key", "ABCD"], "invalid URL"),
        (["--url", "https://example.com/$(id)", "--key", "ABCD"], "invalid URL"),
        (["--url", "https://example.com", "--key", "ABCD"], "cannot find the signing key"),
        (["--architectures", "armhf"], "unknown architecture armhf"),
        (["--out", "."], "neither an empty directory nor a release"),
    ],
)
def test_release_with_wrong_parameters_fails_before_it_builds(
    tmp_path: Path,
    monkeypatch: pytest.MonkeyPatch,
    capsys: pytest.CaptureFixture[str],
    arguments: list[str],
    message: str,
) -> None:
    monkeypatch.chdir(tmp_path)
    monkeypatch.setenv("GNUPGHOME", str(tmp_path))
    (tmp_path / "gpg.conf").write_text("no-autostart\n")
    assert release.main(["--out", str(tmp_path / "out"), *arguments]) == 1
    output = capsys.readouterr()
    assert message in output.err
    assert not output.out
    assert not (tmp_path / "out").exists()
