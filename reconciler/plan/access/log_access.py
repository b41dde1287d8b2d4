"""Decide whose logs, values, access lines and hosted repositories a token may read. Pure.

A token's grants add up for reading. Logs include the lines that a deploy or a run has recorded.
"""

from __future__ import annotations

from functools import cached_property

from reconciler.fsm.grant_scope import Stage
from reconciler.fsm.project_membership import list_covered_workloads
from reconciler.fsm.state import AllocOrRun, State
from reconciler.fsm.state_records import HOSTED_URL_SCHEME, Deploy, TaskRun, Token
from reconciler.fsm.token_scopes import advise_on_scopes, covers_everything, list_reading_scopes
from reconciler.plan.access.private_values import shares_source
from reconciler.plan.preview_names import iter_owned_specs


class LogAccess:
    """What a token may read in one state. A missing token reads nothing."""

    def __init__(self, state: State, token: Token | None) -> None:
        self.state = state
        self._token_id = token.id if token else None
        self._scopes = list_reading_scopes(token)
        self.reads_everything = covers_everything(self._scopes)

    @cached_property
    def workloads(self) -> set[str]:
        """Return the services and tasks that a limited token covers."""
        return set().union(*(list_covered_workloads(self.state, item) for item in self._scopes))

    def can_read_workload(self, name: str) -> bool:
        return self.reads_everything or name in self.workloads

    @cached_property
    def _workloads_by_source(self) -> dict[str, set[str]]:
        names: dict[str, set[str]] = {}
        for spec, owner in iter_owned_specs(self.state):
            names.setdefault(owner, set()).add(spec.name)
        return names

    def can_read_source(self, name: str) -> bool:
        """Return True if the token covers all that a source deploys, which its status may quote."""
        names = self._workloads_by_source.get(name)
        return self.reads_everything or bool(names and names <= self.workloads)

    def can_read_variables(self, source: str) -> bool:
        return self.reads_everything or shares_source(self.state, self._scopes, source)

    def can_read_deploy(self, deploy: Deploy) -> bool:
        names = [*(item.service for item in deploy.changes), *(item.task for item in deploy.tasks)]
        return all(self.can_read_in_deploy(name, deploy) for name in names)

    def can_read_in_deploy(self, name: str, deploy: Deploy | None) -> bool:
        """Return True if the token may read what a workload has printed in a deploy."""
        if deploy and deploy.origin.token == self._token_id:
            return True
        return self._covers(name, deploy.stage if deploy else None)

    def can_read_container(self, container: AllocOrRun) -> bool:
        deploy = self.state.deploys.get(container.deploy)
        token = container.token if isinstance(container, TaskRun) else None
        if self._token_id and self._token_id in (token, deploy and deploy.origin.token):
            return True
        return self._covers(container.service, container.stage)

    def _covers(self, name: str, stage: tuple[str, str] | None) -> bool:
        """Return True if the token covers the workload that had a name in a stage.

        Without a stage, as in the records of older versions, the name's present owner counts.
        """
        if stage is None:
            return self.can_read_workload(name)
        return any(scope.covers_in_stage(name, Stage(*stage)) for scope in self._scopes)

    def can_clone(self, repository: str) -> bool:
        """Return True if the token covers any workload that comes from a hosted repository."""
        url = HOSTED_URL_SCHEME + repository
        sources = {name for name, source in self.state.sources.items() if source.url == url}
        return self.reads_everything or any(
            owner in sources and scope.covers(spec)
            for spec, owner in iter_owned_specs(self.state)
            for scope in self._scopes
        )

    def advise(self) -> str:
        return advise_on_scopes(self._scopes)
