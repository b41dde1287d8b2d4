"""Where a rollback goes, what it skips, and why it is refused."""

# ruff: noqa: F811
from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.errors import Conflict, NotFound
from reconciler.executor.leader.admission.change_requests import RollbackRequest
from reconciler.executor.leader.admission.rollbacks import check_request_not_overtaken
from reconciler.fsm import commands as c
from reconciler.plan.releases.history import find_release_history
from tests.executor.admission_harness import service_manifest
from tests.executor.leader.release_shop import ADA, Shop, app, shop  # noqa: F401
from tests.executor.leader.source_with_secrets import FIRST, SECOND, USES_KEY, live_value

pytestmark = pytest.mark.asyncio(loop_scope="session")


def list_users(shop: Shop) -> str:
    """Return the users of `web` and `worker`, which stand for their versions."""
    return " ".join(shop.state.live_spec(name).user for name in ("web", "worker"))


async def hotfix_worker(shop: Shop, user: int) -> str:
    admitted = await shop.harness.admit(service_manifest("worker", extra=f'user = "{user}"'))
    return shop.harness.execute(admitted)


async def roll_back_service(shop: Shop, name: str = "web", to: int | None = None) -> None:
    shop.harness.execute(await shop.harness.rollback(name, to, ADA))


async def assert_rollbacks_go_through(shop: Shop, *versions: str) -> Conflict:
    """Roll the source back until that is refused, and return the refusal."""
    for users in versions:
        warnings = (await shop.roll_back()).start.warnings
        assert list_users(shop) == users
        assert not any("only an admin" in warning for warning in warnings)
    with pytest.raises(Conflict, match="no earlier commit") as caught:
        await shop.roll_back()
    return caught.value


async def test_source_rollback_skips_a_version_that_was_rolled_back_by_name(shop: Shop):
    for user in (1, 2):
        await shop.release(user)
    await roll_back_service(shop)
    for user in (3, 4, 4):  # the last commit changes no service
        await shop.release(user, discards=("web",))
    await assert_rollbacks_go_through(shop, "3 1", "1 1")


async def test_target_of_an_undone_rollback_is_skipped_until_a_user_returns_to_it(shop: Shop):
    first, _ = await shop.release(1), await shop.release(2)
    await shop.roll_back()
    shop.revert()
    assert "needs --to" in (await assert_rollbacks_go_through(shop)).hint
    shop.harness.cluster.submit(c.ReleaseSourceHold("shop"))
    await shop.release(3, discards=("web",))
    await assert_rollbacks_go_through(shop, "2 1")
    await shop.roll_back(first)
    shop.harness.cluster.submit(c.ReleaseSourceHold("shop"))
    await shop.release(4, discards=("web",))
    assert "needs --to" in (await assert_rollbacks_go_through(shop, "1 1")).hint


async def test_rollback_skips_a_version_that_has_failed_in_a_later_commit(shop: Shop):
    first, second, failed = [await shop.release(user) for user in (1, 2, 1)]
    shop.revert()
    refusal = await assert_rollbacks_go_through(shop)
    assert refusal.hint == f"deployed commits, newest first: {second[:7]}, {first[:7]}"
    with pytest.raises(NotFound, match=f"no recorded deploy of commit {failed}"):
        await shop.roll_back(failed)


async def test_commit_that_was_undone_by_the_watch_of_another_has_not_failed(shop: Shop):
    for user, worker in ((1, 1), (1, 2), (2, 2), (2, 1)):
        await shop.release(user, worker=worker)
    shop.revert()
    await shop.release(3, worker=3)
    await assert_rollbacks_go_through(shop, "1 2", "1 1")


async def test_discarded_hotfix_is_skipped_but_a_commit_with_its_version_is_not(shop: Shop):
    for worker in (7, 1):
        await shop.release(1, worker=worker)
    await hotfix_worker(shop, 7)
    await shop.release(1, discards=("worker",))
    await assert_rollbacks_go_through(shop, "1 7")


async def test_hotfix_that_was_rolled_back_is_skipped_on_an_earlier_commit_too(shop: Shop):
    await shop.release(1, worker=7)
    for user in (2, 3):
        await shop.release(user, worker=user)
        await hotfix_worker(shop, 7)
    await assert_rollbacks_go_through(shop, "3 3", "2 2", "1 7")


async def test_rollback_that_keeps_secrets_skips_a_release_that_differs_only_in_them(shop: Shop):
    for user, value in ((1, FIRST), (2, FIRST), (2, SECOND)):
        await shop.release(user, value)
    await shop.roll_back(keep_secrets=True)
    assert (list_users(shop), live_value(shop.harness)) == ("1 1", SECOND)


async def test_commit_names_its_own_release_and_an_id_names_a_hotfix(shop: Shop):
    first = await shop.release(1)
    hotfix = await hotfix_worker(shop, 7)
    await shop.release(2, worker=2)
    for target, users, is_hotfix in ((first, "1 1", False), (hotfix, "1 7", True)):
        before = shop.state
        rollback = await shop.roll_back(target)
        assert list_users(shop) == users
        assert ("is held until mill git release " in rollback.start.warnings[-1]) == is_hotfix
        shop.harness.cluster.state = before
    with pytest.raises(NotFound, match="no recorded deploy of release d-0"):
        await shop.roll_back("d-0")


async def test_commit_names_its_latest_settings_that_were_not_rolled_back(shop: Shop):
    for user in (1, 2):
        request = shop.same_commit("a" * 40, app(user), FIRST)
        shop.harness.execute(await shop.harness.admission.admit(shop.state, request))
    first, _ = find_release_history(shop.state, "shop").releases
    rollback = await shop.roll_back()
    assert rollback.start.origin.subject.endswith(f"with its earlier settings (release {first})")
    with pytest.raises(Conflict, match=r"already match aaaaaaa$"):
        await shop.roll_back("aaaa")


async def test_hotfix_of_the_head_can_be_rolled_back_while_the_source_is_held(shop: Shop):
    first, head = await shop.release(1), await shop.release(2)
    await shop.harness.deploy(service_manifest("worker", extra='user = "7"'))
    request = RollbackRequest("web", None, ADA, hold=True)
    shop.harness.execute(await shop.harness.admission.admit(shop.state, request))
    rollback = await shop.roll_back(head)
    assert list_users(shop) == "2 1"
    assert rollback.start.origin.subject == f"shop back to {head[:7]}"
    assert "is held until mill git release " in rollback.start.warnings[-1]
    await shop.roll_back(first)
    shop.harness.cluster.submit(c.RecordSourcePoll(name="shop", status="held", head="f" * 40))
    await shop.roll_back(head)  # the branch has moved on, so a resume would not deploy it
    assert list_users(shop) == "2 1"


async def test_source_without_a_hold_can_return_to_its_head(shop: Shop):
    _, head = await shop.release(1), await shop.release(2)
    await roll_back_service(shop)
    await shop.roll_back(head)
    assert list_users(shop) == "2 1"


async def test_rollback_is_overtaken_by_one_that_was_running_when_it_arrived(shop: Shop):
    for user in (1, 2, 3):
        await shop.release(user)
    await roll_back_service(shop)
    request, before = RollbackRequest("web", None, ADA), shop.state
    check_request_not_overtaken(request, before, shop.state)
    admitted = await shop.harness.admission.admit(before, request)
    arrival = shop.harness.cluster.submit(admitted.start)
    shop.harness.cluster.state = before
    shop.harness.execute(admitted)
    with pytest.raises(Conflict, match="already rolled back by ada"):
        check_request_not_overtaken(request, arrival, shop.state)


async def test_service_rollback_skips_the_versions_that_an_earlier_one_went_back_past(shop: Shop):
    for user in (1, 2, 3):
        await shop.release(user)
    await roll_back_service(shop, to=1)
    with pytest.raises(Conflict, match="or were rolled back"):
        await roll_back_service(shop)


async def test_service_rollback_skips_the_target_of_one_that_was_undone(shop: Shop):
    for user in (1, 2, 3):
        await shop.release(user)
    await roll_back_service(shop)
    shop.revert()
    await roll_back_service(shop)
    assert list_users(shop) == "1 1"


async def test_service_rollback_skips_a_version_that_has_failed_in_a_later_commit(shop: Shop):
    for user in (1, 2, 3, 2):
        await shop.release(user)
    shop.revert()
    await roll_back_service(shop)
    assert list_users(shop) == "1 1"


async def test_service_returns_to_a_version_that_one_good_release_had(shop: Shop):
    versions = ((1, 1), (1, 2), (2, 1), (2, 3))
    commits = [await shop.release(user, worker=worker) for user, worker in versions]
    await shop.roll_back(commits[1])
    await roll_back_service(shop, "worker")
    assert list_users(shop) == "1 1"


async def test_service_rollback_skips_a_discarded_hotfix(shop: Shop):
    for worker in (1, 2):
        await shop.release(1, worker=worker)
    await hotfix_worker(shop, 7)
    await shop.release(1, worker=2, discards=("worker",))
    await roll_back_service(shop, "worker")
    assert list_users(shop) == "1 1"


async def test_service_rollback_returns_to_a_hotfix_that_was_deployed_again(shop: Shop):
    await shop.release(1)
    await hotfix_worker(shop, 7)
    await shop.roll_back()
    for user in (7, 8):
        await hotfix_worker(shop, user)
    await roll_back_service(shop, "worker")
    assert list_users(shop) == "1 7"


async def test_service_rollback_without_another_revision_is_refused(shop: Shop):
    await shop.release(1)
    for name, to, error, message in (
        ("web", None, Conflict, "has no revision before 1"),
        ("web", 1, Conflict, "is already running revision 1"),
        ("web", 2, NotFound, "has no revision 2"),
        ("blog", None, NotFound, "service blog not found"),
    ):
        with pytest.raises(error, match=message):
            await roll_back_service(shop, name, to)


async def test_source_rollback_uses_the_latest_secret_if_the_old_version_is_gone(shop: Shop):
    for user, value in ((1, "old"), (2, "new")):
        shop.harness.set_secret("api.key", value)
        await shop.push(service_manifest(extra=f'user = "{user}"\n {USES_KEY}'))
    secret = shop.state.secrets["api.key"]
    secrets = shop.state.secrets | {"api.key": replace(secret, versions=secret.versions[1:])}
    shop.harness.cluster.state = replace(shop.state, secrets=secrets)
    await shop.roll_back()
    assert (shop.state.live_spec("web").user, live_value(shop.harness)) == ("1", "new")


async def test_rollback_between_two_images_with_one_tag_names_their_digests(shop: Shop):
    for digit in "12":
        await shop.push(service_manifest(image=f"registry.example.com/x:v1@sha256:{digit * 64}"))
    subject = (await shop.harness.rollback("web", None, ADA)).start.origin.subject
    assert subject.endswith(f"{'2' * 12} → {'1' * 12} (revision 2 → 1)")


async def test_source_rollback_that_changes_no_route_gives_no_advice_on_routes(shop: Shop):
    for user in (1, 2):
        await shop.release(user)
    assert "--keep-routes" not in str((await shop.roll_back()).start.warnings)


async def test_source_rollback_to_a_singleton_drops_a_later_scaling(shop: Shop):
    for extra in ("singleton = true", ""):
        await shop.push(service_manifest("web", extra=extra))
    shop.harness.execute(await shop.harness.scale("web", 3, replace(ADA, kind="scale")))
    await shop.roll_back()
    spec = shop.state.live_spec("web")
    assert (spec.singleton, spec.replicas) == (True, 1)
