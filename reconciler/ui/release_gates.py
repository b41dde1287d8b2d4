"""Present release gates on the sources page: the waiting commit, its plan and its approval."""

from __future__ import annotations

import re

from reconciler.ui.action_buttons import ActionButton
from reconciler.ui.formatting import Json, join_names

MAX_PLAN_ROWS = 60
_DIGEST_RE = re.compile(r"(@sha256:[0-9a-f]{12})[0-9a-f]{52}")
_GATE_TITLES = {"checks": "Checks", "after": "After", "window": "Window", "approval": "Approval"}


def summarize_gates(source: Json) -> list[str]:
    """Return a phrase for each gate of a source, such as `an approval`."""
    gates = source.get("gates")
    if gates is None:
        return []
    phrases = (
        gates["checks"] and f"passing checks ({', '.join(gates['checks'])})",
        gates["after"] and f"a successful run on {gates['after']}",
        gates["window"] and f"the window {gates['window']} ({gates['timezone'] or 'UTC'})",
        gates["approval"] and "an approval",
    )
    return [phrase for phrase in phrases if phrase]


def build_waiting_commit(source: Json, plan: Json | None) -> Json | None:
    """Return the commit that waits at a source's gates for display, or None if none waits.

    `plan` is None if it is not available yet.
    """
    waiting = source.get("gated")
    if waiting is None:
        return None
    rows = _list_plan_rows(plan) if plan and "problem" not in plan else []
    return {
        **waiting,
        "gates": [{**gate, "title": _GATE_TITLES[gate["gate"]]} for gate in waiting["gates"]],
        "plan": plan,
        "rows": rows[:MAX_PLAN_ROWS],
        "omitted_rows": max(len(rows) - MAX_PLAN_ROWS, 0),
        "buttons": _approval_actions(source["name"], waiting),
    }


def _list_plan_rows(plan: Json) -> list[Json]:
    """Return a table row for each changed field, and for each change that has no fields."""
    items = [
        *plan["services"],
        *plan["tasks"],
        *({**item, "name": f"alarm {item['name']}"} for item in plan.get("alarms", ())),
        *({**item, "name": f"secret {item['name']}"} for item in plan.get("secrets", ())),
    ]
    return [
        {
            "name": item["name"],
            "action": item["action"],
            "field": change["field"],
            "old": _DIGEST_RE.sub(r"\1…", change["old"]),
            "new": _DIGEST_RE.sub(r"\1…", change["new"]),
        }
        for item in items
        if item["action"] != "unchanged"
        for change in item.get("changes") or [_describe_image(item)]
    ]


def _describe_image(item: Json) -> Json:
    """Return the image of a new service or task as a field change; other items get an empty one."""
    image = item.get("image", "") if item["action"] == "create" else ""
    return {"field": "image" if image else "", "old": "", "new": image}


def _approval_actions(source: str, waiting: Json) -> list[ActionButton]:
    """Return the Approve button if the commit needs an approval. It names the full commit id, so a
    commit that arrives after the page was rendered is not approved.
    """
    closed = [gate["gate"] for gate in waiting["gates"] if not gate["open"]]
    if "approval" not in closed or waiting["approved_by"]:
        return []
    commit = waiting["commit"]
    others = [f"--{gate}" for gate in closed if gate != "approval"]
    return [
        ActionButton(
            name=f"Approve {commit[:7]}",
            path=f"/sources/{source}/approve/{commit}",
            command=f"mill git approve {source} --commit {commit[:7]}",
            submit_label=f"Approve {commit[:7]} for {source}",
            steps=(
                f"The deploy starts once the other gates are open: {join_names(others)}."
                if others
                else "All other gates are open, so the deploy starts now.",
                "The approval covers only this commit, and is recorded with your name.",
            ),
        )
    ]
