"""Draw a team's random steps, and judge production only by what its images contain.

The same oracle runs on the simulated cluster and on a real node with BuildKit.
"""

from __future__ import annotations

import random
from collections.abc import Mapping
from typing import NamedTuple, Protocol

APPS = ("api", "web")
WEIGHTS = {
    "commit": 2,
    "docs": 3,
    "revert": 2,
    "preview": 2,
    "merge": 2,
    "rebuild": 3,
    "base": 1,
    "secret": 1,
    "rollback": 2,
    "hotfix": 1,
    "scale": 1,
}


class Image(NamedTuple):
    """What a build has written into its image. Each number is higher if it is newer."""

    code: str
    base: int
    secret: int
    built: float


class Team(Protocol):
    """A cluster whose sources run `v1` of each app. Every method waits for its deploys."""

    def run(self, command: str, /) -> str: ...
    def push_codes(self, branch: str, codes: Mapping[str, str]) -> None: ...
    def hotfix(self, app: str, code: str) -> None: ...
    def rebuild(self, source: str) -> str: ...
    def move_base(self, number: int) -> None: ...
    def read_clock(self) -> float: ...
    def read_image(self, service: str) -> Image: ...
    def count_replicas(self, service: str) -> int: ...


class RebuildOracle:
    """The team's own notes of what it has asked for."""

    def __init__(self, team: Team, seed: int, *, has_staging: bool) -> None:
        self.team = team
        self.chance = random.Random(seed)
        self.sources = ["prod", "staging"] if has_staging else ["prod"]
        self.steps: list[str] = []
        self.codes = dict.fromkeys((*APPS, "docs"), "v1")
        self.previous = dict(self.codes)
        self.branch: dict[str, str] = {}
        self.base = 0
        self.secret = 0
        self.images = {app: team.read_image(app) for app in APPS}
        self.manual: dict[str, str] = {}
        self.scaled: set[str] = set()
        self.rebuilt = dict.fromkeys(self.images.items(), 0.0)
        """When each app had last been rebuilt, for each image that it has run."""

    def play(self, count: int) -> None:
        for step in self.chance.choices(list(WEIGHTS), list(WEIGHTS.values()), k=count):
            self.take_step(step, self.chance.choice(APPS), self.chance.choice(self.sources))

    def take_step(self, step: str, app: str, source: str) -> None:
        self.steps.append(f"{step} {source if step == 'rebuild' else app}")
        code = f"n{len(self.steps)}"
        match step:
            case "commit":
                self._commit({app: code})
            case "docs":
                self._commit({"docs": code})
            case "revert":
                self._commit({app: self.previous[app]})
            case "preview":
                self.branch = {app: code}
                self.team.push_codes("idea", self.codes | self.branch)
            case "merge":
                self.team.push_codes("idea", self.codes | self.branch)
                self._commit(self.branch)
            case "rebuild":
                self._rebuild(source)
            case "base":
                self.base += 1
                self.team.move_base(self.base)
            case "secret":
                self.secret += 1
                self.team.run(f"mill secret set npm {self.secret}")
            case "rollback":
                self._roll_back(app)
            case "hotfix":
                self.team.hotfix(app, code)
                self.manual[app] = code
                self.scaled.discard(app)
            case "scale" if app not in self.scaled:
                self.team.run(f"mill scale {app}=2")
                self.scaled.add(app)
        for name in APPS:
            self._check_app(name)

    def _require(self, condition: bool, fault: str) -> None:
        assert condition, f"{fault}, after: {', '.join(self.steps)}"

    def _commit(self, changes: Mapping[str, str]) -> None:
        changed = {name for name, code in changes.items() if code != self.codes[name]}
        overridden = set(self.manual)
        for name in changed:
            self.previous[name] = self.codes[name]
            self.manual.pop(name, None)
        self.scaled -= changed
        self.codes |= changes
        self.team.push_codes("main", self.codes)
        for app in sorted(set(APPS) - overridden):
            old = self.images[app]
            new = self.team.read_image(app)
            staged = self.team.read_image(f"{app}-staging") if "staging" in self.sources else None
            if staged and staged.built >= self.rebuilt[app, old] and staged.secret >= old.secret:
                self._require(new == staged, f"{app} was not promoted")
            elif app not in changed:
                self._require(new == old, f"{app} did not keep its image")

    def _rebuild(self, source: str) -> None:
        start = self.team.read_clock()
        output = self.team.rebuild(source)
        for app in APPS if source == "prod" else ():
            new = self.team.read_image(app)
            if self.manual.get(app, self.codes[app]) != self.codes[app]:
                self._require(new == self.images[app], f"the manual change of {app} was undone")
                self._require(app in output, f"the unpatched {app} was not named")
                continue
            is_patched = (new.base, new.secret) == (self.base, self.secret) and new.built >= start
            self._require(is_patched, f"{app} was not rebuilt")
            self.rebuilt[app, new] = start
            self.manual.pop(app, None)

    def _roll_back(self, app: str) -> None:
        old = self.images[app]
        if app in self.manual or not self._has_rollback_target(app):
            return
        output = self.team.run(f"mill rollback {app} --yes")
        new = self.team.read_image(app)
        self._require((app, new) in self.rebuilt, f"the rollback of {app} got a new image")
        if new.built < self.rebuilt[app, old]:
            self._require("predates" in output, f"the rollback of {app} did not warn")
        self.images[app] = new
        self.manual[app] = new.code
        self.scaled.discard(app)

    def _has_rollback_target(self, app: str) -> bool:
        """Return True unless the app runs its first image, which no step marks as bad."""
        first = next(image for name, image in self.rebuilt if name == app)
        return self.images[app] != first

    def _check_app(self, app: str) -> None:
        old = self.images[app]
        new = self.team.read_image(app)
        rebuilt = self.rebuilt[app, old]
        expected = self.manual.get(app, self.codes[app])
        self._require(new.code == expected, f"{app} runs {new.code} instead of {expected}")
        self._require(new.built >= rebuilt, f"{app} runs an image from before its rebuild")
        self._require(new.secret >= old.secret, f"{app} has an older build secret")
        if app in self.scaled:
            self._require(self.team.count_replicas(app) == 2, f"{app} has lost its scale")
        self.images[app] = new
        self.rebuilt[app, new] = max(rebuilt, self.rebuilt.get((app, new), 0))
