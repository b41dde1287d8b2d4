"""The advisory of `mill doctor` for a runc without its security fixes."""

from __future__ import annotations

import gzip

import pytest

from reconciler.node.host_warnings import find_missing_optional_features
from reconciler.node.runc_fixes import ESCAPES, check_runc


@pytest.fixture
def install_runc(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", str(tmp_path))

    def install(version, changelog=""):
        (tmp_path / "runc").write_text(
            f"#!/bin/sh\necho 'runc version {version}'; echo spec: 1.2\n"
        )
        (tmp_path / "runc").chmod(0o755)
        (tmp_path / "changelog.gz").write_bytes(gzip.compress(changelog.encode()))
        return tmp_path / "changelog.gz"

    return install


@pytest.mark.parametrize("version", ["1.0.3", "1.1.15+ds1", "1.2.7", "1.3.2", "1.4.0-rc.2"])
def test_version_without_the_fixes_is_named(install_runc, version):
    advisory = check_runc(install_runc(version))
    assert f"runc {version} has no known fix for {', '.join(ESCAPES)}," in advisory.what


@pytest.mark.parametrize(
    "version", ["1.2.8", "1.3.3-0ubuntu1~24.04.2", "1.4.0-rc.3", "1.4.1", "1.10.0", "2.0.0"]
)
def test_fixed_version_has_no_advisory(install_runc, version):
    assert check_runc(install_runc(version)) is None


def test_backports_count_only_for_the_packaged_program(install_runc):
    entry = "runc (1.1.15+ds1-2+deb13u1) trixie-security; urgency=high\n"
    assert check_runc(install_runc("1.1.15+ds1", entry + " ".join(ESCAPES))) is None
    partly = check_runc(install_runc("1.1.15+ds1", entry + " ".join(ESCAPES[:2])))
    assert f"no known fix for {ESCAPES[2]}, by" in partly.what


def test_changelog_of_another_runc_is_ignored(install_runc):
    changelog = install_runc("1.1.4", f"runc (1.3.3+ds1-1) unstable\n{' '.join(ESCAPES)}")
    assert ESCAPES[0] in check_runc(changelog).what


def test_unknown_version_is_reported_as_unknown(install_runc):
    install_runc("unknown")
    (advisory,) = [fault for fault in find_missing_optional_features() if fault.name == "runc"]
    assert advisory.what.startswith("cannot tell whether runc has its security fixes")
