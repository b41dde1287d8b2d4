"""What a commit does to a hotfix, with real git and the plain commands."""

from __future__ import annotations

import hashlib
import io
import re
from collections.abc import Iterator
from pathlib import Path
from typing import Any

import pytest

from reconciler.executor.checkout_listings import (
    MAX_LISTING_BYTES,
    CheckoutListing,
    index_files,
    pack_listing,
)
from reconciler.fsm.codec import decode_log_entry
from reconciler.fsm.commands import BeginDrill, RestoreState
from reconciler.oci.build_context import FILE_MODE, MAX_CONTEXT_FILES
from reconciler.versioned_structs import min_data_format_version_for
from tests.releases.forge import FORGE_URL
from tests.side_effects.outside import Registry, running_cluster
from tests.side_effects.world import REPOSITORY, World
from tests.upgrade.versions import WAY_BACK_FORMAT

pytestmark = pytest.mark.slow

MANIFEST = """\
variables { mode = "a" }
service "web" {
  build { }
  env { MODE = var.mode; POOL = "1" }
  QUICK
}
service "worker" {
  build { }
  QUICK
}
task "migrate" {
  build { }
  run = "before"
}
"""
CACHE = 'service "cache" { image = "registry.test/cache:1"; env { SIZE = "1" }; QUICK }\n'
FILES = {
    "shop/app.mill": MANIFEST,
    "shop/cache.mill": CACHE,
    "shop/Dockerfile": "FROM registry.test/base:1\nCOPY . /\n",
    "shop/cart.py": "bug",
    "shop/tax.py": "first",
}


class Shop(World):
    """One source, whose branch `main` is checked out. It is polled only on request."""

    def set_up(self, header: str = "", options: str = "") -> None:
        self.write(FILES | {"shop/app.mill": header + MANIFEST})
        self.write({"alarm.mill": 'alarm "team" { slack = "chat" }\n'})
        self.live = self.push("Add the shop")
        self.run(
            f"mill secret set chat {FORGE_URL}/chat",
            "mill secret set forge forge-token",
            "mill deploy ../alarm.mill",
            f"mill git add prod {REPOSITORY} --path shop --forge gitea --forge-token forge "
            + options,
        )

    @property
    def source(self) -> Any:
        return self.reader.get_json("/v1/sources/prod")

    def hotfix(self, options: str = "", **files: str) -> str:
        """Deploy the live commit with the fix and other `files`, and commit that on `hotfix`."""
        self.git("checkout", "-qB", "hotfix", self.live)
        self.write({f"shop/{name}.py": text for name, text in ({"cart": "fixed"} | files).items()})
        self.git("add", "shop/*.py")
        output = self.run(f"mill deploy --yes {options}")
        self.git("commit", "-qam", "Fix the cart")
        self.git("checkout", "-q", "main")
        return output

    def commit(self, **files: str) -> str:
        self.write({f"shop/{name}.py": text for name, text in files.items()})
        return self.push("Change the shop")

    def sync(self) -> str:
        """Poll the source, and return its status."""
        self.run("mill git sync prod")
        return str(self.source["status"])

    def list_hotfixed(self) -> list[str]:
        return [row["service"] for row in self.reader.get_json("/v1/hotfixes")["hotfixes"]]

    def list_announcements(self) -> list[str]:
        self.cluster.wait(60)
        return [text for text in self.cluster.forge.notifications if "has replaced" in text]

    def assert_held(self, *commands: str) -> str:
        """Assert that the commands leave every container and task alone, and return the reason."""
        with self.expect("", "prod:*"):
            self.run(*commands or ["mill git sync prod"])
        source = self.source
        assert source["status"] == "held", source["reason"]
        return str(source["reason"])

    def assert_synced(self) -> None:
        assert self.sync() == "synced", self.source["reason"]
        assert self.source["applied"] == self.git("rev-parse", "origin/main")
        assert not self.list_hotfixed()


@pytest.fixture
def empty_shop(tmp_path: Path) -> Iterator[Shop]:
    registry = Registry()
    with running_cluster(tmp_path, registry) as cluster:
        yield Shop(cluster, registry)
        assert not cluster.loop.errors


@pytest.fixture
def shop(empty_shop: Shop) -> Shop:
    empty_shop.set_up()
    return empty_shop


class Terminal(io.TextIOWrapper):
    def isatty(self) -> bool:
        return True


def test_author_and_colleagues_see_what_a_hotfix_changes(
    shop: Shop, monkeypatch: pytest.MonkeyPatch
) -> None:
    shop.write({"shop/cart.py": "fixed cart", "shop/draft.sql": "DROP TABLE"})
    (shop.checkout / "shop/tax.py").unlink()
    shop.edit("shop/app.mill", 'POOL = "1"', 'POOL = "2"')
    files = "shop/cart.py", "shop/tax.py (removed)", "shop/draft.sql (untracked)"
    with shop.expect(), monkeypatch.context() as patch:
        outputs = [shop.run("mill plan")]
        patch.setattr(io, "TextIOWrapper", Terminal)
        patch.setattr("sys.stdin", Terminal(io.BytesIO(b"n\n")))
        outputs.append(shop.run("mill deploy", may_fail=True))
    outputs.append(shop.run("mill deploy --yes", user=shop.create_user("ada")))
    for output in outputs:
        assert f"of web differs from {shop.live[:7]} in: env.POOL, {', '.join(files)}" in output
        assert "git does not track: shop/draft.sql;" in output
        assert "runs the task migrate" in output
    assert f"any commit after {shop.live[:7]} that changes web, worker, migrate" in outputs[-1]

    main = shop.admin.open_page("/sources/prod")
    (discard,) = (f for f in main.find_all("form") if "/discard/" in f.attributes["action"])
    assert all(name in discard.text for name in (*files, "env.POOL"))
    page = main.text.replace(discard.text, "")
    assert page.count("Next step") == 1
    before, rollback_row, after = page.partition("Next step")[0].partition("web: env.POOL")
    assert rollback_row, "the rollback's form names the setting that it would undo"
    for text in (shop.run("mill hotfix list"), before + after):
        assert [text.count(name) for name in (*files, "env.POOL")] == [1, 1, 1, 1], text
    assert shop.list_hotfixed() == ["web", "worker", "migrate"]
    assert "draft.sql" in shop.admin.open_page("/services/worker").text
    (alarm,) = [a for a in shop.reader.get_json("/v1/alarms")["alarms"] if a["kind"] == "hotfix"]
    assert "commit its changes (env.POOL, shop/cart.py" in alarm["hint"]
    assert "draft.sql" not in alarm["hint"], "nobody must be told to commit a draft"
    assert alarm["line"] == "mill hotfix list"

    shop.git("checkout", "-q", ".")
    (shop.checkout / "shop/draft.sql").unlink()
    shop.edit("shop/cache.mill", 'SIZE = "1"', 'SIZE = "2"')
    commit = shop.commit()
    assert shop.sync() == "synced"
    live, hotfix, first = shop.reader.get_json("/v1/sources/prod/releases")["releases"]
    assert (live["kept_hotfixes"], "kept_hotfixes" in first) == ([hotfix["id"]], False)
    assert "keeps the hotfix of migrate, web, worker" in shop.run("mill git show prod")
    assert f"With hotfix {hotfix['id']}" in shop.admin.open_page("/sources/prod").text
    status = shop.cluster.forge.statuses[commit, "mill/prod"]
    assert status["state"] == "success"
    assert status["description"].startswith(f"deployed, with hotfix {hotfix['id']}")


def run_on_terminal(shop: Shop, command: str) -> list[str]:
    """Confirm a command on a terminal, and return its lines without the progress bars."""
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("TERM", "xterm")
        patch.setenv("COLUMNS", "200")
        patch.setattr(io, "TextIOWrapper", Terminal)
        patch.setattr("sys.stdin", Terminal(io.BytesIO(b"y\n")))
        text = re.sub(r"\x1b\[[0-9;?]*[A-Za-z]", "", shop.run(command))
    lines = text.replace("[y/N]: ", "\n").splitlines()
    return [line for line in lines if line.strip() and "━" not in line]


def test_hotfix_and_rollback_say_each_thing_once_on_a_terminal(shop: Shop) -> None:
    shop.write({"shop/cart.py": "fixed cart"})
    hotfix = run_on_terminal(shop, "mill plan") + run_on_terminal(shop, "mill deploy")
    piped = shop.run("mill git rollback prod --dry-run")
    rollback = run_on_terminal(shop, "mill git rollback prod")
    assert "  web: update to another build" in hotfix
    assert not re.search("scheduled on|building on|running on|pulling", "".join(hotfix + rollback))
    (warning,) = (line for line in rollback if "migration" in line)
    assert "is not undone" in warning
    assert "must keep" in warning
    assert sum("migration" in line for line in piped.splitlines()) == 2
    assert "web: scheduled on" in shop.run("mill deploy --yes")
    for command in ("mill rollback web --hold", "mill git rollback prod --yes"):
        lines = run_on_terminal(shop, command)
        assert sum(bool(re.search(r"(?<!rolled) back to ", line)) for line in lines) == 1


def test_older_commit_is_held_until_git_has_the_fix(shop: Shop) -> None:
    older = shop.commit(tax="second")
    held = shop.commit(tax="third")  # no poll has seen either
    shop.hotfix()
    reason = shop.assert_held()
    assert "commit its changes (shop/cart.py)" in reason
    alarms = shop.reader.get_json("/v1/alarms")["alarms"]
    assert {alarm["line"] for alarm in alarms} == {"mill hotfix list"}
    assert len(alarms) == 2

    last = shop.reader.get_json("/v1/deploys")["deploys"][0]
    assert last["outcome"] == "cancelled"
    assert "failed" not in shop.run("mill changes")
    assert shop.cluster.forge.statuses[held, "mill/prod"]["state"] == "pending"
    for path in ("/", "/deploys", f"/deploys/{last['id']}"):
        assert "rolled back" not in shop.admin.open_page(path).text.lower()
    shop.cluster.loop.run(shop.cluster.kill_leader(0))
    assert shop.assert_held() == reason
    assert shop.reader.get_json("/v1/deploys")["deploys"][0] == last
    shop.git("push", "-qf", "origin", f"{older}:main")
    shop.assert_held()

    shop.commit(cart="fixed")
    shop.assert_synced()
    assert not shop.list_announcements()
    assert not [text for text in shop.cluster.forge.notifications if "rolled back" in text]


def test_commit_that_was_building_is_held(shop: Shop) -> None:
    shop.commit(tax="second")
    shop.registry.build_s = 600
    shop.admin.read("mill git sync prod")
    shop.cluster.wait(5)
    assert shop.source["status"] == "deploying"
    shop.registry.build_s = 0
    shop.hotfix()
    assert "shop/cart.py" in shop.assert_held()


def test_hotfix_without_the_forge_keeps_the_head_of_the_one_before(shop: Shop) -> None:
    shop.commit(tax="second")
    shop.hotfix()
    shop.cluster.forge.fault = "down"
    shop.hotfix(cart="fixed again")
    shop.cluster.forge.fault = ""
    shop.assert_held()


def test_newer_commit_replaces_a_hotfix_and_that_is_announced(shop: Shop) -> None:
    shop.hotfix()
    commit = shop.commit(tax="second")
    shop.assert_synced()
    (text,) = shop.list_announcements()
    for part in (commit[:7], "of web, worker, migrate", "shop/cart.py"):
        assert part in text
    commands = [decode_log_entry(entry).command for entry in shop.cluster.log.entries]
    assert (
        max(min_data_format_version_for(command).format for command in commands) <= WAY_BACK_FORMAT
    )


@pytest.mark.parametrize(
    ("header", "options"),
    [("", ""), ('project = "shop"\n', "--environment staging --environment-host s.example.com")],
)
def test_hold_lasts_until_a_commit_since_the_live_one_has_the_fix(
    empty_shop: Shop, header: str, options: str
) -> None:
    shop = empty_shop
    shop.set_up(header, options)
    shop.write({"shop/notes.txt": "not for git"})
    if header:
        shop.admin = shop.create_user("ci", "--project shop")
    output = shop.hotfix("--hold" + " --environment staging" * bool(options))
    shop.admin = shop.reader
    assert "ends only with a commit that has its changes" in output
    (shop.checkout / "shop/notes.txt").unlink()
    shop.commit(cart="another bug")
    shop.assert_held()
    shop.git("merge", "-q", "-X", "theirs", "-m", "Merge the fix", "hotfix")
    shop.commit(cart="fixed and tidied")
    shop.assert_synced()
    assert not shop.list_announcements()


def test_commit_from_before_the_live_one_is_no_fix(shop: Shop) -> None:
    shop.git("checkout", "-qb", "feature")
    shop.write({"shop/feature.py": "new"})
    shop.git("add", "shop")
    shop.git("commit", "-qm", "Add a feature")
    shop.git("checkout", "-q", "main")
    shop.live = shop.commit(cart="worse")
    shop.sync()
    shop.hotfix("--hold", cart="bug")
    shop.commit(tax="second")
    shop.commit(tax="third")
    shop.assert_held()
    # This branch has the hotfix's file only because it began before the live commit.
    shop.git("merge", "-q", "--no-edit", "feature")
    shop.commit()
    shop.assert_held()


def test_unchanged_image_holds_nothing(shop: Shop) -> None:
    first = shop.observe()["web:services.digest"]
    shop.hotfix("--hold")
    fixed = shop.observe()["web:services.digest"]
    shop.registry.built_digest = first
    shop.commit(readme="second")
    assert (shop.sync(), shop.list_hotfixed()) == ("synced", ["web", "worker", "migrate"])
    shop.registry.built_digest = fixed
    shop.commit(cart="fixed # with a comment")
    shop.assert_synced()
    assert not shop.list_announcements()


def test_changed_settings_are_held_unless_they_have_the_fix(shop: Shop) -> None:
    shop.run("mill deploy --var mode=safe")
    assert "(env.MODE)" in shop.assert_held("mill git set prod --var mode=fast")
    shop.run("mill git set prod --var mode=safe")
    shop.assert_synced()


def test_approval_is_no_discard(shop: Shop) -> None:
    shop.run("mill git gate prod --approval")
    commit = shop.commit(tax="second")
    assert shop.sync() == "gated"
    shop.hotfix()
    assert "this commit is held" in shop.run("mill plan --source prod")
    output = shop.run(f"mill git approve prod --commit {commit}")
    assert "an approval does not discard a hotfix" in output
    assert "mill hotfix" not in shop.assert_held()
    assert commit[:7] in shop.run("mill hotfix discard web")
    shop.assert_synced()
    assert not shop.list_announcements()


def test_removal_is_held_but_a_scaling_holds_nothing(shop: Shop) -> None:
    shop.commit(tax="second")
    shop.git("checkout", "-q", shop.live)
    shop.edit("shop/cache.mill", 'SIZE = "1"', 'SIZE = "2"')
    shop.run("mill deploy cache.mill", "mill scale web=2")
    shop.git("checkout", "-qf", "main")
    assert (shop.sync(), shop.list_hotfixed()) == ("synced", ["cache"])
    shop.git("rm", "-q", "shop/cache.mill")
    shop.commit()
    assert "cache would be removed" in shop.assert_held()


def test_each_of_two_hotfixes_holds_and_is_discarded_by_itself(shop: Shop) -> None:
    shop.hotfix("--hold")
    shop.hotfix(tax="also fixed")  # this one keeps the hold
    shop.edit("shop/cache.mill", "cache:1", "cache:2")
    shop.run("mill deploy cache.mill --hold", user=shop.create_user("ci", "--service cache"))
    shop.edit("shop/cache.mill", "cache:2", "cache:3")
    shop.commit(cart="fixed")
    assert shop.assert_held().count("hotfix d-") == 2
    shop.run("mill hotfix discard cache")
    assert shop.list_hotfixed() == ["web", "worker", "migrate"]
    assert "shop/tax.py" in shop.assert_held()
    shop.run("mill hotfix discard web")
    shop.assert_synced()


def test_hold_can_be_added_to_a_running_hotfix(shop: Shop) -> None:
    shop.hotfix()
    shop.git("checkout", "-q", "hotfix")
    with shop.expect("", "*:services.* *:tasks.* prod:*"):
        assert "replaces" not in shop.run("mill deploy --hold")
    hotfixes = shop.reader.get_json("/v1/hotfixes")["hotfixes"]
    assert len({row["deploy"] for row in hotfixes}) == 1, "the task is held with its services"
    shop.run("mill deploy --hold")
    assert shop.reader.get_json("/v1/hotfixes")["hotfixes"] == hotfixes
    shop.git("checkout", "-q", "main")
    shop.commit(tax="second")
    shop.assert_held()


@pytest.mark.parametrize("rollback", ["mill git rollback prod", "mill rollback web --hold"])
def test_rollback_to_a_hotfix_restores_its_record(shop: Shop, rollback: str) -> None:
    shop.hotfix("--hold")
    shop.hotfix(cart="broken")
    shop.run(rollback)
    assert "shop/cart.py" in shop.run("mill hotfix list")
    shop.commit(tax="second")
    shop.assert_held("mill git resume prod")
    shop.run(f"mill hotfix discard {shop.list_hotfixed()[1]}")
    shop.assert_synced()


def test_commit_is_released_once_its_hotfix_is_rolled_back(shop: Shop) -> None:
    shop.commit(tax="second")
    shop.hotfix()
    shop.assert_held()
    shop.run("mill rollback web worker")
    assert "of migrate by" in shop.source["reason"]
    shop.run("mill git rollback prod", "mill git resume prod")
    shop.assert_synced()


@pytest.mark.parametrize("fault", ["down", "silent"])
def test_hotfix_needs_no_forge_and_then_only_its_version_ends_it(shop: Shop, fault: str) -> None:
    shop.cluster.forge.fault = fault
    shop.write({"shop/notes.txt": "not for git"})
    assert "does not track: notes.txt" in shop.run("mill plan")
    (shop.checkout / "shop/notes.txt").unlink()
    assert "cannot compare the files of web, worker, migrate" in shop.hotfix("--hold")
    assert "its files are unknown" in shop.run("mill hotfix list")
    shop.cluster.forge.fault = ""
    shop.commit(cart="fixed", tax="second")
    assert "exactly the version" in shop.assert_held()
    shop.commit(tax="first")
    shop.assert_synced()


def test_list_beyond_the_limit_counts_as_unknown(shop: Shop) -> None:
    output = shop.hotfix("--hold", **{f"{'long' * 50}{number}": "new" for number in range(300)})
    assert "and 251 more" in output
    assert "the list exceeds 64 KiB" in output
    assert max(map(len, shop.cluster.log.entries)) < 16 * 1024
    shop.commit(cart="fixed")
    shop.assert_held()


def test_hotfix_of_only_untracked_files_is_held_for_them(shop: Shop) -> None:
    shop.commit(tax="second")
    shop.git("checkout", "-q", shop.live)
    shop.write({"shop/patch.py": "fixed"})
    shop.run("mill deploy --yes")
    shop.assert_held()
    shop.git("checkout", "-q", "main")
    shop.commit()
    shop.assert_synced()


def test_files_are_compared_as_git_would_store_them(shop: Shop) -> None:
    shop.git("config", "core.autocrlf", "true")
    shop.git("config", "core.safecrlf", "false")
    shop.live = shop.commit(cart="bug\r\n", tax="first\r\n")
    shop.sync()
    assert "in: shop/cart.py\n" in shop.hotfix("--hold", cart="fixed\r\n")
    shop.commit(cart="fixed\r\n", tax="second\r\n")
    shop.assert_synced()


def test_token_that_may_only_plan_a_service_learns_no_file_names(shop: Shop) -> None:
    (shop.checkout / "shop/tax.py").unlink()
    for name, options in (("viewer", "--role read"), ("ci", "--service cache")):
        output = shop.run("mill plan", user=shop.create_user(name, options))
        assert "this token may not deploy it" in output
        assert "tax.py" not in output


def test_listing_of_the_largest_build_context_fits_in_a_request() -> None:
    ids = (hashlib.sha256(b"%d" % number).hexdigest() for number in range(MAX_CONTEXT_FILES))
    entries = [
        (f"src/package{n // 500}/module{n // 20}/component_{n}.tsx", FILE_MODE, blob[:40])
        for n, blob in enumerate(ids)
    ]
    assert len(pack_listing(CheckoutListing(index_files(entries)))) < MAX_LISTING_BYTES


def test_hold_is_refused_without_a_source(shop: Shop) -> None:
    assert "belong to no git source" in shop.run("mill deploy ../alarm.mill --hold", may_fail=True)


def test_plan_of_the_commit_with_the_fix_has_no_hotfix_warnings(shop):
    shop.hotfix()
    shop.commit(cart="fixed", tax="second")
    assert "ends the hotfix of web, worker and migrate\n" in shop.run("mill plan --source prod")
    assert "hotfix_warnings" not in shop.run("mill plan --source prod --json")


def test_hotfix_in_a_drill_does_not_read_the_repository(shop):
    shop.write({"passphrase": "a long enough passphrase"})
    arguments = "../cluster.backup --passphrase-file ../passphrase"
    shop.run(f"mill backup {arguments}")
    cluster = shop.cluster
    cluster.loop.run(cluster.reboot(loses_disks=True))
    shop.run(f"mill restore {arguments}")
    # A drill restores only from a store, which this cluster lacks. So replay that restore.
    commands = [decode_log_entry(entry).command for entry in cluster.log.entries]
    cluster.loop.run(cluster.reboot(loses_disks=True))
    ledger = cluster.processes[cluster.log.leader].node.ledger
    for command in (BeginDrill(), *(c for c in commands if isinstance(c, RestoreState))):
        cluster.loop.run(ledger.propose_command(command))
    cluster.forge.fault = "down"
    shop.edit("shop/cache.mill", 'SIZE = "1"', 'SIZE = "2"')
    output = shop.run("mill plan cache.mill")
    assert "hotfix" in output
    assert "the repository cannot be read" not in output


ALL = ["web", "worker", "migrate"]
FAILING_TASK = 'task "check" { image = "registry.test/check:fails"; run = "before" }\n'


def list_advised_commands(shop: Shop) -> set[str]:
    alarms = shop.reader.get_json("/v1/alarms")["alarms"]
    return {alarm["line"] for alarm in alarms if alarm["kind"] in ("hotfix", "source")}


def decline(shop: Shop, command: str) -> str:
    """Run a command on a terminal, answer no, and assert that nothing changes."""
    with shop.expect(), pytest.MonkeyPatch.context() as patch:
        patch.setattr(io, "TextIOWrapper", Terminal)
        patch.setattr("sys.stdin", Terminal(io.BytesIO(b"n\n")))
        output = shop.run(command, may_fail=True)
    assert "not confirmed" in output
    return output


def test_resolved_hotfix_runs_until_its_commit_has_passed_the_gates(shop: Shop) -> None:
    shop.run("mill git gate prod --approval --protected")
    shop.hotfix(tax="fixed")
    assert "push the fix first" in shop.run("mill hotfix resolve web", may_fail=True)
    earlier = shop.commit(tax="fixed")
    shop.sync()
    assert list_advised_commands(shop) == {"mill hotfix list"}
    shop.commit(cart="squashed")
    shop.sync()
    assert list_advised_commands(shop) == {"mill hotfix resolve web"}
    assert "in: shop/cart.py\n" in decline(shop, "mill hotfix resolve web")
    assert shop.live[:7] in decline(shop, "mill hotfix discard web")
    bob = shop.create_user("bob")
    assert "protected" in shop.run("mill hotfix resolve web", user=bob, may_fail=True)

    head = shop.commit(cart="reviewed")  # no poll has seen it
    with shop.expect("", "prod:*"):
        assert head[:7] in shop.run("mill hotfix resolve worker")
    assert list_advised_commands(shop) == {"mill git show prod"}
    shop.cluster.loop.run(shop.cluster.kill_leader(0))
    shop.git("push", "-qf", "origin", f"{earlier}:main")
    shop.assert_held("mill git sync prod", "mill git approve prod")
    shop.commit(cart="tidied")
    shop.sync()
    assert "but differs from it in: shop/cart.py" in shop.run("mill git approve prod")
    shop.assert_synced()
    assert not shop.list_announcements()


def test_page_of_a_held_source_leads_with_the_button_that_resolves(shop: Shop) -> None:
    shop.hotfix("--hold")
    shop.commit(cart="squashed")
    assert shop.assert_held().endswith("mill hotfix resolve web")
    assert list_advised_commands(shop) == {"mill hotfix resolve web"}

    def find_first_form() -> Any:
        page = shop.admin.open_page("/sources/prod")
        assert "confirm or revert" not in page.text
        return next(f for f in page.find_all("form") if "/prod/" in f.attributes.get("action", ""))

    stale = find_first_form()
    shop.commit(cart="reviewed")
    shop.admin.submit(stale)
    shop.assert_held()
    shop.admin.submit(find_first_form())
    shop.settle()
    assert not shop.list_hotfixed()


@pytest.mark.parametrize("is_live", [True, pytest.param(False, marks=pytest.mark.soak)])
def test_fix_in_another_service_ends_a_resolved_hotfix(shop: Shop, is_live: bool) -> None:
    shop.run("mill deploy --var mode=safe --hold")
    shop.edit("shop/cache.mill", 'SIZE = "1"', 'SIZE = "2"')
    shop.commit()
    if is_live:
        shop.sync()
    assert "before the hotfix: env.MODE" in shop.run("mill hotfix resolve web")
    shop.assert_synced()
    shop.run("mill rollback web", "mill git sync prod")
    assert "safe" in str(shop.observe()["web:container.env"])


@pytest.mark.parametrize("kind", ["same", "resolved", "unknown"])
def test_reverted_fix_does_not_end_a_hold(shop: Shop, kind: str) -> None:
    shop.cluster.forge.fault = "down" if kind == "unknown" else ""
    shop.hotfix("--hold", tax="fixed")
    shop.cluster.forge.fault = ""
    shop.run("mill git suspend prod")
    shop.commit(cart="squashed" if kind == "resolved" else "fixed", tax="fixed")
    if kind == "resolved":
        assert "mill git resume prod" in shop.run("mill hotfix resolve web")
    shop.commit(cart="bug")
    reason = shop.assert_held("mill git resume prod")
    assert kind == "unknown" or reason.endswith("commit its changes (shop/cart.py)")
    shop.commit(cart="fixed and tidied")
    shop.assert_synced()


def test_new_image_from_the_same_files_holds_only_an_older_commit(shop: Shop) -> None:
    shop.commit(tax="second")
    shop.git("checkout", "-q", shop.live)
    shop.registry.move_tags()
    shop.run("mill deploy --no-cache --hold")
    assert shop.list_hotfixed() == ALL
    assert "a new image" in shop.assert_held()
    shop.git("checkout", "-q", "main")
    shop.commit()  # a later commit, with the image that was built for the held one
    shop.assert_synced()
    assert not shop.list_announcements()


@pytest.mark.parametrize("is_tag_moved_again", [False, True])
def test_moved_tag_is_a_change_that_an_older_commit_has_only_with_its_digest(
    shop: Shop, is_tag_moved_again: bool
) -> None:
    shop.edit("shop/cache.mill", "env {", 'pull = "always"; env {')
    shop.live = shop.commit()
    shop.sync()
    shop.edit("shop/cache.mill", 'SIZE = "1"', 'SIZE = "2"')
    shop.commit()
    shop.git("checkout", "-q", shop.live)
    shop.registry.move_tags()
    shop.run("mill deploy cache.mill --hold")
    shop.git("checkout", "-q", "main")
    if is_tag_moved_again:
        shop.registry.move_tags()
        shop.assert_held()
        shop.commit()
    shop.assert_synced()


@pytest.mark.parametrize(
    ("head", "command"),
    [
        ("failed", "mill hotfix discard web"),
        pytest.param("failed", "mill git sync prod --discard-hotfix", marks=pytest.mark.soak),
        *(
            pytest.param(head, "mill hotfix discard web", marks=pytest.mark.soak)
            for head in ("repeated", "invalid", "empty", "deleted")
        ),
    ],
)
def test_discard_deploys_the_live_commit_if_the_head_cannot_run(
    shop: Shop, head: str, command: str
) -> None:
    digest = shop.observe()["web:services.digest"]
    shop.write({"shop/check.mill": "service {" if head == "invalid" else FAILING_TASK})
    if head == "empty":
        shop.write({f"shop/{name}.mill": "" for name in ("app", "cache", "check")})
    shop.commit()
    if head == "repeated":
        shop.sync()
        shop.commit()
    if head == "deleted":
        shop.git("-C", "../app.git", "branch", "-m", "main", "other")
    status = shop.sync()
    shop.hotfix("--hold")
    with shop.expect():
        assert shop.live[:7] in shop.run("mill hotfix discard web --dry-run")
    assert shop.live[:7] in shop.run(command)
    assert (shop.list_hotfixed(), shop.observe()["web:services.digest"]) == ([], digest)
    assert shop.source["status"] == status


@pytest.mark.parametrize("option", ["", pytest.param("--json", marks=pytest.mark.soak)])
def test_discard_fails_with_its_deploy(shop: Shop, option: str) -> None:
    shop.hotfix()
    shop.write({"shop/check.mill": FAILING_TASK})
    shop.commit()
    result = shop.admin.run(f"mill hotfix discard web {option}")
    assert (result.code, shop.list_hotfixed()) == (1, ALL)
    assert "check" in result.text
    shop.run(f"mill hotfix discard web {option}")
    assert not shop.list_hotfixed()


@pytest.mark.parametrize(
    ("command", "reason"),
    [
        ("mill rollback web", "rolled back"),
        ("mill git rollback prod", "held after a rollback"),
        ("mill git suspend prod", "suspended"),
        ("mill git sync prod", "the forge is down"),
    ],
)
def test_discard_that_cannot_deploy_says_why(shop: Shop, command: str, reason: str) -> None:
    shop.commit(cart="worse")
    shop.run("mill git sync prod", command)
    shop.hotfix()
    if "forge" in reason:
        shop.cluster.forge.fault = "down"
        shop.sync()
    with shop.expect():
        result = shop.admin.run("mill hotfix discard web")
        shop.settle()
    assert result.code == 6
    assert reason in result.text


def test_resolve_is_not_advised_for_the_commit_that_was_rolled_back(shop: Shop) -> None:
    shop.commit(cart="worse")
    shop.run("mill git sync prod", "mill git rollback prod")
    shop.hotfix("--hold")
    shop.sync()
    assert "resolve" not in shop.run("mill alarms", "mill plan --source prod", may_fail=True)
    assert "was rolled back" in shop.run("mill hotfix resolve web --dry-run")


def test_discard_works_in_a_preview(shop: Shop) -> None:
    shop.git("push", "-q", "origin", "HEAD:refs/heads/idea")
    shop.run("mill git previews prod --host '*.preview.example.com'", "mill scale web-idea=2")
    assert shop.list_hotfixed() == ["web-idea"]
    shop.run("mill hotfix discard web-idea")
    assert not shop.list_hotfixed()


def test_resolve_survives_a_restore_and_may_remove_a_service(shop: Shop) -> None:
    shop.hotfix("--hold")
    shop.edit("shop/app.mill", '"worker"', '"jobs"')
    shop.commit(cart="squashed")
    assert "removes worker" in shop.run("mill git suspend prod", "mill hotfix resolve web")
    shop.write({"passphrase": "a long enough passphrase"})
    arguments = "../cluster.backup --passphrase-file ../passphrase"
    shop.run(f"mill backup {arguments}")
    shop.cluster.loop.run(shop.cluster.reboot(loses_disks=True))
    shop.run(f"mill restore {arguments}")
    assert "it is resolved" in shop.run("mill hotfix list")
    shop.run("mill git resume prod")
    shop.assert_synced()


def test_discard_during_a_hung_build_names_the_cancel_that_lets_it_through(shop: Shop) -> None:
    shop.hotfix("--hold")
    shop.commit(tax="second")
    shop.registry.build_s = 600
    shop.admin.read("mill git sync prod")
    shop.cluster.wait(5)
    cancel = f"mill cancel {shop.source['reason']}"
    result = shop.admin.run("mill hotfix discard web")
    assert (result.code, "building" in result.text, cancel in result.text) == (6, True, True)
    assert shop.live[:7] in shop.run(cancel, "mill hotfix discard web")
    assert not shop.list_hotfixed()
