"""A retry deploys cancelled changes, even if the source's variables have changed since."""

from __future__ import annotations

import pytest

from tests.releases.ordinary_stack import FILES, running_stack

MANIFEST = 'variables { mode = "a" }\n' + FILES["app.mill"].replace(
    '["migrate"]', '["migrate", "${var.mode}"]'
)


@pytest.mark.slow
def test_retry_deploys_a_commit_that_repeats_cancelled_changes(tmp_path):
    with running_stack(tmp_path, files={"app.mill": MANIFEST}) as stack:
        stack.push("v2", "app")
        stack.wait_until(lambda: stack.has_container("migrate", "v2"), "the migration runs")
        assert stack.run(f"mill cancel {stack.show()['reason']}").code == 0
        stack.settle()
        assert stack.run("mill git set prod --var mode=b").code == 0
        stack.push("post", "blog")
        stack.settle()
        assert [item["kind"] for item in stack.show()["obstacles"]] == ["repeat"]
        assert stack.run("mill git sync prod --retry").code == 0
        stack.settle()
        assert stack.is_serving("web", "v2")
