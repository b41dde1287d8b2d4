"""Manifest checks that need the cluster's state: references, images, privileges, TLS and ports."""

from __future__ import annotations

from collections.abc import Callable, Iterable, Iterator, Sequence

import msgspec

from reconciler.errors import MillError, Unprocessable
from reconciler.executor.leader.admission.authorization import ManifestForbiddenError
from reconciler.executor.leader.admission.image_resolver import UnresolvedImage
from reconciler.executor.leader.agent_connections import AgentConnection
from reconciler.fsm.certificate_hosts import (
    can_acme_validate_host,
    certificate_secret_names,
    hosts_by_tls_secret,
    live_service_specs,
    wildcard_name_covering_host,
)
from reconciler.fsm.images import find_build_context
from reconciler.fsm.state import State
from reconciler.fsm.state_records import DeployTrigger, Secret
from reconciler.language.container_settings import attribute_granting_host_access
from reconciler.language.read import ManifestReadResult, SourcePosition
from reconciler.language.source_text_and_errors import MAX_PROBLEMS, InvalidManifestError, Problem
from reconciler.language.spec import ListenPortSpec, ServiceSpec, TaskSpec, Workload
from reconciler.ledger.certificate_cache import certificate_warnings
from reconciler.pki.basic_auth import parse_basic_auth_logins
from reconciler.pki.pem import parse_host_certificate
from reconciler.plan.deploy_plan import (
    DeployPlan,
    MissingDependencyReference,
    find_dangling_references,
    find_dependency_cycle,
)
from reconciler.plan.diff import MANUAL_OWNER, RouteConflictError

_SECRET_REFERENCE_KINDS = ("secret", "registry_auth")


def raise_if_problems(problems: Iterable[Problem]) -> None:
    """Raise InvalidManifestError (422) if there are any manifest problems, listing them by file and
    line.
    """
    ordered = sorted(set(problems), key=lambda p: (p.file, p.line, p.column, p.message))
    if ordered:
        omitted = max(0, len(ordered) - MAX_PROBLEMS)
        raise InvalidManifestError(ordered[:MAX_PROBLEMS], omitted)


def manifest_reference_problems(
    reading: ManifestReadResult, state: State, removed_names: Sequence[str]
) -> list[Problem]:
    """Return problems for references to missing secrets or services, and for dependency cycles."""
    specs: list[ServiceSpec | TaskSpec] = [*reading.manifest.services, *reading.manifest.tasks]
    removed = frozenset(removed_names)
    located = [
        (position, reference)
        for reference in find_dangling_references(specs, state, removed)
        for position in _reference_positions(reading, reference)
    ]
    located.sort(key=lambda pair: (pair[0].file, pair[0].line, pair[0].column))
    problems = [
        position.to_problem(reference.message, reference.hint)
        for position, reference in located
        if reference.kind not in _SECRET_REFERENCE_KINDS
    ]
    problems += _missing_secret_problems(
        [pair for pair in located if pair[1].kind in _SECRET_REFERENCE_KINDS]
    )
    cycle = find_dependency_cycle(specs, state, removed)
    if cycle:
        first_name = next((name for name in cycle if name in reading.positions), None)
        position = (
            reading.field_position(first_name, "depends_on")
            if first_name
            else SourcePosition("", 1, 1)
        )
        problems.append(
            position.to_problem(
                f"dependency cycle: {' → '.join(cycle)}",
                "remove one of these dependencies, so that one service can start first",
            )
        )
    return problems


def _missing_secret_problems(
    located: Sequence[tuple[SourcePosition, MissingDependencyReference]],
) -> Iterable[Problem]:
    """Yield one problem per missing secret, at its first use.

    A stack uses the same few secrets in many places, and one command fixes all uses of a secret.
    """
    by_hint: dict[str, list[tuple[SourcePosition, MissingDependencyReference]]] = {}
    for pair in located:
        by_hint.setdefault(pair[1].hint, []).append(pair)
    for (position, first), *more in by_hint.values():
        others = sorted({reference.service for _, reference in more} - {first.service})
        suffix = f"; {', '.join(others)} need{'s' * (len(others) == 1)} it too" if others else ""
        yield position.to_problem(first.message + suffix, first.hint)


def unresolved_image_problems(
    reading: ManifestReadResult, unresolved: Iterable[UnresolvedImage]
) -> list[Problem]:
    """Return a problem for each image that could not be resolved to a digest."""
    return [
        reading.field_position(failure.service, "image").to_problem(
            f"cannot resolve image {failure.image}: {failure.reason}",
            failure.hint or "check the name, the tag and the registry",
        )
        for failure in unresolved
    ]


def missing_build_context_problems(reading: ManifestReadResult) -> list[Problem]:
    """Return a problem for each build whose context was not sent with the manifest."""
    return [
        reading.field_position(spec.name, "build").to_problem(
            "the build context was not uploaded with the manifest",
            "deploy with `mill deploy` or from a git source; both upload the build context",
        )
        for spec in (*reading.manifest.services, *reading.manifest.tasks)
        if spec.build is not None and not spec.build.content
    ]


def find_unusable_follow_attributes(
    reading: ManifestReadResult, state: State, owner: str
) -> Iterator[Problem]:
    """Yield a problem for each `follow` if the source `owner` requires checks or follows tags."""
    source = state.sources.get(owner)
    for spec in (spec for spec in reading.specs_in_source_order() if spec.follow):
        position = reading.field_position(spec.name, "follow")
        if source and source.gates and source.gates.checks:
            yield position.to_problem(
                f"{spec.name} cannot use `follow`: source {owner} requires checks, and the commits "
                "of `follow` are marked [skip ci]",
                f"remove `follow`, or run: mill git gate {owner} --no-checks",
            )
        if source and source.tags:
            yield position.to_problem(
                f"`follow` commits to a branch, but source {owner} follows tags "
                f"(--tags {source.tags})",
                "remove `follow`, or deploy this manifest from a source that follows a branch",
            )


def check_build_contexts_uploaded(
    unbuilt: Iterable[Workload], origin: DeployTrigger, state: State
) -> None:
    """Raise Unprocessable if a required build context has not been uploaded.

    Git deploys are exempt, because they fetch the context from the repository at build time.
    """
    for spec in () if origin.kind == "git" else unbuilt:
        if spec.build and find_build_context(state.images, spec.build.content) is None:
            raise Unprocessable(
                f"the build context of {spec.name} has not been uploaded",
                hint="upload it by deploying again with: mill deploy",
            )


def _reference_positions(
    reading: ManifestReadResult, missing: MissingDependencyReference
) -> list[SourcePosition]:
    """Return the manifest positions that refer to a missing secret or service.

    If there are none, return the position of the field that contains the reference.
    """
    kind = "service" if missing.kind == "address" else "secret"
    positions = [
        reference.position
        for reference in reading.references
        if reference.owner == missing.service
        and reference.name == missing.name
        and reference.kind == kind
    ]
    return positions or [reading.field_position(missing.service, missing.kind)]


# Host access: only admins and privileged sources may start containers that can access their host.
#
# Host access exposes the cluster key, and so every secret. A deploy token, or anyone who can push
# to a repository, must not gain it through a manifest.


def check_privileged_host_access_allowed(
    reading: ManifestReadResult, plan: DeployPlan, owner: str
) -> None:
    """Raise ManifestForbiddenError if the plan starts a container that can access its host.

    A service that already runs may stay and be scaled, because an admin has approved it.
    """
    starting = {
        diff.service for diff in plan.diffs if diff.spec is not None and not diff.keeps_containers
    }
    starting |= {diff.task for diff in plan.task_diffs if diff.spec and diff.action != "unchanged"}
    problems = []
    for spec in reading.specs_in_source_order():
        field = attribute_granting_host_access(spec) if spec.name in starting else ""
        if field:
            position = reading.field_position(spec.name, field)
            problems.append(position.to_problem(*_host_access_error(spec, field, owner)))
    if problems:
        raise ManifestForbiddenError(problems)


def _host_access_error(spec: Workload, field: str, owner: str) -> tuple[str, str]:
    message = f"`{field}` gives {spec.name} access to the host and to all secrets of the cluster"
    if spec.preview_alias:
        return f"{message}: a preview is not privileged", "remove the setting from this branch"
    if owner == MANUAL_OWNER:
        return (
            f"{message}: this requires a token with the admin role",
            "ask an admin to deploy it, or remove the setting",
        )
    return (
        f"{message}: source {owner} is not privileged",
        f"ask an admin to run: mill git set {owner} --privileged",
    )


# The `auth` secrets of routes are parsed during planning, so that the operator sees a broken
# password file before clients do.


def route_auth_secret_problems(
    reading: ManifestReadResult, state: State, unseal: Callable[[Secret], str]
) -> tuple[list[Problem], tuple[str, ...]]:
    """Check the secrets that hold the routes' usernames and passwords (`auth`), and return problems
    and warnings.

    A secret without any valid login is a problem; lesser errors are warnings. A service that
    already uses the secret only gets warnings.
    """
    problems: list[Problem] = []
    warnings: dict[str, None] = {}
    for spec in reading.manifest.services:
        live = state.live_spec(spec.name)
        for route in spec.routes:
            secret = state.secrets.get(route.auth)
            if secret is None:
                continue  # `auth` is not set, or the secret is reported as missing elsewhere
            logins = parse_basic_auth_logins(unseal(secret))
            messages = [f"secret {route.auth}: {problem}" for problem in logins.problems]
            if logins.users or (live and route.auth in live.basic_auth_secret_names):
                warnings |= dict.fromkeys(messages)
                continue
            position = reading.field_position(spec.name, f"route.{route.host}{route.path}")
            problems.append(
                position.to_problem(
                    f"the route {route.host}{route.path}: {messages[0]}",
                    f"set it again: printf 'joe:PASSWORD' | mill secret set {route.auth}",
                )
            )
    return problems, tuple(warnings)


# The certificates of routes are parsed during planning, so that the operator sees a wrong file
# before clients do.


def route_certificate_problems(
    reading: ManifestReadResult, state: State, unseal: Callable[[Secret], str], now_ms: int
) -> tuple[list[Problem], tuple[str, ...]]:
    """Return the problems and warnings for the user-provided certificates of the manifest's routes.

    A service that already has the same host and certificate is never blocked, so that an urgent fix
    can still be deployed.
    """
    problems: list[Problem] = []
    warnings: list[str] = []
    for name, hosts in hosts_by_tls_secret(reading.manifest.services).items():
        secret_names = certificate_secret_names(state.secrets, name)
        if not secret_names:
            continue  # reported as a missing secret elsewhere
        label = "secret " + " and ".join(secret_names)
        try:
            certificate = parse_host_certificate(
                "\n".join(unseal(state.secrets[secret_name]) for secret_name in secret_names), label
            )
        except MillError as error:
            problems += _new_route_problems(reading, state, name, hosts, error.what, error.hint)
            warnings.append(error.what)
            continue
        uncovered = tuple(host for host in hosts if not certificate.is_valid_for_host(host))
        problems += _new_route_problems(
            reading,
            state,
            name,
            uncovered,
            f"{label} is a certificate for {', '.join(certificate.names) or 'no host'}",
            "use a certificate that also covers this host, or name another secret",
        )
        warnings += certificate_warnings(certificate, name, hosts, now_ms)
    return problems, tuple(warnings)


def missing_certificate_warnings(reading: ManifestReadResult, state: State) -> Iterator[str]:
    """Yield a warning for each host with `tls = true` that will not get a certificate.

    Such hosts are served over HTTP, so that the same manifest also works with `mill dev`.
    """
    specs = {spec.name: spec for spec in (*live_service_specs(state), *reading.manifest.services)}
    hosts_with_certificate = {
        route.host.lower() for spec in specs.values() for route in spec.routes if route.tls_secret
    }
    hosts = {
        route.host.lower()
        for spec in reading.manifest.services
        for route in spec.routes
        if route.tls
    }
    for host in sorted(hosts):
        reason = (
            ""
            if hosts_with_certificate & {host, wildcard_name_covering_host(host)}
            else _uncertified_reason(host, state)
        )
        if reason:
            yield f"{host} is served over plain HTTP despite `tls = true`: {reason}"


def _uncertified_reason(host: str, state: State) -> str:
    """Return why ACME will not issue a certificate for the host and how to fix that, or ""."""
    if not can_acme_validate_host(host, state):
        return "ACME cannot issue a certificate for it; provide your own with `tls_secret`" + (
            ", or configure a DNS-01 task: mill certificates set --dns-task"
            if host.startswith("*.")
            else ""
        )
    if state.acme is None:
        return (
            "no certificate authority is configured; run: mill certificates set letsencrypt "
            "--email YOU@EXAMPLE.COM --agree-tos"
        )
    return ""


def _new_route_problems(
    reading: ManifestReadResult,
    state: State,
    name: str,
    hosts: tuple[str, ...],
    message: str,
    hint: str,
) -> list[Problem]:
    """Return a problem for each route that would newly use the certificate."""
    problems = []
    for spec in reading.manifest.services:
        live = _host_certificate_pairs(state.live_spec(spec.name))
        for route in spec.routes:
            if route.tls_secret == name and route.host in hosts and (route.host, name) not in live:
                position = reading.field_position(spec.name, f"route.{route.host}{route.path}")
                problems.append(
                    position.to_problem(f"the route {route.host}{route.path}: {message}", hint)
                )
    return problems


def _host_certificate_pairs(spec: ServiceSpec | None) -> set[tuple[str, str]]:
    return {(route.host, route.tls_secret) for route in spec.routes} if spec else set()


# Raw ports that a deploy needs but other programs on the hosts already use.


class HostPortChecker(msgspec.Struct, frozen=True):
    """Detects ports that other programs already use, from the agents' heartbeats.

    With `is_dev_cluster` (`mill dev`), a conflict is only a warning: a developer's computer may
    well run such programs, and the other nodes still serve the port.
    """

    agents: Callable[[], Iterable[AgentConnection]] = tuple
    is_dev_cluster: bool = False

    def check(self, specs: Iterable[ServiceSpec], state: State) -> tuple[str, ...]:
        """Raise RouteConflictError (409) if a newly requested port is in use; in a dev cluster,
        return warnings.
        """
        conflicts = []
        for spec in specs:
            live = state.live_spec(spec.name)
            live_ports = (
                {(listen.protocol, listen.port) for listen in live.listens} if live else set()
            )
            conflicts += [
                (spec.name, listen, users)
                for listen in spec.listens
                if (listen.protocol, listen.port) not in live_ports
                and (users := self._describe_port_users(listen))
            ]
        messages = tuple(
            f"{listen.protocol} port {listen.port} of {name} is already in use {users}"
            for name, listen, users in conflicts
        )
        if messages and not self.is_dev_cluster:
            raise RouteConflictError(
                "; ".join(messages), hint="choose another port, or stop the program that uses it"
            )
        return tuple(
            f"{text}: {name} is not reachable there"
            for text, (name, _, _) in zip(messages, conflicts, strict=True)
        )

    def _describe_port_users(self, listen: ListenPortSpec) -> str:
        return ", ".join(
            f"on {agent.node}" + (f" by {bound_port.by}" if bound_port.by else "")
            for agent in self.agents()
            for bound_port in agent.heartbeat.held
            if (bound_port.protocol, bound_port.port) == (listen.protocol, listen.port)
        )
