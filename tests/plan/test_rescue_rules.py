"""Truth tables for the limits of rescues and the advice on them, as `volumes.md` describes."""

import re

import pytest
from msgspec.structs import replace

from reconciler.executor.containerd import file_rescue
from reconciler.executor.containerd.rescue_record import Rescue
from reconciler.executor.leader.volumes.rescue_advice import _iter_choices
from reconciler.language.spec import Volume
from tests.plan.watched_release import WEB

GB = 10**9
RESCUE = Rescue(id="r-1", service="web", alloc="a-1", path="/app/files", since_ms=1)
SINGLE = replace(WEB, replicas=1)
MOUNTED = replace(SINGLE, volumes=(Volume(name="data", path=RESCUE.path),))
DATABASE = {"has_database": True}
BESIDE_CODE = {"path": "/app", "new_path": RESCUE.path}
STEP_RE = re.compile(
    r"list it|merge|/tmp|add to|folder|shared|remove|check|change|Deploy|keep [^`]+"
)


@pytest.mark.parametrize(
    ("fields", "spec", "steps"),
    [
        ({}, SINGLE, "list it, add to, Deploy, keep web"),
        ({}, MOUNTED, "keep web"),
        ({}, None, "keep r-1 VOLUME"),
        ({}, replace(SINGLE, per_node=True), "list it, folder, keep r-1 VOLUME"),
        ({}, replace(SINGLE, replicas=2), "list it, add to, shared, Deploy, keep web"),
        ({}, replace(SINGLE, disposable_paths=("/old",)), "merge, add to, Deploy, keep web"),
        ({"failure": "disk full"}, SINGLE, "list it, add to"),
        ({"has_anonymous_volumes": True}, MOUNTED, "keep r-1"),
        ({"path": "/app/line\nbreak"}, SINGLE, "/tmp, add to, Deploy, keep web"),
        (DATABASE, SINGLE, "add to, Deploy, keep web, list it"),
        (DATABASE, replace(SINGLE, replicas=2), "add to, remove, Deploy, keep web, list it"),
        (DATABASE, MOUNTED, "keep web"),
        (DATABASE | BESIDE_CODE, None, "keep r-1 VOLUME"),
        (BESIDE_CODE, SINGLE, "/tmp, add to, change, Deploy, keep web"),
        (BESIDE_CODE, MOUNTED, "check, keep web"),
    ],
)
def test_advice_has_only_the_steps_that_work_for_the_service(fields, spec, steps):
    advice = " ".join(_iter_choices([replace(RESCUE, **fields)], spec, "data", ()))
    assert ", ".join(STEP_RE.findall(advice)) == steps


@pytest.mark.parametrize(
    ("used", "free", "expected"),
    [(25, 50, ""), (26, 50, file_rescue.QUOTA_FAILURE), (1, 0, file_rescue.SHORT_DISK_FAILURE)],
)
def test_rescues_take_at_most_a_quarter_of_a_disk_that_has_room(used, free, expected):
    assert file_rescue.describe_excess(used * GB, 100 * GB, free * GB) == expected
