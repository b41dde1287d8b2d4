"""`mill init` and `mill join` in scripts: --if-needed, --wait and the checks of --start.

`make soak PARTS=ansible` runs this.
"""

from __future__ import annotations

import json

import pytest
from msgspec.structs import replace

from reconciler.api.token_formats import format_join_token, parse_join_token
from reconciler.node.membership_tracking import REMOVED_MARKER_FILE
from tests.machines.cluster import LabClusterFactory
from tests.machines.failed_commands import assert_mill_fails

pytestmark = [pytest.mark.containers, pytest.mark.timeout(900)]


def test_join_waits_for_first_node_and_repeated_setup_accepts_only_the_same_cluster(
    make_machines: LabClusterFactory,
) -> None:
    machines = make_machines(3)
    machines.initialized |= {1, 2, 3}
    init = {n: ("init", "--if-needed", "--data", str(machines.data_dir(n))) for n in (1, 2, 3)}
    first_address = machines.lab.machine(1).address
    join = {n: ("join", first_address, *init[n][1:], "--name", f"node-{n}") for n in (2, 3)}

    assert "omit --start" in assert_mill_fails(machines, 1, 2, *init[1], "--start")
    assert not machines.data_dir(1).exists()
    created = machines.mill_json(1, *init[1], "--name", "node-1")
    assert created["changed"]
    assert machines.mill_json(1, *init[1]) == created | {"token": None, "changed": False}
    assert "--cidr" in assert_mill_fails(machines, 1, 6, *init[1], "--cidr", "10.88.0.0/16")

    machines.start_agent(1)
    machines.wait_until(lambda: bool(machines.get_json(1, "status")))
    token = machines.mill_json(1, "token", "create", "--join", "--uses", "1")["token"]
    machines.kill_agent(1)
    error = assert_mill_fails(machines, 2, 3, *join[2], "--token", token, "--wait", "1s")
    assert "cannot join within" in error
    log = machines.directory / "join.log"
    argv = [f"MILL_TOKEN={token}", *machines.argv(*join[2], "--wait", "10m")]
    waiting = machines.lab.spawn(2, [*machines.env_prefix(2), *argv], log)
    machines.wait_until(lambda: "retrying" in log.read_text())
    machines.start_agent(1)
    assert waiting.wait(150) == 0, log.read_text()

    repeated = json.loads(machines.mill(2, *join[2], "--token", token, "--json"))
    assert (repeated["cluster"], repeated["number"]) == (created["cluster"], 2)
    assert not repeated["changed"]
    assert "did not create" in assert_mill_fails(machines, 2, 6, *init[2])
    # With a retry, these commands would exceed the test's timeout.
    error = assert_mill_fails(machines, 3, 4, *join[3], "--token", token, "--wait", "10m")
    assert "used up" in error
    foreign = format_join_token(replace(parse_join_token(token), fingerprint="0" * 64))
    result = machines.run_mill(3, *join[3], "--token", foreign, "--wait", "10m")
    assert result.returncode
    assert "does not match the token" in result.stderr

    machines.mill(3, *init[3], "--name", "node-3")
    assert "another cluster" in assert_mill_fails(machines, 3, 6, *join[3], "--token", token)
    (machines.data_dir(2) / REMOVED_MARKER_FILE).touch()
    assert "removed" in assert_mill_fails(machines, 2, 6, *join[2], "--token", token)
