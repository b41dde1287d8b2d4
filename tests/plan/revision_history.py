"""A series of deploys of the service `web`, for tables about its history."""

from msgspec.structs import replace

from reconciler.fsm import state_records as r
from tests.plan.watched_release import edit_release

STATE = edit_release({})
OLD = STATE.services["web"].revisions[0]


def step(digest, kind="git", change=None, **fields):
    """Describe a deploy of `web`, with further fields of its change and of the deploy itself."""
    return digest, kind, change or {}, fields


def make_history(steps, owner="prod"):
    """Return a state in which step N is the deploy `d-N`, and has made revision N."""
    deploys = {}
    revisions = []
    for number, (digest, kind, change_fields, fields) in enumerate(steps, start=1):
        change = r.ServiceChange(
            service="web",
            action="update",
            spec_hash=OLD.spec_hash,
            digest=digest,
            from_revision=revisions[-1].number if revisions else 0,
            to_revision=number,
            owner=owner,
            diverged=kind in ("manual", "rollback"),
        )
        change = replace(change, **change_fields)
        origin = r.DeployTrigger(kind=kind)
        if kind == "git":
            origin = replace(origin, source=owner, commit=str(number) * 40)
        deploy = replace(
            STATE.deploys[OLD.deploy], id=f"d-{number}", origin=origin, changes=(change,), **fields
        )
        deploys[deploy.id] = deploy
        if deploy.committed:
            revisions.append(
                replace(
                    OLD,
                    number=number,
                    spec_hash=change.spec_hash,
                    digest=digest,
                    deploy=deploy.id,
                    secrets=change.secrets,
                )
            )
    web = replace(
        STATE.services["web"], revisions=tuple(revisions), live=revisions[-1].number, owner=owner
    )
    return replace(STATE, deploys=deploys, services={"web": web})
