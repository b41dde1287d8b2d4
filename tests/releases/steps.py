"""The steps of a story, such as `push wrong-prod-key` or `rollback prod web hold`.

A step is a line of words: the name of a function below, and its arguments. Any step is valid in any
state, so that a story can shrink by dropping steps. mill may refuse it.
"""

from __future__ import annotations

import json
import re
from collections.abc import Callable
from dataclasses import replace
from pathlib import Path

from reconciler.fsm.deploy_ids import deploy_number, make_restored_id, make_restored_index
from tests.releases.forge import Files, StoryCommit
from tests.releases.html import Element, parse_html
from tests.releases.runtime import FIRST_KEY, OTHER_KEY, WRONG_KEY, Version
from tests.releases.world import COMMIT_RE, ApprovedPlan, Deploy, StoryWorld, find_form, label_of

EXIT_ROLLED_BACK = 1
EXIT_UNAVAILABLE = 3
NOTIFICATION_WAIT_S = 35
ERROR_ALARM_WAIT_S = 60
_READ_ONLY_RE = re.compile(
    r"mill (git (show|list|wait|gate \S+$)|hotfix list|deploy-show|deploys|plan|logs|status|nodes|"
    r"services|alarms$|why|changes|volume (list|show)|\S+( \S+)? --help)"
)


def is_read_only(command: str) -> bool:
    return bool(_READ_ONLY_RE.match(command))


def push(world: StoryWorld, *commits: str) -> None:
    """Push one commit for each argument. `+` joins the changes of one commit."""
    for changes in commits:
        before = files = world.forge.head.files
        for change in changes.split("+"):
            files = _change_files(world, files, change)
        commit = world.forge.push("Revert" if changes == "revert" else f"Change {changes}", files)
        commit.check = world.check_result
        changed = ", ".join(f"{k}={v}" for k, v in vars(files).items() if v != vars(before)[k])
        world.transcript.append(f"git push  # {commit.sha[:7]}: {changed or 'no change'}")
        _forget_rollbacks_of_recommitted_versions(world, before, files)


def stage(world: StoryWorld, *commits: str) -> None:
    """Push, and wait only until staging has switched, so that the next step meets its watch."""
    push(world, *commits)
    world.run(world.ada, "mill git sync staging")
    world.cluster.wait(0.3)
    world.wait_until_idle()
    world.is_hurried = world.is_staging = True


def _change_files(world: StoryWorld, files: Files, change: str) -> Files:
    match change.split("-"):
        case ["web" | "worker" as role]:
            return replace(files, **{role: world.next_tag(role)})
        case ["web" | "worker" as role, fault]:
            return replace(files, **{role: f"{world.next_tag(role)}-{fault}"})
        case ["wrong", source, "key"]:
            return replace(files, **{f"{source}_key": WRONG_KEY})
        case ["new", source, "key"]:
            key = FIRST_KEY if getattr(files, f"{source}_key") == OTHER_KEY else OTHER_KEY
            return replace(files, **{f"{source}_key": key})
        case ["revert"]:
            history = [commit.files for commit in world.forge.commits]
            return files.revert(history[-2:][0], history[-1])
        case ["hotfix"]:
            running = {
                role: world.running_version(world.service_name("prod", role))
                for role in ("web", "worker")
            }
            tags = {role: v.tag for role, v in running.items() if v and v.tag.startswith("h")}
            return replace(files, **tags)
        case ["blog"]:
            return replace(files, blog=files.blog and files.blog + 1)
        case ["readme"]:
            return replace(files, readme=files.readme + 1)
    raise ValueError(f"unknown change: {change}")


def _forget_rollbacks_of_recommitted_versions(world: StoryWorld, old: Files, new: Files) -> None:
    """Treat a commit that changes a service back to what a user rolled back as a retry."""
    for source in world.sources.values():
        for service in world.list_services(source.name):
            before, after = world.version_in(old, service), world.version_in(new, service)
            if before != after:
                source.undone_versions.discard((service, after))
            if before.key != after.key:
                source.undone_keys.discard(after.key)


def check(world: StoryWorld, result: str) -> None:
    """Report this result for the head, unless it has passed, and for all later commits."""
    world.check_result = result
    if world.forge.head.check != "success":
        world.forge.head.check = result
    world.transcript.append(f"# from now on, the check test reports: {result}")


def approve(world: StoryWorld, *options: str) -> None:
    """Read the plan of the commit that waits for production, and approve it."""
    waiting = world.reader.get_json("/v1/sources/prod").get("gated")
    source, commit = world.sources["prod"], waiting["commit"] if waiting else world.forge.head.sha
    page = world.ada.open_page("/sources") if "ui" in options and waiting else parse_html("<p></p>")
    world.transcript.append(f"ada$ mill plan --source prod --commit {commit[:7]}")
    plan = world.reader.run(f"mill plan --source prod --commit {commit} --json")
    if plan.code == 0:
        as_json = json.loads(plan.stdout)
        groups = [d for d in page.find_all("div", "section") if _describes_waiting_commit(d)]
        last_deploy = world.list_deploys()[-1]["id"]
        world.approved_plan = ApprovedPlan(
            commit, as_json, groups[0].text if groups else "", last_deploy
        )
    form = find_form(page, "/sources/prod/(approve|release)")
    if form is not None and not re.search("ends the hold|is a retry", form.text):
        is_approved = world.click(world.ada, "/sources", form)
    else:
        result = world.run(world.ada, f"mill git approve prod --commit {commit[:7]}")
        is_approved = result.code == 0
        if is_approved and world.is_held("prod") and not re.search("hold|held", result.text):
            world.report("5-approve-hides-hold", f"prod is held, but: {result.text.strip()}")
    if is_approved:
        source.approved.add(commit)


def _describes_waiting_commit(element: Element) -> bool:
    return element.attributes.get("aria-label") == "Commit waiting for prod"


def bypass(world: StoryWorld) -> None:
    if world.run(world.admin, "mill git sync prod --now").code == 0:
        world.sources["prod"].bypassed.add(world.forge.head.sha)


def retry(world: StoryWorld, source: str) -> None:
    if world.run(world.ada, f"mill git sync {source} --retry").code == 0:
        world.sources[source].may_retry = True


def suspend(world: StoryWorld, name: str) -> None:
    source = world.sources[name]
    if world.run(world.admin, f"mill git suspend {name}").code == 0 and not source.suspended_since:
        source.suspended_since = deploy_number(world.list_deploys()[-1]["id"])


def resume(world: StoryWorld, name: str) -> None:
    user = world.admin if world.sources[name].suspended_since else world.ada
    if world.run(user, f"mill git resume {name}").code == 0:
        _record_resume(world, name)


def _record_resume(world: StoryWorld, name: str) -> None:
    source = world.sources[name]
    if source.suspended_since:
        source.suspended_since = None
    elif source.held is not None:
        source.resumed, source.held, source.released = source.held, None, world.forge.head


def set_mode(world: StoryWorld, name: str, mode: str) -> None:
    result = world.run(world.admin, f"mill git set {name} --var mode={mode}")
    if result.code == 0:
        _record_mode(world, name, mode)


def _record_mode(world: StoryWorld, name: str, mode: str) -> None:
    source = world.sources[name]
    if mode != source.mode:
        source.mode = mode
        source.approved.clear()
        source.bypassed.clear()
        source.undone_versions = {item for item in source.undone_versions if item[1].mode != mode}


def hotfix(world: StoryWorld, role: str, fault: str = "") -> None:
    """Deploy a work tree to production. It has what runs there, with one new image."""
    source, service = world.sources["prod"], world.service_name("prod", role)
    running = {r: world.running_version(world.service_name("prod", r)) for r in ("web", "worker")}
    if running["web"] is None or running["worker"] is None:
        return
    tag = "-".join(filter(None, (world.next_tag(role, "h"), fault)))
    tags = {name: version.tag for name, version in running.items() if version} | {role: tag}
    Path("work").mkdir(exist_ok=True)
    for name, data in (
        replace(world.forge.head.files, is_built=False, blog=0, **tags).render().items()
    ):
        Path("work", name).write_bytes(data)
    if world.forge.head.files.is_built and role != "web":
        Path("work/web.mill").unlink()  # a hotfix has no build, and would replace the built image
    world.transcript.append(f"# work/{role}.mill has the image {tag}")
    result = world.run(world.bob, f"mill deploy --yes work --var mode={running['web'].mode}")
    source.actions |= {(name, "hotfix", "bob") for name in world.list_services("prod")}
    if result.code == 0 and not re.search(r" (gates?|hold|held)\b", result.text):
        world.report("4-silent-bypass", f"a manual deploy of {service} does not mention the gates")


def scale(world: StoryWorld, source: str, role: str, replicas: str) -> None:
    service = world.service_name(source, role)
    world.run(world.ada, f"mill scale {service}={replicas}")
    world.sources[source].actions.add((service, "scale", "ada"))


def restart(world: StoryWorld, source: str, role: str) -> None:
    world.run(world.bob, f"mill restart {world.service_name(source, role)}")


def rollback(world: StoryWorld, source: str, role: str, *options: str) -> None:
    """Roll one service back, with the option `hold`. With `ui`, use the dialog of its page."""
    service, has_hold = world.service_name(source, role), "hold" in options
    before, path = world.snapshot_versions(source), f"/services/{service}"
    known = len(world.list_deploys())
    preview = ""
    if "ui" not in options:
        world.run(world.ada, f"mill rollback {service} --{'' if has_hold else 'no-'}hold")
    elif form := find_form(world.ada.open_page(path), f"{path}/rollback"):
        preview = label_of(form)
        boxes = [box for box in form.find_all("input") if box.attributes.get("name") == "hold"]
        is_ticked = any("checked" in box.attributes for box in boxes)
        commands = [code.text for code in form.find_all("code") if "mill rollback" in code.text]
        if is_ticked and not all("--hold" in command for command in commands):
            world.report("2-dialog-command", f"the dialog holds {source}; its command does not")
        value = boxes[0].attributes.get("value", "on") if boxes and has_hold else ""
        has_hold = bool(value) or (is_ticked and boxes[0].attributes["type"] == "hidden")
        world.click(world.ada, path, form, hold=value)
    _finish_rollback(world, source, before, known, preview, [service], has_hold=has_hold)


def rollback_source(world: StoryWorld, source: str, *options: str) -> None:
    """Roll a source back, with `ui` on its page, or with `to` past the previous release too."""
    was_held = world.is_held(source)
    before, known = world.snapshot_versions(source), len(world.list_deploys())
    page = world.ada.open_page("/sources") if "ui" in options else None
    if page and (form := find_form(page, f"/sources/{source}/rollback")):
        preview = label_of(form)
        world.click(world.ada, "/sources", form)
    else:
        to = _choose_older_release(world, source) if "to" in options else ""
        result = world.run(world.ada, f"mill git rollback {source}{to and f' --to {to}'}")
        preview = "".join(
            re.findall(r"rolling \w+ back to (?:hotfix \S+ on )?\w+", result.text)[:1]
        )
        if was_held and preview and "already rolled back" not in result.text:
            world.report("5-second-rollback", f"{source} is held, but: {result.text}")
    target = _finish_rollback(world, source, before, known, preview, list(before), has_hold=True)
    rollbacks = (d for d in world.list_deploys()[known:] if d["origin"]["kind"] == "rollback")
    deploy = next(rollbacks, None)
    if deploy is None or deploy["outcome"] != "deployed":
        return
    if target is None:  # a reworded message would otherwise turn the checks of the target off
        world.report("2-rollback-target", f'{deploy["id"]} names no known target in "{preview}"')
    else:
        world.rollback_targets[deploy["id"]] = source, target.sha
        name = world.service_name(source, "report")
        task = next(
            row for row in world.reader.get_json("/v1/tasks")["tasks"] if row["name"] == name
        )
        is_undone = world.list_deploys()[-1]["origin"]["kind"] == "watch"
        worker = world.running_version(world.service_name(source, "worker"))
        tag = (
            worker.tag
            if worker and "worker" in _list_announced_hotfixes(deploy)
            else target.files.worker
        )
        if not is_undone and not re.search(rf":{tag}(@|$)", task["image"]):
            world.report(
                "2-rollback-task", f"after a rollback to {target}, {name} is {task['image']}"
            )


def _list_announced_hotfixes(rollback: Deploy) -> set[str]:
    """Return the roles that run a hotfix after a rollback, according to its warnings."""
    names = re.findall(r"the hotfix of (.*) runs after", "\n".join(rollback.get("warnings", ())))
    return set(re.findall(r"\w+", " ".join(names)))


def _choose_older_release(world: StoryWorld, name: str) -> str:
    """Return the commit two releases back, or "". Naming it asks for all of its versions."""
    releases = world.reader.get_json(f"/v1/sources/{name}/releases")["releases"]
    good = [row for row in releases if row["state"] != "rolled_back"]
    if len(good) < 3:
        return ""
    source, commit = world.sources[name], world.forge.find(good[2]["commit"])
    source.undone_versions = {
        item for item in source.undone_versions if not world.is_version_of(commit, *item)
    }
    source.undone_keys.discard(getattr(commit.files, f"{name}_key"))
    return good[2]["id"]


def _finish_rollback(
    world: StoryWorld,
    name: str,
    before: dict[str, Version | None],
    known_deploys: int,
    preview: str,
    services: list[str],
    *,
    has_hold: bool,
) -> StoryCommit | None:
    """Compare the result of a rollback with its preview, record what it has undone, and return its
    target.
    """
    source = world.sources[name]
    world.wait_until_idle()
    deploys = [d for d in world.list_deploys()[known_deploys:] if d["origin"]["kind"] == "rollback"]
    if not deploys or deploys[0]["outcome"] != "deployed":
        return None
    changed = {service["name"] for service in deploys[0]["services"]}
    source.actions |= {(service, "rollback", "ada") for service in services}
    if has_hold:
        source.held = (source.held or set()) | changed
        source.held_since = deploy_number(deploys[0]["id"])
    started = {start.service: start for start in world.list_starts_of(deploys[0])}
    named = re.search(
        COMMIT_RE, deploys[0]["origin"]["subject"] if "hotfix" in preview else preview
    )
    target = world.forge.find(named[0]) if named else None
    for service in services:
        start = started.get(service)
        old, new = before[service], start.version if start else world.running_version(service)
        is_hotfix = service.partition("-")[0] in _list_announced_hotfixes(deploys[0])
        if target and new and not is_hotfix and not world.is_version_of(target, service, new):
            world.report("2-rollback-target", f'after "{preview}", {service} runs {new}')
        if start and old and start.replaces == {old} and old != new:
            source.undone_versions.add((service, old))
            source.undone_keys |= {old.key} - {start.version.key}
    if (
        not started
        and not deploys[0].get("tasks")
        and not deploys[0].get("secrets")  # Each later start and run gets the earlier value.
        and not any(kind == "scale" for _, kind, _ in source.actions)
    ):
        world.report("2-rollback-effect", f"{deploys[0]['id']} succeeded, but started no container")
    return target


def follow_advice(world: StoryWorld, number: str = "0") -> None:
    """Run one of the commands that mill has just suggested and that change something."""
    commands = sorted({command for command in world.suggestions if not is_read_only(command)})
    if not commands:
        return
    command = commands[int(number) % len(commands)]
    world.suggestions.clear()
    if match := re.match(r"mill git release (\w+)", command):
        _follow_release_advice(world, command, match[1])
        return
    result = world.run(world.admin, command)
    if result.code == EXIT_UNAVAILABLE and world.cluster.log.leader is None:
        return
    if result.code != 0:
        world.report("5-advice-refused", f"{command}: {result.text.strip()}")
    elif match := re.fullmatch(r"mill git approve prod --commit (\w+)", command):
        world.sources["prod"].approved |= {c.sha for c in [world.forge.find(match[1])] if c}
    elif match := re.fullmatch(r"mill git set (\w+) --(?:var mode=(\w+)|unset-var mode)", command):
        _record_mode(world, match[1], match[2] or "a")
    elif match := re.match(r"mill git sync (\w+)", command):
        # These options are themselves the explicit retry and the recorded bypass.
        world.sources[match[1]].may_retry |= "--retry" in command
        world.sources[match[1]].bypassed |= {world.forge.head.sha} if "--now" in command else set()
    elif match := re.fullmatch(r"mill git resume (\w+)", command):
        _record_resume(world, match[1])


def _follow_release_advice(world: StoryWorld, command: str, name: str) -> None:
    """Release a commit, and record the consent that the command's question asks for.

    With `--commit`, the advice must work without a terminal, and is only an approval.
    """
    answer = None if "--commit" in command else lambda: "y\n"
    result = world.run(world.admin, command, answer)
    if result.code == EXIT_UNAVAILABLE and world.cluster.log.leader is None:
        return
    if result.code not in (0, EXIT_ROLLED_BACK):
        world.report("5-advice-refused", f"{command}: {result.text.strip()}")
        return
    source = world.sources[name]
    named = re.search(r"next commit: (\w+)", result.text)
    if named and (answer is None or "counts as your approval" in result.text):
        source.approved |= {c.sha for c in [world.forge.find(named[1])] if c}
    if "This ends the hold" in result.text:
        _record_resume(world, name)
    source.may_retry |= "This is a retry" in result.text


def restore(world: StoryWorld) -> None:
    """Restore a backup of production's volume into staging."""
    if world.forge.head.files.has_database:
        prod, staging = world.service_name("prod", "db"), world.service_name("staging", "db")
        world.run(world.admin, f"mill volume backup {prod}")
        options = f"--from {prod} --allow-unsafe {staging} --yes"
        world.run(world.admin, f"mill volume restore {staging} {options}")


def restore_cluster(world: StoryWorld) -> None:
    """Restore a backup file on new machines. Such a file has no images and no data of volumes."""
    files = world.forge.head.files
    if files.is_built or files.has_database:
        return
    Path("passphrase").write_text("a long enough passphrase")
    path, option = f"{len(world.transcript)}.backup", "--passphrase-file passphrase"
    if world.run(world.admin, f"mill backup {path} {option}").code:
        return
    world.wait_until_idle()
    world.cluster.loop.run(world.cluster.reboot(loses_disks=True))
    for command in (f"mill restore {path} {option}", "mill restore --finish"):
        result = world.run(world.admin, command)
        assert result.code == 0, result.text
        world.cluster.wait(2)
    world.create_users()
    world.restores += 1
    world.approved_plan = None
    world.rollback_targets = {make_restored_id(k): v for k, v in world.rollback_targets.items()}
    for source in world.sources.values():
        source.held_since = make_restored_index(source.held_since)
        if source.suspended_since:
            source.suspended_since = make_restored_index(source.suspended_since)


def reboot(world: StoryWorld) -> None:
    world.transcript.append("# all machines reboot")
    world.cluster.loop.run(world.cluster.reboot())
    world.cluster.wait(2)


def rename(world: StoryWorld) -> None:
    """Try to rename production in the cluster file while it is held or suspended."""
    if not (world.is_held("prod") or world.sources["prod"].suspended_since):
        return
    text = world.reader.read("mill cluster export")
    Path("cluster.mill").write_text(text.replace('source "prod"', 'source "production"'))
    result = world.run(world.admin, "mill cluster apply --yes --prune")
    is_unavailable = result.code == EXIT_UNAVAILABLE
    assert is_unavailable or "would remove or rename source prod" in result.stderr, result.text
    world.suggestions.clear()


def kill_leader(world: StoryWorld, delay_s: str) -> None:
    """Kill the leader this long after the next step's action has begun."""
    world.leader_kill_delay_s = float(delay_s)
    world.transcript.append(f"# the leader is killed {delay_s} s into the next step")


def traffic(world: StoryWorld, state: str) -> None:
    world.cluster.has_traffic = state == "on"
    world.transcript.append(f"# traffic is {state}")


def hurry(world: StoryWorld) -> None:
    """Do not wait for the end of the next step's watch."""
    world.is_hurried = True
    world.transcript.append("# the next step's watch is not awaited")


def wait(world: StoryWorld) -> None:
    """Wait long enough for a notification or, if requests are failing, for an alarm about them."""
    is_failing = any(world.cluster.failing_for_s.values())
    duration_s = ERROR_ALARM_WAIT_S if is_failing else NOTIFICATION_WAIT_S
    world.transcript.append(f"sleep {duration_s}")
    world.cluster.wait(duration_s)


MODIFIERS = ("kill-leader", "hurry")
"""Steps that only affect the next step."""
STEPS: dict[str, Callable[..., None]] = {
    function.__name__.replace("_", "-"): function
    for function in (
        *(stage, suspend, restore_cluster, reboot, rename),
        *(push, check, approve, bypass, retry, resume, set_mode, hotfix, scale, restart),
        *(rollback, rollback_source, follow_advice, restore, kill_leader, traffic, hurry, wait),
    )
}
