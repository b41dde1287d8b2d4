"""A rollback brings a removed service back only if its target had it, and its name is free."""

import pytest

from tests.releases.ordinary_stack import running_stack

SERVICE = 'service "cron" { image = "registry.test/cron:v1" }\n'


def commit_cron(stack, text):
    (stack.checkout / "cron.mill").write_text(text)
    commit = stack.push("change cron")
    stack.settle()
    return commit


@pytest.mark.slow
def test_service_that_the_target_lacked_stays_removed(tmp_path):
    with running_stack(tmp_path, files={"cron.mill": SERVICE}) as stack:
        target = commit_cron(stack, "")
        commit_cron(stack, SERVICE)
        stack.edit("v2", "blog")
        commit_cron(stack, "")
        stack.user.read(f"mill git rollback prod --to {target}")
        stack.settle()
        assert not stack.is_serving("blog", "v2")
        assert not stack.has_container("cron", "v1")


@pytest.mark.slow
def test_service_that_was_deployed_under_the_freed_name_is_not_replaced(tmp_path):
    with running_stack(tmp_path, files={"cron.mill": SERVICE}) as stack:
        stack.edit("v2", "blog")
        commit_cron(stack, "")
        (tmp_path / "own.mill").write_text(SERVICE.replace("v1", "own"))
        stack.user.read(f"mill deploy {tmp_path / 'own.mill'}")
        stack.user.read("mill git rollback prod")
        stack.settle()
        assert not stack.is_serving("blog", "v2")
        assert stack.list_serving("cron") == {frozenset({"own"})}
