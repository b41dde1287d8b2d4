"""The headline, environment and priority that the server gives each alarm."""

from __future__ import annotations

import pytest
from msgspec.structs import replace

from reconciler.alarms.alarm import Alarm, make_alarm
from reconciler.alarms.user_impact import UserImpact, rank_alarm_groups
from reconciler.language.alarm_kinds import AlarmKind
from reconciler.language.read import read_manifest
from reconciler.language.spec import EnvironmentAlias
from tests.plan.cluster import make_routes, make_service, make_three_node_cluster

STAGING = b"""service "web-staging" {
  image = "web:1"; port = 80
  route "staging.example.com" { }
  volume "db-staging" { path = "/data"; size = "1Gi" }
}"""


def assess(*alarms: Alarm, has_production: bool = True) -> list[UserImpact]:
    cluster = make_three_node_cluster()
    (spec,) = read_manifest({"a.mill": STAGING}).require_valid().services
    cluster.deploy(replace(spec, environment=EnvironmentAlias("staging", "web")))
    if has_production:
        cluster.deploy(make_service("web", routes=make_routes("shop.example.com")))
    return [impact for impact, _ in rank_alarm_groups(cluster.state, alarms)]


@pytest.mark.parametrize(
    ("kind", "in_staging", "in_production"),
    [
        (AlarmKind.SERVICE, "web-staging", "web"),
        (AlarmKind.ERRORS, "web-staging", "web"),
        (AlarmKind.VOLUME, "db-staging", "unused"),
        (AlarmKind.BACKUP, "db-staging", "cluster"),
        (AlarmKind.CERTIFICATE, "staging.example.com", "shop.example.com"),
    ],
)
def test_failure_in_staging_ranks_below_a_lesser_one_in_production(
    kind: AlarmKind, in_staging: str, in_production: str
) -> None:
    staging = make_alarm(kind, in_staging, "now", "it broke")
    impacts = assess(staging, make_alarm(kind, in_production, "failed", "it broke"))
    assert [(impact.priority, impact.environment) for impact in impacts] == [
        ("failure", ""),
        ("preproduction", "staging"),
    ]
    assert assess(staging, has_production=False)[0].priority == "outage"


@pytest.mark.parametrize(
    ("service", "headline", "priority"),
    [("web", "web is down.", "outage"), ("web-staging", "node-1 is down.", "failure")],
)
def test_headline_of_a_node_failure_is_its_effect_on_production(
    service: str, headline: str, priority: str
) -> None:
    (impact,) = assess(
        make_alarm(AlarmKind.NODE, "node-1", "now", "node-1 is down: Connection refused"),
        make_alarm(AlarmKind.SERVICE, service, "now", f"{service} is down", cause="node:node-1"),
    )
    assert (impact.headline, impact.priority, impact.environment) == (headline, priority, "")
    assert "Connection refused" in impact.detail
