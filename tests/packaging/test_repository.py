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
from debian.repository import TARGETS, write_repository
from debian.signing import create_trial_key
from tests.packaging.static_host import PrivateApt, serve_directory

PACKAGES = (
    ("debian12-amd64", "1.0.0"),
    ("debian12-amd64", "1.1.0"),
    ("debian12-arm64", "1.1.0"),
    ("ubuntu24.04-amd64", "1.1.0"),
    ("ubuntu26.04-amd64", "1.1.0"),
)


@pytest.fixture(scope="module")
def signed_site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    site, staging = tmp_path_factory.mktemp("site"), tmp_path_factory.mktemp("package")
    (staging / "DEBIAN").mkdir()
    (staging / "DEBIAN").chmod(0o755)
    for target, version in PACKAGES:
        distribution, architecture = TARGETS[target]
        (staging / "DEBIAN/control").write_text(
            f"Package: mill\nVersion: {version}{distribution.version_suffix}\n"
            f"Architecture: {architecture}\nMaintainer: test\nDescription: empty\n"
        )
        distribution.pool_dir(site).mkdir(parents=True, exist_ok=True)
        build = ["dpkg-deb", "-Zzstd", "--build", staging, distribution.pool_dir(site)]
        subprocess.run(build, check=True, capture_output=True)
    with create_trial_key() as key:
        assert write_repository(site, "http://127.0.0.1", key) == list(dict(PACKAGES))
        release.write_checksums(site, key)
    return site


@pytest.fixture
def site(signed_site: Path, tmp_path: Path) -> Path:
    return shutil.copytree(signed_site, tmp_path / "site")


@pytest.fixture
def url(site: Path) -> Iterator[str]:
    with serve_directory(site) as address:
        yield address


def create_apt(site: Path, url: str, target: str = "debian12-amd64", key: str = "") -> PrivateApt:
    distribution, architecture = TARGETS[target]
    key = key or (site / "mill.asc").read_text()
    return PrivateApt(site.with_name("apt"), url, distribution.suite, architecture, key)


@pytest.mark.slow
@pytest.mark.parametrize(
    ("target", "package", "expected"),
    [
        ("debian12-amd64", "mill=1.0.0+debian12", "mill_1.0.0+debian12_amd64.deb"),
        ("debian12-arm64", "mill", "mill_1.1.0+debian12_arm64.deb"),
        ("ubuntu24.04-amd64", "mill", "mill_1.1.0+ubuntu24.04_amd64.deb"),
        ("ubuntu26.04-amd64", "mill", "mill_1.1.0+ubuntu26.04_amd64.deb"),
    ],
)
def test_apt_downloads_the_package_of_its_distribution_and_architecture(
    site: Path, url: str, target: str, package: str, expected: str
) -> None:
    apt = create_apt(site, url, target)
    code, output = apt.run("update", "--error-on=any")
    assert code == 0, output
    code, output = apt.run("download", package)
    assert code == 0, output
    assert [path.name for path in apt.root.glob("*.deb")] == [expected]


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
        ("pool/bookworm/*_amd64.deb", "Hash Sum mismatch"),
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
        (["--targets", "debian11-amd64"], "unknown target debian11-amd64"),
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
