from __future__ import annotations

from reconciler.fsm import commands as c
from reconciler.fsm.state_records import (
    AlarmChange,
    DeployTrigger,
    Preview,
    PreviewSettings,
    Source,
)
from reconciler.language.spec import AlarmSpec
from tests.fsm.machine import FsmDriver, make_cluster

SSH_URL = "git@git.example.com:team/app.git"


def make_cluster_with_source(url: str) -> FsmDriver:
    """Return a cluster whose source `app` owns an alarm block and has a preview."""
    machine = make_cluster()
    alarm = AlarmChange(alarm="team", action="create", spec=AlarmSpec(name="team"), owner="app")
    for command in (
        c.CreateHostedRepository("app", "main"),
        c.PutSource(Source(name="app", url=url)),
        c.SetSecret("git.app.key", b"n" * 12, b"key"),
        c.SetSecret("git.app.webhook", b"n" * 12, b"hook"),
        c.SetPreviews("app", PreviewSettings(host="p.example.com")),
        c.BeginPreview(
            Source(name="app-login", url=url, secret_ref="git.app.key"),
            Preview(parent_source="app", ref="refs/heads/login", slug="login"),
        ),
        c.StartDeploy(changes=(), alarms=(alarm,), origin=DeployTrigger(), budget_ms=1),
    ):
        assert not machine.submit(command)
    deploy = machine.state.active_deploy
    for step in (c.CommitDeploy, c.ConfirmDeployRoutes, c.FinishDeploy):
        assert not machine.submit(step(deploy))
    return machine
