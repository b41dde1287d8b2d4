"""Give the sample cluster's website a staging, gates and previews, and a day of history."""

from __future__ import annotations

import hashlib

from msgspec.structs import replace

from reconciler.fsm import commands as c
from reconciler.fsm.alarm_episodes import AlarmEpisode
from reconciler.fsm.state_records import (
    DeployTrigger,
    GateState,
    GateVerdict,
    Preview,
    PreviewSettings,
    ReleaseGates,
    ReplicaSlot,
    ServiceChange,
    Source,
)
from reconciler.git.reader.reader_messages import CommitHistory, CommitSummary
from reconciler.language.spec import EnvironmentAlias, encode_canonical_spec, spec_hash
from tests.api.admission_cluster import AdmissionCluster
from tests.ui.sample_cluster import MANIFEST, SampleCluster

URL = "https://git.example.com/team/website.git"
GATES = ReleaseGates(checks=("test",), after="staging", approval=True)
HOUR_S = 3600


def commit_id(subject: str) -> str:
    return hashlib.sha1(subject.encode(), usedforsecurity=False).hexdigest()


class SamplePipeline:
    """The source `website` as production, after `staging`. `subjects` is the branch's history."""

    def __init__(self, admission: AdmissionCluster) -> None:
        self.admission, self.sample = admission, SampleCluster(admission.cluster)
        self.node, self.propose = admission.cluster.nodes[0], self.sample.ledger.propose_command
        self.subjects: list[str] = []
        self.node.sources.list_commits_since_applied = self._list_commits

    async def populate(self) -> None:
        """End on a calm day: production is two commits behind, and waits for an approval."""
        await self.sample.populate()
        await self.propose(c.PutSource(Source(name="staging", url=URL, environment="staging")))
        await self.propose(c.SetPreviews("website", PreviewSettings(host="preview.example.com")))
        await self.release("Show opening hours in the footer", hours_later=2)
        await self._record_alarm("node:node-3", "node-3 is down.", 2400, is_outage=False)
        await self.release("Add a newsletter form", hours_later=3)
        for branch, subject in (
            ("dark-mode", "Try a dark theme"),
            ("gallery", "Lazy-load pictures"),
        ):
            name = f"website-{branch}"
            await self.propose(
                c.BeginPreview(
                    Source(name=name, url=URL, branch=branch),
                    Preview(parent_source="website", ref=f"refs/heads/{branch}", slug=branch),
                )
            )
            await self._deploy_copy(name, branch, subject, f"{branch}.preview.example.com")
        self.admission.cluster.clock.advance(2 * HOUR_S)
        await self.sample.back_up("db")
        await self.push("Compress the pictures")
        await self.push("Add coupons to the checkout")
        await self.wait_for_approval()

    async def roll_back(self) -> None:
        """Approve and deploy the head, and then roll it back as the user ada."""
        await self.propose(c.SetReleaseGates("website", None, was=GATES))
        await self.sample.deploy(("site",), "website", self.subjects[-1], site="3.0.0")
        await self._record_alarm("errors:site", "site is failing 40% of its requests.", 1500)
        ada = await self.admission.client_with_token(role="deploy", name="ada")
        body = {"reason": "checkout fails for every order"}
        started = await ada.post("/v1/sources/website/rollback?detach=true", json=body)
        await self.admission.finish_deploy(started.json()["id"])
        await self.sample.finish_stopping_allocations()
        await self.wait_for_approval()

    async def push(self, subject: str) -> None:
        self.subjects.append(subject)
        manifest = MANIFEST.partition('service "shop"')[0].replace("SEARCH", "0.9.1")
        self.node.sources.commits[commit_id(subject)] = manifest.replace("SITE", "3.0.0").encode()
        await self._deploy_copy("staging", "staging", subject, "staging.example.com")
        self.admission.cluster.clock.advance(420)

    async def release(self, subject: str, *, hours_later: int) -> None:
        self.admission.cluster.clock.advance(hours_later * HOUR_S)
        await self.push(subject)
        await self.sample.deploy(
            ("site",), "website", subject, site=f"2.{15 + len(self.subjects)}.0"
        )

    async def wait_for_approval(self) -> None:
        subject = self.subjects[-1]
        commit = commit_id(subject)
        states = (
            GateState("checks", True, "the check test has passed"),
            GateState("after", True, "it ran on staging"),
            GateState("approval", False, "it needs approval"),
        )
        verdict = GateVerdict(commit=commit, subject=subject, author="Lark", states=states)
        await self.propose(c.SetReleaseGates("website", GATES))
        await self.propose(c.RecordGateVerdict(source="website", gates=GATES, verdict=verdict))
        await self.propose(c.RecordSourcePoll(name="website", status="gated", head=commit))

    async def _record_alarm(
        self, alarm: str, headline: str, duration_s: int, *, is_outage: bool = True
    ) -> None:
        clock = self.admission.cluster.clock
        episode = AlarmEpisode(
            alarm=alarm, is_outage=is_outage, headline=headline, since_ms=clock.wall_ms()
        )
        clock.advance(duration_s)
        await self.propose(c.RecordAlarmEpisodes((replace(episode, ended_ms=clock.wall_ms()),)))

    async def _list_commits(self, name: str, commit: str) -> CommitHistory:
        live = (await self.admission.api.get(f"/v1/sources/{name}")).json()["applied"]
        ids = [commit_id(subject) for subject in self.subjects]
        newer = self.subjects[ids.index(live) + 1 : ids.index(commit) + 1][::-1]
        summaries = tuple(CommitSummary(commit_id(subject), subject, "Lark") for subject in newer)
        return CommitHistory(tuple(item.sha for item in summaries), summaries, is_complete=True)

    async def _deploy_copy(self, source: str, suffix: str, subject: str, host: str) -> None:
        """Deploy a commit's `site` under another name and host."""
        state, name, commit = self.node.state, f"site-{suffix}", commit_id(subject)
        site, existing = state.live_spec("site"), state.services.get(name)
        spec = replace(
            site,
            name=name,
            image=f"registry.example.com/site:{commit[:7]}",
            replicas=1,
            depends_on=(),
            routes=(replace(site.routes[0], host=host),),
            environment=EnvironmentAlias("staging", "site") if source == "staging" else None,
        )
        await self.propose(c.StoreSpec(spec_hash(spec), 0, 1, encode_canonical_spec(spec)))
        change = ServiceChange(
            service=name,
            action="update" if existing else "create",
            strategy="surge",
            digest=f"sha256:{spec_hash(spec)}",
            spec_hash=spec_hash(spec),
            owner=source,
            from_revision=existing.live if existing else 0,
            to_revision=existing.last_revision + 1 if existing else 1,
            slots=(ReplicaSlot("node-1"),),
        )
        origin = DeployTrigger(
            kind="git", source=source, commit=commit, subject=subject, author="Lark"
        )
        index = await self.propose(
            c.StartDeploy(changes=(change,), budget_ms=60_000, origin=origin)
        )
        await self.admission.finish_deploy(f"d-{index}")
        await self.sample.finish_stopping_allocations()
        await self.propose(
            c.RecordSourcePoll(name=source, status="synced", head=commit, applied=commit)
        )
