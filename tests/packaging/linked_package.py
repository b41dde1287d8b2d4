"""A small package with the real control file, scripts and unit, which runs this checkout."""

from __future__ import annotations

import shlex
from pathlib import Path

import pytest

from debian.build import build_deb, install_support_files
from debian.runtime import PREFIX
from debian.tools import ROOT
from reconciler.buildkitd.compiler import HOST_ARCHITECTURE
from reconciler.version import VERSION

PROGRAM = """\
#!{python}
import reconciler.version
reconciler.version.VERSION = "{version}"
from reconciler.cli.program import main
main()
"""


def build_linked_package(staging_dir: Path, deb_path: Path, version: str = VERSION) -> Path:
    """Write the package for this host, which claims to be `version`, and return `deb_path`."""
    programs = staging_dir / PREFIX.relative_to("/") / "bin"
    programs.mkdir(parents=True)
    python = f"{ROOT}/.venv/bin/python3"
    for name, text in (
        ("python3", f'#!/bin/sh\nexec {shlex.quote(python)} "$@"\n'),
        ("mill", PROGRAM.format(python=python, version=version)),
    ):
        (programs / name).write_text(text)
        (programs / name).chmod(0o755)
    install_support_files(staging_dir)
    with pytest.MonkeyPatch.context() as patch:
        patch.setattr("debian.build.VERSION", version)
        build_deb(staging_dir, HOST_ARCHITECTURE, deb_path)
    return deb_path
