"""What people see of plans and sources: each fact once, and nothing that has not changed."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.api.types.plans import DeployPlanResponse
from reconciler.api.types.sources import (
    OutOfSyncRow,
    SourceConditionRow,
    SourceDeployHoldRow,
    SourceRow,
)
from reconciler.cli.output import format_plan
from reconciler.cli.source_formatting import format_source_table_row
from reconciler.fsm.state_records import FieldChange
from reconciler.plan.merged_warnings import merge_warnings
from reconciler.plan.plan_json import Placement, ServicePlan, TaskPlan

NAMES = ("web", "worker", "report")


@pytest.mark.parametrize(
    ("template", "merged"),
    [
        ("this version of {} was rolled back", "this version of {} was rolled back"),
        ("{} is unavailable while it restarts", "each of {} is unavailable while it restarts"),
        ("the task {} is not rolled back", "each of the tasks {} is not rolled back"),
        ("{}: the image has no user", "{}: the image has no user"),
        (
            "{0} is old; run: mill restart {0}",
            "each of {} is old; run: mill restart web worker report",
        ),
    ],
)
def test_warning_about_several_workloads_appears_once(template: str, merged: str) -> None:
    warnings = ["first", *map(template.format, NAMES), "web has no backup", "first"]
    assert merge_warnings(warnings, NAMES) == (
        "first",
        merged.format("web, worker and report"),
        "web has no backup",
    )


def test_warnings_with_different_commands_stay_apart() -> None:
    warnings = tuple(f"{name} is slow; see: mill logs {name}" for name in NAMES)
    assert merge_warnings(warnings, NAMES) == warnings


def test_plan_hides_an_image_whose_digest_stays() -> None:
    digest = "@sha256:" + "a" * 64
    renamed = (
        FieldChange("commit", "a", "b"),
        FieldChange("image", f"x:1{digest}", f"x:2{digest}"),
    )
    rotated = (*renamed, FieldChange("secret.key", "version 1", "version 2"))
    web = ServicePlan("web", "update", rotated, "", "", "", (Placement("node-1", kept=False),))
    worker = replace(web, name="worker", changes=renamed, placements=(Placement("n", kept=True),))
    plan = DeployPlanResponse(
        index=1,
        services=(web, worker),
        tasks=(TaskPlan("report", "update", renamed, ""),),
        warnings=(),
    )
    assert format_plan(plan) == [
        "  web: update",
        "    secret.key: version 1 → version 2",
        "    on node-1",
        "  worker: unchanged",
        "  report: unchanged",
        "  plan: 1 to update, 2 unchanged",
    ]


def test_reason_has_one_clause_for_each_cause_with_the_most_urgent_first() -> None:
    held = "held after a rollback to 1a2b3c4 by ada (500s; slow); revert the commit, or push a fix"
    source = SourceRow(
        **dict.fromkeys(("url", "branch", "path", "poll", "head", "applied", "secret_ref"), ""),
        services=(),
        hosts=(),
        variables={},
        next_poll=None,
        name="prod",
        status="suspended",
        reason="freeze",
        since=None,
        conditions=(
            SourceConditionRow(status="suspended", reason="freeze", since=None),
            SourceConditionRow(status="held", reason=held, since=None),
        ),
        hold=SourceDeployHoldRow(by="ada", since="", reason="500s", commit="", services=NAMES),
        out_of_sync=(
            *(OutOfSyncRow(name=n, reason="rolled back by ada", kind="rollback") for n in NAMES),
            *(OutOfSyncRow(name=n, reason="hotfix by ben", kind="hotfix") for n in ("a", "b")),
        ),
    )
    assert format_source_table_row(source)[-1] == (
        "freeze; held after a rollback to 1a2b3c4 by ada (500s; slow); drift: a, b (hotfix by ben)"
    )
