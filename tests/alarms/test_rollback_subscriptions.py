"""Which receivers hear of a rollback."""

from __future__ import annotations

import pytest

from reconciler.alarms.alarm import make_alarm
from reconciler.alarms.due_notifications import ReceiverTracker
from reconciler.alarms.rollback_announcements import RollbackAnnouncement
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.language.spec import AlarmSpec


@pytest.mark.parametrize(
    ("is_automatic", "undoes_release", "informed"),
    [
        (False, False, ["source"]),
        (True, False, ["source", "deploy"]),
        (False, True, ["source", "release"]),
    ],
)
def test_rollback_reaches_only_the_kinds_that_it_concerns(is_automatic, undoes_release, informed):
    alarm = make_alarm(AlarmKind.SOURCE, "prod", "failed", "prod was rolled back")
    rollback = RollbackAnnouncement("d-1", alarm, is_automatic, undoes_release)

    def is_informed(kind):
        spec = AlarmSpec(name="team", only=(kind,))
        return ReceiverTracker("team", 0).build_due_notification(spec, "", frozenset(), [rollback])

    assert list(filter(is_informed, ("source", "deploy", "release", "node"))) == informed
