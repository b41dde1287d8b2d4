"""`mill export` on a cluster with sources: what it writes, names, refuses and cleans up."""

from __future__ import annotations

import resource
from collections.abc import Iterator
from pathlib import Path

import pytest

from tests.releases.ordinary_stack import HEALTH, Stack, running_stack
from tests.releases.user import User

pytestmark = pytest.mark.slow

IMAGE = f'image = "registry.test/blog:v1"; {HEALTH}'
LOGO = bytes(range(256)) * 20


@pytest.fixture
def stack(tmp_path: Path) -> Iterator[Stack]:
    with running_stack(tmp_path, "--approval") as stack:
        (tmp_path / "logo.bin").write_bytes(LOGO)
        manifests = {
            "tool": f'service "tool" {{ {IMAGE} }}',
            "photos": f'project = "photos"\nservice "ui" {{ {IMAGE}\n'
            'file "/logo.png" { from = "logo.bin" } }',
        }
        for name, text in manifests.items():
            (tmp_path / f"{name}.mill").write_text(text)
            stack.user.read(f"mill deploy {tmp_path}/{name}.mill")
        yield stack


def test_export_writes_manual_deploys_and_names_the_rest(stack: Stack, tmp_path: Path) -> None:
    out = tmp_path / "out"
    output = stack.user.read(f"mill export {out}")
    files = sorted(path for path in out.rglob("*") if path.is_file())
    names = ["photos/photos.mill", "photos/ui.logo.png", "tool.mill"]
    assert files == [out / name for name in names]
    assert {path.stat().st_mode & 0o777 for path in files} == {0o600}
    assert files[1].read_bytes() == LOGO
    assert files[0].read_text().startswith('project = "photos"\n\nservice "ui" {\n  image = ')
    assert "left out source prod, whose manifests are in http" in output
    assert "left out environment staging" in output
    assert "warning" not in output

    files[2].write_text("edited")
    assert "is not empty" in stack.user.run(f"mill export {out}").stderr
    assert "Not a directory" in stack.user.run(f"mill export {files[2]}").stderr
    assert files[2].read_text() == "edited"
    token = stack.user.read_json("mill token create --role deploy")["token"]
    assert "admin" in User(stack.cluster, "ci", token).run(f"mill export {out}-2").stderr
    assert not Path(f"{out}-2").exists()

    # Neither a manifest nor a repository can hold these.
    (tmp_path / "job.mill").write_text(f'service "job" {{ {IMAGE}; depends_on = ["db"] }}')
    stack.user.read(f"mill deploy {tmp_path}/job.mill {stack.checkout}/db.mill --allow-unsafe db")
    assert "the export would change job," in stack.user.read(f"mill export {out}-2")
    assert "# It also depends on db," in Path(f"{out}-2/app.mill").read_text()
    stack.user.read("mill scale blog=2")
    stack.user.read("mill git remove staging")
    for name, size in (("a", "1G"), ("b", "2G")):
        volume = f'volume "s" {{ path = "/s"; size = "{size}"; shared = true; backup = false }}'
        (tmp_path / "one.mill").write_text(f'service "{name}" {{ {IMAGE}; {volume} }}')
        stack.user.read(f"mill deploy {tmp_path}/one.mill")
    output = stack.user.read(f"mill export {out}-3")
    assert "the manual changes to blog are neither" in output
    assert "leaves out blog-staging, db-staging" in output
    assert "must be edited before it can be deployed: volume `s` has a different size" in output


def test_failed_export_leaves_no_file(stack: Stack, tmp_path: Path) -> None:
    (tmp_path / "empty").mkdir()
    limits = resource.getrlimit(resource.RLIMIT_FSIZE)
    resource.setrlimit(resource.RLIMIT_FSIZE, (len(LOGO) - 1, limits[1]))
    try:
        results = [stack.user.run(f"mill export {tmp_path}/{name}") for name in ("empty", "new")]
    finally:
        resource.setrlimit(resource.RLIMIT_FSIZE, limits)
    assert all(result.code and "File too large" in result.stderr for result in results)
    assert list((tmp_path / "empty").iterdir()) == []
    assert not (tmp_path / "new").exists()
