"""`mill receipt`: what ran, from which commit, who changed it by hand; a file that is checked."""

from __future__ import annotations

import json

import pytest

from reconciler.fsm import commands as c
from tests.api.cluster import Cluster
from tests.cli.conftest import Mill
from tests.cli.test_why import shop as shop  # noqa: PLC0414  a fixture


@pytest.fixture
async def cluster(cluster: Cluster) -> Cluster:
    """All that read its log know of receipts."""
    await cluster.nodes[0].ledger.propose(c.Trim(0, named=True))
    return cluster


@pytest.fixture
def day(shop: Cluster) -> str:
    """On which all of it happened."""
    return json.loads(shop.nodes[0].state.receipts[0][0])["ended"][:10]


async def test_one_command_tells_what_ran_from_which_commit_and_who_changed_it_by_hand(
    mill: Mill, shop: Cluster, day: str
) -> None:
    node = shop.nodes[0]
    alloc = next(one.id for one in node.state.allocations.values() if one.live)
    for _ in range(2):
        await node.ledger.propose(c.RecordExec(container=alloc, node="node-1", by="dan",
                                               command="sh"))
    lines = (await mill.beside("receipt", "d-22")).lines
    assert lines[0].startswith("d-22: deployed at ")
    assert lines[0].endswith('shop@bbbbbbb, Bob, "More at once"')
    assert lines[1].startswith("  web: update, revision 2, registry.test/web:v1@sha256:aaaaaa")
    assert lines[1].endswith(", on node-1")
    assert lines[2].startswith("d-36: deployed at ")
    assert lines[2].endswith(", carol")
    assert lines[4].startswith("by hand: ")
    assert lines[4].endswith(", dan: exec in web, 2 times")
    assert len((await mill.beside("receipt", day)).lines) == 7
    now = json.loads((await mill.beside("receipt", "--json")).out)
    assert [one["deploy"] for one in now["receipts"]] == ["d-22", "d-36"]
    assert (await mill.beside("receipt", "1999")).lines == ["  no receipts of that time"]
    assert (await mill.beside("receipt", "d-1")).code == 5
    assert (await mill.beside("receipt", "yesterday")).code == 5


@pytest.mark.usefixtures("shop")
async def test_a_saved_file_is_checked_without_a_cluster(mill: Mill) -> None:
    saved = await mill.beside("receipt", "save", "all.jsonl")
    mill.address = ""
    assert mill("receipt", "verify", "all.jsonl").out == saved.out
    key = saved.lines[1].split()[-1]
    assert mill("receipt", "verify", "all.jsonl", key).code == 0
    assert mill("receipt", "verify", "all.jsonl", "0" * 64).code == 1
    file = mill.folder / "all.jsonl"
    file.write_bytes(file.read_bytes().replace(b"Bob", b"Eve"))
    told = mill("receipt", "verify", "all.jsonl")
    assert (told.code, "at receipt 2" in told.err) == (1, True)
