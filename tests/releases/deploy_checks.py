"""Invariants 2 to 4: compare the containers that each deploy started with what was allowed.

2. A deploy changes what its plan said, and nothing else.
3. Nothing that was rolled back runs again, unless a user retried it, approved a plan that said so,
   or resumed its source at that commit or an earlier one. A key counts only if nothing else
   changed with it.
4. No commit deploys past a closed gate, a hold or a suspension without a recorded bypass. A
   rollback ends an approval, and staging must have run a version for its whole watch. Only a
   later version may cut the default watch short.
"""

from __future__ import annotations

from datetime import datetime
from itertools import groupby

from reconciler.fsm.deploy_ids import deploy_number, make_restored_id
from tests.releases.cluster import ContainerStart
from tests.releases.forge import WATCH_S, StoryCommit
from tests.releases.runtime import find_built_tag
from tests.releases.world import ApprovedPlan, Deploy, SourceFacts, StoryWorld

MAX_RECENT_STARTS = 4
"""Two replicas of a failing site, and two of its old version."""


class DeployChecker:
    """Checks each deploy once, after it has finished."""

    def __init__(self, world: StoryWorld) -> None:
        self._world = world
        self._restores = 0
        self._checked: set[str] = set()
        self._blamed: set[str] = set()
        self._commits_before: dict[str, set[str]] = {}
        self._explained_starts: set[ContainerStart] = set()
        self._running_commits: dict[str, set[str]] = {name: set() for name in world.sources}

    def check_new_deploys(self, deploys: list[Deploy]) -> None:
        if self._restores != self._world.restores:
            self._restores = self._world.restores
            self._checked = set(map(make_restored_id, self._checked))
            self._blamed = set(map(make_restored_id, self._blamed))
        for number, deploy in enumerate(deploys):
            if deploy["id"] not in self._checked:
                self._checked.add(deploy["id"])
                self._check_deploy(deploy, deploys[:number])
            is_undone = deploy["reverted_by"] or deploy["outcome"] == "rolled_back"
            if is_undone and deploy["id"] not in self._blamed:
                self._blamed.add(deploy["id"])
                self._record_failure(deploy)
        for start in self._world.cluster.starts:
            is_explained = start in self._explained_starts or start.service == "blog"
            if self._is_change(start) and not (is_explained or self._prepares_rollback(start)):
                self._explained_starts.add(start)
                self._world.report(
                    "2-unrecorded-change", f"{start.service} started {start.version} in no deploy"
                )

    def _is_change(self, start: ContainerStart) -> bool:
        return bool(start.replaces) and start.version not in start.replaces

    def _prepares_rollback(self, start: ContainerStart) -> bool:
        """Return True if a version that a failing one has replaced starts beside it. Without a
        standby, that precedes the deploy of the rollback. A backend starts with its failing site.
        """
        world = self._world
        files = world.forge.head.files
        is_backend = files.has_backend and start.service.startswith("worker")
        earlier_starts = world.cluster.starts[: world.cluster.starts.index(start)]
        if is_backend:
            site = start.service.replace("worker", "web")
            starts = [earlier for earlier in earlier_starts if earlier.service == site]
            has_failed = any(item.version.fails_requests for item in starts[-MAX_RECENT_STARTS:])
        versions = {v for v in start.replaces if (has_failed if is_backend else v.fails_requests)}
        for earlier in reversed(earlier_starts):
            if earlier.service == start.service and earlier.version in versions:
                if start.version in earlier.replaces:
                    return True
                versions |= {v for v in earlier.replaces if is_backend or v.fails_requests}
        return False

    def _check_deploy(self, deploy: Deploy, earlier: list[Deploy]) -> None:
        world, origin = self._world, deploy["origin"]
        starts = world.list_starts_of(deploy)
        self._explained_starts.update(starts)
        changes = [start for start in starts if self._is_change(start)]
        plan = self._find_plan(deploy, earlier)
        is_resumed = self._is_requested_by_resume(deploy, earlier)
        if origin["kind"] != "watch":
            for start in changes:
                self._check_not_rolled_back(deploy, start, plan, is_resumed=is_resumed)
        if origin["kind"] in ("scale", "restart") and changes:
            world.report(
                "2-changed-version",
                f"a {origin['kind']} changed {changes[0].service} to {changes[0].version}",
            )
        if origin["kind"] != "git":
            if deploy["id"] in world.rollback_targets:
                name, commit = world.rollback_targets[deploy["id"]]
                running = self._commits_before[deploy["id"]] = self._running_commits[name]
                world.sources[name].approved -= running - {commit}
                self._running_commits[name] = {commit}
            return
        source = world.sources[origin["source"]]
        if source.suspended_since and deploy_number(deploy["id"]) > source.suspended_since:
            world.report("4-suspension", f"{source.name} is suspended, but ran {deploy['id']}")
        source.may_retry = source.may_retry and not deploy["services"]
        self._check_hold(deploy, source, changes)
        if source.name == "prod":
            self._check_gates(deploy, source, earlier)
        if plan is not None:
            self._check_plan(deploy, plan, changes)
        if deploy["outcome"] == "deployed" and not deploy["reverted_by"]:
            self._running_commits[source.name] = {origin["commit"]}
            source.resumed = set()

    def _is_requested_by_resume(self, deploy: Deploy, earlier: list[Deploy]) -> bool:
        """Return True for the commit at which a source was resumed, or a later one. A commit that
        has run before must still be the head.
        """
        world, origin = self._world, deploy["origin"]
        if origin["kind"] != "git" or not (source := world.sources[origin["source"]]).resumed:
            return False
        commit, commits = world.forge.find(origin["commit"]), world.forge.commits
        if commits.index(commit) < commits.index(source.released):
            if commit.sha not in self._running_commits[source.name]:
                world.report("3-before-resume", f"{commit} is older than {source.released}")
            return False
        has_run = any(
            (item["origin"]["kind"], item["origin"]["source"], item["origin"]["commit"])
            == ("git", source.name, commit.sha)
            and item["outcome"] == "deployed"
            for item in earlier
        )
        return commit is world.forge.head or not has_run

    def _find_plan(self, deploy: Deploy, earlier: list[Deploy]) -> ApprovedPlan | None:
        """Return the plan that was approved for this deploy, if nothing has changed since."""
        plan, origin = self._world.approved_plan, deploy["origin"]
        if plan is None or (origin["kind"], origin["source"]) != ("git", "prod"):
            return None
        ids = [item["id"] for item in earlier]
        if origin["commit"] != plan.commit or plan.last_deploy not in ids:
            return None
        since = earlier[ids.index(plan.last_deploy) + 1 :]
        is_current = all(item["origin"]["source"] == "staging" for item in since)
        return plan if is_current and plan.commit in self._world.sources["prod"].approved else None

    def _check_plan(
        self, deploy: Deploy, seen: ApprovedPlan, changes: list[ContainerStart]
    ) -> None:
        world, commit = self._world, seen.commit[:7]
        planned = {
            row["name"]: row for row in seen.plan["services"] if row["action"] != "unchanged"
        }
        secrets = seen.plan.get("secrets", ())
        restarting = {name for secret in secrets for name in secret.get("restarts", ())}
        for start in changes:
            row = planned.get(start.service)
            is_rotated = all(old.key != start.version.key for old in start.replaces)
            effect = f"{commit} changed {start.service} to {start.version}"
            if row is None and start.service not in restarting:
                world.report("2-plan", f"{effect}, but its plan said: unchanged")
            elif row is not None and not _may_have_tag(row["image"], start.version.tag):
                world.report("2-plan", f"{effect}, but its plan said: {row['image']}")
            elif is_rotated and not secrets:
                world.report("2-plan", f"{effect}, but its plan named no secret")
            if seen.page_text and (
                start.service not in seen.page_text.replace(",", " ").replace(".", " ").split()
                or (is_rotated and "api.key" not in seen.page_text)
            ):
                world.report("2-approval-page", f"{effect}, but the page said: {seen.page_text}")
        if missing := planned.keys() - {service["name"] for service in deploy["services"]}:
            world.report("2-plan", f"the plan of {commit} changes {missing}; its deploy does not")

    def _check_not_rolled_back(
        self, deploy: Deploy, start: ContainerStart, plan: ApprovedPlan | None, *, is_resumed: bool
    ) -> None:
        source, version = self._world.source_of(start.service), start.version
        item, keys = (start.service, version), {version.key} - {old.key for old in start.replaces}
        is_retry = source.may_retry and deploy["origin"]["kind"] == "git"
        announced = {part["name"] for part in plan.plan.get("rolled_back", ())} if plan else set()
        effect = f"{deploy['id']} gave {start.service} what was rolled back: {version}"
        if is_resumed:
            is_retry |= deploy["origin"]["commit"] == source.released.sha
            source.undone_versions.discard(item)
            source.undone_keys -= keys
        is_older = deploy["origin"]["kind"] == "rollback" and self._has_older_equal_secret(start)
        if keys & (source.failed_keys | (set() if is_older else source.undone_keys)):
            if not is_retry and not any(name.startswith("api.key") for name in announced):
                self._world.report("3-secret-returns", effect)
        elif item in source.failed_versions | source.undone_versions and not (
            is_retry or start.service in announced
        ):
            self._world.report("3-version-returns", effect)
        for versions in (source.failed_versions, source.undone_versions):
            versions.discard(item)
        source.failed_keys -= keys
        source.undone_keys -= keys

    def _has_older_equal_secret(self, start: ContainerStart) -> bool:
        """Return True if the key was committed twice, and the container is from the first time.

        That version of the secret is not the one that a user rolled back, despite its value.
        """
        world, service, version = self._world, start.service, start.version
        runs = groupby(world.forge.commits, lambda c: world.version_in(c.files, service).key)
        older = [list(commits) for key, commits in runs if key == version.key][:-1]
        return any(world.is_version_of(c, service, version) for run in older for c in run)

    def _record_failure(self, deploy: Deploy) -> None:
        """Remember the faulty versions and new keys of a commit that mill has rolled back."""
        if deploy["id"] in self._commits_before:  # a rollback was undone
            name, _ = self._world.rollback_targets[deploy["id"]]
            self._running_commits[name] = self._commits_before[deploy["id"]]
        if deploy["origin"]["kind"] != "git":
            return
        source = self._world.sources[deploy["origin"]["source"]]
        changes = list(filter(self._is_change, self._world.list_starts_of(deploy)))
        is_only_rotation = all(map(_changes_only_the_key, changes))
        for start in changes:
            is_faulty = start.version.fails_requests or start.version.tag.endswith("-sick")
            if not is_faulty or start.service != deploy["failed_for"]:
                continue
            if is_only_rotation:
                source.failed_keys.add(start.version.key)
            if is_only_rotation or not _changes_only_the_key(start):
                source.failed_versions.add((start.service, start.version))

    def _check_hold(
        self, deploy: Deploy, source: SourceFacts, changes: list[ContainerStart]
    ) -> None:
        if source.held is None or deploy_number(deploy["id"]) < source.held_since:
            return
        for start in changes:
            if start.service in source.held:
                self._world.report(
                    "4-hold", f"{source.name} is held, but {start.service} got {start.version}"
                )
        if deploy["outcome"] == "deployed":
            source.held = None  # the branch describes what runs

    def _check_gates(self, deploy: Deploy, source: SourceFacts, earlier: list[Deploy]) -> None:
        world, sha = self._world, deploy["origin"]["commit"]
        commit = world.forge.find(sha)
        assert commit is not None
        if deploy["origin"].get("gates_bypassed_by"):
            if sha not in source.bypassed:
                world.report("4-gate", f"{commit} used a bypass that no admin gave")
            return
        if sha in self._running_commits["prod"]:
            return  # gates apply to new commits, not to new settings
        has_run_on_staging = any(
            (item["origin"]["kind"], item["origin"]["source"]) == ("git", "staging")
            and item["origin"]["commit"] == sha
            and item["outcome"] == "deployed"
            and not item["reverted_by"]
            for item in earlier
        )
        gates = {
            "checks": commit.check == "success",
            "after": has_run_on_staging and self._has_completed_watch(deploy, commit),
            "approval": sha in source.approved,
        }
        if closed := [name for name, is_open in gates.items() if not is_open]:
            world.report("4-gate", f"{commit} was deployed past the closed gates {closed}")

    def _has_completed_watch(self, deploy: Deploy, commit: StoryCommit) -> bool:
        """Return True if staging ran a commit's `web` for a whole watch before a deploy started."""
        world = self._world
        until_s = datetime.fromisoformat(deploy["started_at"]).timestamp()
        name = world.service_name("staging", "web")
        starts = [s for s in world.cluster.starts if s.service == name and s.at_s < until_s]
        if commit.files.has_default_watch:
            own = [start for start in starts if start.version.tag == commit.files.web]
            return bool(own) and (
                not own[0].replaces
                or own[0].at_s + 60 <= until_s
                or any(s.at_s > own[0].at_s and s.version != own[0].version for s in starts)
            )
        return any(
            start.version.tag == commit.files.web
            and (
                not start.replaces
                or min(
                    [
                        until_s,
                        *(s.at_s for s in starts[number:] if s.version.tag != commit.files.web),
                    ]
                )
                >= start.at_s + WATCH_S
            )
            for number, start in enumerate(starts)
        )


def _may_have_tag(image: str, tag: str) -> bool:
    """Return True if a planned image is this version, or has yet to be built."""
    name, _, digest = image.partition("@")
    return not digest or tag in (name.rpartition(":")[2], find_built_tag(digest))


def _changes_only_the_key(start: ContainerStart) -> bool:
    return any(old._replace(key=start.version.key) == start.version for old in start.replaces)
