"""A plain directory as a source: saving a manifest deploys it, and unrelated files
trigger nothing.
"""

from __future__ import annotations

from pathlib import Path

import pytest

from reconciler.git.reader.reader_messages import (
    BranchUnchanged,
    CommitRejected,
    RepositoryUnreachable,
)
from reconciler.git.reader.repository_poller import RepositoryPoller
from tests.git.git_fixtures import WEB_MANIFEST, poll_for_commit, poll_url
from tests.git.leader_harness import LeaderHarness

MANIFEST_WITH_FILE = """\
service "web" {
  image = "registry.example.com/web:v1"
  file "/etc/web.conf" { from = "web.conf" }
}
"""


@pytest.fixture
def source_dir(tmp_path: Path) -> Path:
    directory = tmp_path / "app"
    directory.mkdir()
    (directory / "web.mill").write_text(WEB_MANIFEST)
    return directory


async def test_directory_source_changes_only_with_manifests_and_referenced_files(
    poller: RepositoryPoller, source_dir: Path
) -> None:
    first = await poll_for_commit(poller, f"dir://{source_dir}")
    assert (first.files, first.subject) == ({"web.mill": WEB_MANIFEST.encode()}, "as it is saved")
    for other in ("notes.txt", ".env", "node_modules/x.mill", ".cache/y.mill"):
        (source_dir / other).parent.mkdir(exist_ok=True)
        (source_dir / other).write_text("anything")
    assert await poll_url(poller, f"dir://{source_dir}", first.sha) == BranchUnchanged(first.sha)

    (source_dir / "web.conf").write_text("one")
    (source_dir / "web.mill").write_text(MANIFEST_WITH_FILE)
    with_file = await poll_for_commit(poller, f"dir://{source_dir}", first.sha)
    assert with_file.files["web.conf"] == b"one"
    (source_dir / "web.conf").write_text("another")
    changed = await poll_for_commit(poller, f"dir://{source_dir}", with_file.sha)
    assert changed.files["web.conf"] == b"another"


async def test_change_to_file_named_by_variable_is_detected(
    poller: RepositoryPoller, source_dir: Path
) -> None:
    (source_dir / "test.env").write_text("A=1")
    (source_dir / "web.mill").write_text(
        'variables { env = "test" }\n'
        + WEB_MANIFEST.replace("}", '; env_file = "${var.env}.env" }')
    )
    first = await poll_for_commit(poller, f"dir://{source_dir}")
    (source_dir / "test.env").write_text("A=22")
    changed = await poll_for_commit(poller, f"dir://{source_dir}", first.sha)
    assert changed.files["test.env"] == b"A=22"


async def test_symlinked_manifest_is_rejected_and_missing_directory_is_unreachable(
    poller: RepositoryPoller, source_dir: Path
) -> None:
    (source_dir / "link.mill").symlink_to("/etc/hostname")
    result = await poll_url(poller, f"dir://{source_dir}")
    assert isinstance(result, CommitRejected)
    assert "is a symlink" in result.reason
    assert isinstance(await poll_url(poller, f"dir://{source_dir}/gone"), RepositoryUnreachable)


async def test_saved_manifest_is_deployed_before_next_poll(
    leader: LeaderHarness, source_dir: Path
) -> None:
    await leader.add_source(f"dir://{source_dir}", poll_ms=3_600_000)
    first = await leader.wait_for_status("synced")
    (source_dir / "web.mill").write_text(WEB_MANIFEST.replace("v1", "v2"))
    await leader.wait_until(lambda state: state.sources["app"].applied not in ("", first.head))
