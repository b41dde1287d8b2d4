"""Tests of `mill receipt`: deployed commits, manual changes, and verification of an
exported file.
"""

from __future__ import annotations

import json

import pytest

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import DeployTrigger
from tests.api.cluster import ApiTestCluster
from tests.cli.conftest import CliRunner
from tests.cli.deploy_history import SECOND_MANIFEST, deploy_manifest

# a fixture
from tests.cli.deploy_history import cluster_with_history as cluster_with_history  # noqa: PLC0414


@pytest.fixture
async def cluster(cluster: ApiTestCluster) -> ApiTestCluster:
    """Return a cluster whose nodes all support receipts."""
    await cluster.nodes[0].ledger.propose_command(c.Trim(0, named=True))
    return cluster


@pytest.fixture
def deploy_day(cluster_with_history: ApiTestCluster) -> str:
    """Return the date on which the fixture's deploys ran."""
    return json.loads(cluster_with_history.nodes[0].state.receipts[0][0])["ended"][:10]


async def test_receipt_shows_the_commit_and_later_manual_changes(
    mill: CliRunner, cluster_with_history: ApiTestCluster, deploy_day: str
) -> None:
    node = cluster_with_history.nodes[0]
    alloc = next(item.id for item in node.state.allocations.values() if item.live)
    for _ in range(2):
        await node.ledger.propose_command(
            c.RecordExec(container=alloc, node="node-1", by="dan", command="sh")
        )
    lines = (await mill.run_async("receipt", "d-22")).lines
    assert lines[0].startswith("d-22: deployed at ")
    assert lines[0].endswith('shop@bbbbbbb, Bob, "More at once"')
    assert lines[1].startswith("  web: update, revision 2, registry.test/web:v1@sha256:aaaaaa")
    assert lines[1].endswith(", on node-1")
    assert lines[2].startswith("d-36: deployed at ")
    assert lines[2].endswith(", carol")
    assert lines[4].startswith("manual action: ")
    assert lines[4].endswith(", dan: exec in web, 2 times")
    assert len((await mill.run_async("receipt", deploy_day)).lines) == 7
    now = json.loads((await mill.run_async("receipt", "--json")).out)
    assert [item["deploy"] for item in now["receipts"]] == ["d-22", "d-36"]
    assert (await mill.run_async("receipt", "1999")).lines == ["  no receipts for that time"]
    assert (await mill.run_async("receipt", "d-1")).code == 5
    assert (await mill.run_async("receipt", "yesterday")).code == 5


@pytest.mark.usefixtures("cluster_with_history")
async def test_saved_receipts_are_verified_without_a_cluster(mill: CliRunner) -> None:
    saved = await mill.run_async("receipt", "save", "all.jsonl")
    mill.address = ""
    assert mill("receipt", "verify", "all.jsonl").out == saved.out
    key = saved.lines[1].split()[-1]
    assert mill("receipt", "verify", "all.jsonl", key).code == 0
    assert mill("receipt", "verify", "all.jsonl", "0" * 64).code == 1
    file = mill.work_dir / "all.jsonl"
    file.write_bytes(file.read_bytes().replace(b"Bob", b"Eve"))
    tampered = mill("receipt", "verify", "all.jsonl")
    assert (tampered.code, "at receipt 2" in tampered.err) == (1, True)


async def test_receipt_for_now_shows_only_running_revisions(
    mill: CliRunner, cluster_with_history: ApiTestCluster
) -> None:
    lines = (await mill.run_async("receipt")).lines
    assert [line.split(", ")[1] for line in lines if ", revision " in line] == ["revision 3"]
    assert "  web: changed later by d-36" in lines


async def test_image_history_outlasts_the_kept_revisions(
    mill: CliRunner, cluster_with_history: ApiTestCluster
) -> None:
    for number in range(2, 9):
        await deploy_manifest(
            cluster_with_history,
            SECOND_MANIFEST.replace(b"v1", b"v%d" % number),
            DeployTrigger(author="dan"),
        )
    earlier = json.loads((await mill.run_async("why", "web", "image", "--json")).out)["earlier"]
    assert [row["value"].partition("@")[0][-2:] for row in earlier] == [
        f"v{number}" for number in range(7, 0, -1)
    ]
    assert earlier[-1]["origin"]["author"] == "Alice"
