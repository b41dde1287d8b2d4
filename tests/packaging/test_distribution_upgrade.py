"""The manual's upgrade from Debian 12 to 13, in a simulation by the real apt."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from debian.build import format_python_dependency
from debian.repository import TARGETS
from tests.packaging.static_host import PrivateApt

MANUAL = Path(__file__).parents[2] / "docs/reference/install.md"


def describe_packages(target: str) -> dict[str, str]:
    """Return the control entries of mill, Python and another package that needs that Python."""
    distribution = TARGETS[target][0]
    depends = f"Depends: {format_python_dependency(distribution.python_version)}\n"
    return {
        name: f"Package: {name}\nVersion: {version}\nArchitecture: amd64\n{fields}"
        f"Filename: ./{name}.deb\nSize: 1\n"
        for name, version, fields in (
            ("python3", f"{distribution.python_version}.2", ""),
            ("python3-apt", distribution.python_version, depends),
            ("mill", f"1.0.0{distribution.version_suffix}", depends),
        )
    }


@pytest.mark.parametrize("selection", ["hold", "install"])
@pytest.mark.parametrize("has_new_suite", [True, False])
def test_upgrade_replaces_mill_with_python_and_never_removes_it(
    tmp_path: Path, selection: str, has_new_suite: bool
) -> None:
    old, new = describe_packages("debian12-amd64"), describe_packages("debian13-amd64")
    apt = PrivateApt(tmp_path / "apt", "", "", "amd64", "")
    (apt.root / "status").write_text(
        "\n".join(
            f"{entry}Status: {selection if name == 'mill' else 'install'} ok installed\n"
            for name, entry in old.items()
        )
    )
    available = new if has_new_suite else new | {"mill": old["mill"]}
    (tmp_path / "Packages").write_text("\n".join(available.values()))
    (apt.root / "etc/apt/sources.list").write_text(f"deb [trusted=yes] file:{tmp_path} ./\n")
    assert apt.run("update")[0] == 0
    (command,) = re.findall(r"(?m)^apt-get (full-upgrade .*)", MANUAL.read_text())
    code, output = apt.run("--simulate", *command.split())
    assert "Remv" not in output
    upgraded = set(re.findall(r"(?m)^Inst (\S+)", output))
    assert upgraded == (set(new) if has_new_suite else set()), output
    assert code == 0 or not has_new_suite
