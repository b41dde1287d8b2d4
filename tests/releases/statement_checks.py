"""Invariants 1, 5 and 6: compare what commands, pages and notifications say with the oracle.

1. Every command, page and notification that names a running commit agrees with the oracle.
5. A command that mill suggests is accepted in that state. The step `follow-advice` runs those that
   change something, and invariant 3 then covers what they bring back.
6. No page shows success or "healthy" for something that was reverted or is failing.
7. A suspension is shown until a user ends it, and every rollback is announced once.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from typing import Any

from reconciler.fsm.deploy_ids import deploy_number
from tests.releases.html import Element
from tests.releases.steps import ERROR_ALARM_WAIT_S, is_read_only
from tests.releases.world import COMMIT_RE, Deploy, StoryWorld, find_commands, find_form, label_of

_RUNNING_CLAIM_RE = re.compile(
    rf"({COMMIT_RE})(?: \"[^\"]*\")? (?:is|keeps) (?:still )?(?:running|deployed|live)([^.;]*)"
)
_MANUAL_CHANGE_RE = re.compile(
    r"((?:[\w-]+(?:, | and ))*[\w-]+) \((hotfix|scaled|rolled back)[^()]*? by (\w+)"
)
_KIND_BY_WORDS = {"hotfix": "hotfix", "scaled": "scale", "rolled back": "rollback"}
_SUCCESS_ICON_RE = re.compile(r'class="icon (ok|success)\b')


class StatementChecker:
    """Reads what mill says after a step."""

    def __init__(self, world: StoryWorld) -> None:
        self._world = world
        self._user = world.reader
        self._checked_deploys: set[str] = set()
        self._notifications = 0
        self._accepted: set[str] = set()

    def check_commands(self, deploys: list[Deploy], sources: Iterable[str]) -> None:
        """Check the CLI, notifications and commit statuses, with the details of `sources`."""
        rows = {row["name"]: row for row in self._user.get_json("/v1/sources")["sources"]}
        self._check_service_list(rows)
        self._check_alarms()
        self._check_notifications()
        for name, source in self._world.sources.items():
            if (rows[name]["status"] == "suspended") != bool(source.suspended_since):
                self._world.report("7-suspension", f"{name} is {rows[name]['status']}")
        for name in sources:
            self._check_source(rows[name])
        self._check_commit_statuses(deploys)
        self._check_read_only_suggestions()

    def check_pages(self, deploys: list[Deploy]) -> None:
        self._check_services_page()
        self._check_sources_page()
        self._check_home_page()
        self._check_rollback_dialogs()
        self._check_undone_deploys(deploys)
        self._check_read_only_suggestions()

    def _check_claim(self, check: str, where: str, commit_id: str, services: Iterable[str]) -> None:
        """Check the claim that these services run a commit."""
        world, commit = self._world, self._world.forge.find(commit_id)
        for service in services:
            version = world.running_version(service)
            if version and not (commit and world.is_version_of(commit, service, version)):
                world.report(
                    check,
                    f"{where} says that {service} runs {commit or commit_id}; it runs {version}",
                )

    def _check_claims_in_text(self, where: str, source: str, text: str) -> None:
        """Check sentences such as `1a2b3c4 is still deployed`. Services that the text lists as
        changed by hand are exempt.
        """
        world = self._world
        changes = [
            (name, words, user)
            for names, words, user in _MANUAL_CHANGE_RE.findall(text)
            for name in re.split(", | and ", names)
        ]
        for commit, rest in _RUNNING_CLAIM_RE.findall(text):
            named, services = set(re.findall(r"[\w-]+", rest)), world.list_services(source)
            if rest.startswith(", in "):  # The claim is about these services only.
                services = [name for name in services if name in named]
            else:
                exempt = {name for name, _, _ in changes} | named
                services = [name for name in services if name not in exempt]
            self._check_claim("1-running-commit", where, commit, services)
        for service, words, user in changes:
            kind, version = _KIND_BY_WORDS[words], world.running_version(service)
            was_done = (service, kind, user.lower()) in world.source_of(service).actions
            if version and not was_done:
                world.report("1-actor", f"{where} says: {service} ({words} by {user})")

    def _check_service_list(self, sources: dict[str, dict[str, Any]]) -> None:
        world = self._world
        for line in self._user.read("mill services").splitlines()[1:]:
            service, version = line.split()[0], world.running_version(line.split()[0])
            if service == "blog":
                self._check_blog(sources["blog"])
                continue
            applied = sources[world.source_of(service).name]["applied"]
            commit = world.forge.find(applied) if applied else None
            if named := re.search(COMMIT_RE, line):
                self._check_claim("1-service-label", "mill services", named[0], [service])
            elif version and commit and world.version_in(commit.files, service) == version:
                world.report("1-no-label", f"{service} runs {commit}; mill services names none")

    def _check_blog(self, row: dict[str, Any]) -> None:
        """Check that nothing that happens to the shop affects the other source."""
        world = self._world
        version = world.running_version("blog")
        is_current = version and version.tag == f"v{world.forge.head.files.blog}"
        if not world.is_hurried and not (is_current and row["status"] == "synced"):
            world.report("1-other-source", f"blog is {row['status']}, and runs {version}")

    def check_announcements(self, deploys: list[Deploy]) -> None:
        """Check the messages about rollbacks, once all of them are due."""
        world = self._world
        # A message starts with the cluster's name.
        texts = (text.partition(": ")[2] for text in world.forge.notifications)
        lines = [line for text in texts for line in text.splitlines()]
        rollbacks = [
            d for d in deploys if d["origin"]["kind"] == "rollback" and d["outcome"] == "deployed"
        ]
        # A lost cluster may or may not have sent its last messages.
        restored = [d for d in deploys if deploy_number(d["id"]) < 0]
        uncertain = sum(d in restored for d in rollbacks)
        announced = [
            line
            for line in lines
            if re.match(r"(prod|staging): .* rolled back (to (hotfix \S+ on )?\w+ )?by ada", line)
        ]
        if not len(rollbacks) - uncertain <= len(announced) <= len(rollbacks):
            world.report("7-announcement", f"{len(rollbacks)} rollbacks, but the messages: {lines}")
        for deploy in deploys:
            origin = deploy["origin"]
            if origin["kind"] == "git" and deploy["reverted_by"] and deploy not in restored:
                pattern = (
                    rf"{origin['source']}: {origin['commit'][:7]} .* by {deploy['reverted_by']}:"
                )
                if sum(bool(re.match(pattern, line)) for line in lines) != 1:
                    world.report(
                        "7-announcement", f"{deploy['id']} was reverted; messages: {lines}"
                    )

    def _check_services_page(self) -> None:
        for element in self._user.open_page("/services").find_all("div", "tr"):
            if element.tag == "tr" or element.attributes.get("class") == "name":
                link = re.search(r'href="/services/([\w-]+)"', element.html)
                if link and link[1] != "blog" and (named := re.search(COMMIT_RE, element.text)):
                    self._check_claim("1-service-label", "/services", named[0], [link[1]])

    def _check_sources_page(self) -> None:
        world, page = self._world, self._user.open_page("/sources")
        sections = {e.attributes.get("id"): e for e in page.find_all("section", "article", "li")}
        for name in world.sources:
            section = sections.get(name)
            assert section is not None, f"/sources has no section for {name}"
            self._check_claims_in_text("/sources", name, _text_without_dialogs(section))
            for item in section.find_all("li"):
                named, live = re.search(COMMIT_RE, item.text), item.text.partition("Live: ")[2]
                if live.startswith("no service"):
                    world.report("1-no-label", f"/sources says of {name}: {item.text}")
                elif named and live:
                    services = set(re.findall(r"[\w-]+", live)) & set(world.list_services(name))
                    self._check_claim("1-running-commit", "/sources", named[0], sorted(services))
            for step in re.findall(r"Next step:.*?<code>(.*?)</code>", section.html):
                world.suggestions += find_commands(step)

    def _check_home_page(self) -> None:
        world, page = self._world, self._user.open_page("/")
        headline = next(page.find_all("h1"))
        for service, duration_s in world.cluster.failing_for_s.items():
            if duration_s >= ERROR_ALARM_WAIT_S and (
                "healthy" in headline.text or _SUCCESS_ICON_RE.search(headline.html)
            ):
                world.report(
                    "6-healthy",
                    f'{service} has failed every request for {duration_s} s: "{headline.text}"',
                )
        for commands in page.find_all("dl"):
            if commands.attributes.get("class") == "commands":
                for code in commands.find_all("code"):
                    world.suggestions += find_commands(code.text)

    def _check_rollback_dialogs(self) -> None:
        """Check that no dialog offers a version that mill has rolled back."""
        world = self._world
        failed = {item for source in world.sources.values() for item in source.failed_versions}
        for service in sorted({service for service, _ in failed}):
            path = f"/services/{service}"
            form = find_form(self._user.open_page(path), f"{path}/rollback")
            named = re.search(COMMIT_RE, label_of(form)) if form else None
            commit = world.forge.find(named[0]) if named else None
            if commit and (service, world.version_in(commit.files, service)) in failed:
                world.report("2-rollback-offer", f"{path} offers the rolled-back commit {commit}")

    def _check_alarms(self) -> None:
        world, text = self._world, self._user.read("mill alarms")
        world.suggestions += find_commands(text)
        for name in world.sources:
            if world.is_held(name) and not re.search(rf"\b{name} is held", text):
                world.report("5-hold-not-named", f"{name} is held, but mill alarms says: {text}")

    def _check_notifications(self) -> None:
        notifications = self._world.forge.notifications
        for text in notifications[self._notifications :]:
            for line in text.splitlines():
                if match := re.search(r"source (prod|staging)\b", line):
                    self._check_claims_in_text("a notification", match[1], line)
        self._notifications = len(notifications)

    def _check_source(self, row: dict[str, Any]) -> None:
        world, name = self._world, row["name"]
        shown = self._user.read(f"mill git show {name}")
        self._check_claims_in_text(f"mill git show {name}", name, shown)
        world.suggestions += find_commands(shown)
        differing = {item["name"] for item in row.get("out_of_sync", ())}
        services = [service for service in world.list_services(name) if service not in differing]
        if release := row.get("release"):
            running = [
                service
                for service in row.get("running", ())
                if service in world.list_services(name)
            ]
            self._check_claim(
                "1-running-commit", f"the release of {name}", release["commit"], running
            )
        self._check_claim("1-running-commit", f"applied of {name}", row["applied"], services)
        if row["status"] != "synced":
            return
        result = self._user.run(f"mill git wait {name} --timeout 1s")
        if result.code == 0:
            services = world.list_services(name)
            self._check_claims_in_text(f"mill git wait {name}", name, result.text)
        for service in services:
            wanted = world.version_in(world.forge.head.files, service)
            version = world.running_version(service)
            if version and version != wanted and not world.is_hurried:
                world.report(
                    "1-synced", f"{name} is synced, but {service} runs {version}, not {wanted}"
                )

    def _check_undone_deploys(self, deploys: list[Deploy]) -> None:
        world = self._world
        undone = [
            deploy
            for deploy in deploys
            if (deploy["reverted_by"] or deploy["outcome"] == "rolled_back")
            and deploy["id"] not in self._checked_deploys
        ]
        entries = list(self._user.open_page("/deploys").find_all("li", "tr")) if undone else []
        changes = self._user.read("mill changes") if undone else ""
        for deploy in undone:
            self._checked_deploys.add(deploy["id"])
            path = f"/deploys/{deploy['id']}"
            headline = next(self._user.open_page(path).find_all("h1"))
            if _SUCCESS_ICON_RE.search(headline.html) or headline.text.startswith("Deployed"):
                world.report("6-deploy-page", f'{path} was rolled back, but says "{headline.text}"')
            if any(f'href="{path}"' in e.html and _SUCCESS_ICON_RE.search(e.html) for e in entries):
                world.report("6-deploy-list", f"{path} was rolled back, but has a success icon")
            first_line = self._user.run(f"mill deploy-show {deploy['id']}").text.partition("\n")[0]
            if not re.search("revert|rolled.back", first_line):
                world.report("6-deploy-show", f'a rolled-back deploy is shown as "{first_line}"')
            if line := re.search(rf"^{deploy['id']} .* done .*", changes, re.MULTILINE):
                world.report("6-changes", f"a rolled-back deploy is listed as: {line[0]}")
            if deploy["reverted_by"]:
                self._check_automatic_rollback(deploy, deploys)

    def _check_automatic_rollback(self, failed: Deploy, deploys: list[Deploy]) -> None:
        shown = self._user.read(f"mill deploy-show {failed['reverted_by']}")
        if author := re.search(r"^ *by +(Committer|ada|bob).*", shown, re.MULTILINE):
            self._world.report("1-actor", f"mill's own rollback is shown as: {author[0].strip()}")
        origin = failed["origin"]
        # After a change of the settings, the same commit runs before and after the rollback.
        has_run_before = any(
            (other["origin"]["source"], other["origin"]["commit"])
            == (origin["source"], origin["commit"])
            for other in deploys[: deploys.index(failed)]
        )
        if not has_run_before and re.search(rf"^ *commit +{origin['commit']}$", shown, re.M):
            self._world.report("1-actor", f"mill's own rollback names the bad commit: {shown}")

    def _check_commit_statuses(self, deploys: list[Deploy]) -> None:
        """Check that a commit whose every deploy was rolled back has no successful status."""
        outcomes: dict[tuple[str, str], bool] = {}
        for deploy in deploys:
            if deploy["origin"]["kind"] == "git":
                key = deploy["origin"]["commit"], f"mill/{deploy['origin']['source']}"
                has_held = deploy["outcome"] == "deployed" and not deploy["reverted_by"]
                outcomes[key] = outcomes.get(key, False) or has_held
        for key, has_held in outcomes.items():
            if not has_held and self._world.forge.statuses.get(key, {}).get("state") == "success":
                self._world.report(
                    "6-commit-status", f"{key[0][:7]} was rolled back: {key[1]} passed"
                )

    def _check_read_only_suggestions(self) -> None:
        for command in self._world.suggestions:
            waits = re.search(r"git wait| -f\b|--follow", command)
            if is_read_only(command) and not waits and command not in self._accepted:
                self._accepted.add(command)
                if (result := self._user.run(command)).code != 0:
                    self._world.report("5-advice-refused", f"{command}: {result.text.strip()}")


def _text_without_dialogs(section: Element) -> str:
    """Return a section's text without its forms, which describe the future."""
    text = section.text
    for form in section.find_all("form"):
        text = text.replace(form.text, "")
    return text
