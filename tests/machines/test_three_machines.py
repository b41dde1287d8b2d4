"""Three machines form a cluster: the seed's deploy, and what becomes of it when one dies."""

from __future__ import annotations

import shlex
import signal

import pytest

from tests.end_to_end.seed import PLAIN, SEED, answered
from tests.machines.cluster import Machines

pytestmark = [pytest.mark.containers, pytest.mark.timeout(400)]


def test_the_seed_is_deployed_and_answers_on_each_of_three_machines(here: Machines) -> None:
    here.mill(2, "secret", "set", "db.url", "postgres://db")
    done = here.deploy(3, SEED)
    assert done.returncode == 0, done.stdout + done.stderr
    kinds = [line.split(" on ")[0].split(" (")[0].strip() for line in done.stdout.splitlines()]
    assert kinds[0] == "pulling images..."
    assert sorted(kinds[1:4]) == ["api: scheduled", "web: scheduled", "web: scheduled"]
    assert kinds[-1] == "deployed"
    allocs = here.allocations()
    assert len({a["node"] for a in allocs.values() if a["service"] == "web"}) == 2
    for number in (1, 2, 3):
        assert len(here.answering(number)) == 2
    _names_resolve_and_answer_on_every_node(here)


def test_an_address_that_moves_is_served_by_whoever_has_it_at_the_moment(here: Machines) -> None:
    """What keepalived does: it asks each node's own loopback, and gives the address to one."""
    here.deployed(1, PLAIN)
    floating = f"{here.lab.subnet}.100"
    for holder, asked in ((1, 2), (2, 3)):
        assert here.curl(
            holder, "http://127.0.0.1/.well-known/mill/health", "-f") == "serving\n 200"
        here.lab.run(holder, ["ip", "addr", "add", f"{floating}/24", "dev", "eth0"])
        here.lab.run(asked, ["ip", "neigh", "flush", "all"])
        told = here.curl(asked, f"http://{floating}/", "-H", "Host: app.example.com")
        here.lab.run(holder, ["ip", "addr", "del", f"{floating}/24", "dev", "eth0"])
        assert told.startswith("service=web ")
        assert told.endswith(" 200")


def test_git_push_deploys_over_https_from_any_machine(here: Machines) -> None:
    folder = here.folder / "app"
    folder.mkdir()
    text = PLAIN.replace("REG", here.registry)
    (folder / "app.mill").write_text(text)
    who = ("-c", "user.name=Ada", "-c", "user.email=ada@example.com")

    def run(*words: str) -> str:
        env = [*here.env(2), "env", "-u", "GIT_SSL_CAINFO", "-C", str(folder)]
        done = here.lab.run(2, [*env, "sh", "-c", f"{shlex.join(words)} 2>&1; echo ended with $?"])
        assert "ended with 0" in done.stdout, done.stdout
        return done.stdout

    run("git", "init", "-q", "-b", "main")
    run("git", "add", ".")
    run("git", *who, "commit", "-q", "-m", "first")
    here.mill(2, "git", "add", "app")
    assert "https://" in run(*here.argv("git", "remote", "app"))
    told = run("git", "push", "mill", "main")
    assert "remote:   deployed (" in told
    assert "remote:   web: http://app.example.com/" in told
    assert len(here.answering(3)) == 2
    here.mill(2, "git", "remove", "app", "--prune")


def _names_resolve_and_answer_on_every_node(here: Machines) -> None:
    vips = set()
    for alloc, row in here.allocations().items():
        number = int(row["node"].removeprefix("node-"))
        vip = here.inside(number, alloc, ["dig", "+short", f"@{here.dns(number)}", "web.mill"])
        vips.add(vip)
        told = here.inside(number, alloc, ["curl", "-s", "-m", "10", "-w", " %{http_code}", "-H",
                                           "Connection: close", f"http://{vip}:3000/#[1-20]"])
        assert len(answered(told)) == 2
    assert len(vips) == 1


def test_a_killed_agent_leaves_its_containers_and_a_new_one_takes_them_up(here: Machines) -> None:
    here.deployed(1, PLAIN)
    before = here.allocations()
    leader = here.leader()
    other = leader % 3 + 1
    here.kill(leader)
    assert len(here.answering(leader)) == 2
    here.until(lambda: here.leader(other) not in (0, leader))
    here.agent(leader)
    here.until(lambda: here.ready({1, 2, 3}, voters=3, asked=other))
    assert here.allocations(other).keys() == before.keys()
    assert all(a["restarts"] == 0 for a in here.allocations(other).values())


def test_a_stopped_agent_hands_leadership_over(here: Machines) -> None:
    leader = here.leader()
    other = leader % 3 + 1
    here.signal(leader, signal.SIGTERM)
    assert here.agents.pop(leader).wait(60) == 0
    here.until(lambda: here.leader(other) not in (0, leader))
