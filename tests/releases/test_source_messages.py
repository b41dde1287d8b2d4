"""A channel's last message about a source is never outdated."""

from __future__ import annotations

from pathlib import Path

import pytest

from tests.releases.forge import FORGE_URL
from tests.releases.ordinary_stack import Fault, Stack, running_stack

pytestmark = pytest.mark.slow


def subscribe(stack: Stack, kind: str) -> list[str]:
    Path("alarm.mill").write_text(f'alarm "team" {{ slack = "chat"; only = ["{kind}"] }}')
    stack.reader.read(f"mill secret set chat {FORGE_URL}/chat")
    stack.reader.read("mill deploy alarm.mill")
    return stack.cluster.forge.notifications


def test_channel_for_releases_is_told_of_a_rollback(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        messages = subscribe(stack, "release")
        stack.push("v2", "blog")
        stack.wait_until(lambda: messages, "the release is sent")
        stack.reader.read("mill git rollback prod")
        stack.wait_until(lambda: "rolled" in messages[-1], "the rollback is sent")


def test_failed_build_is_sent_after_an_outage_of_the_forge(tmp_path: Path) -> None:
    with running_stack(tmp_path) as stack:
        messages = subscribe(stack, "source")
        stack.cluster.forge.fault = "down"
        stack.wait_until(lambda: messages, "the outage is sent")
        assert "unreachable" in messages[0]
        stack.faults["build", "v2"] = Fault("crash")
        stack.push("v2", "app")
        stack.cluster.forge.fault = ""
        stack.wait_until(lambda: "cannot be built" in messages[-1], "the failure is sent")
