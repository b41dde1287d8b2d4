"""Combine the target of a rollback with the live access rules, so that it opens nothing. Pure.

A service that keeps a rule runs a spec that no manifest has declared. Its revision therefore names
the target's spec in `restored_spec_hash`, and counts as the target's version in a source's history.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Mapping, Sequence
from ipaddress import IPv4Network, IPv6Network, collapse_addresses, ip_network

import msgspec
from msgspec.structs import replace

from reconciler.fsm.apply_deploys import list_earlier_undone_deploys
from reconciler.fsm.commands import StoreSpec
from reconciler.fsm.resource_uses import iter_resource_uses, iter_workload_uses
from reconciler.fsm.state import State
from reconciler.fsm.state_records import Deploy, Revision, ServiceChange
from reconciler.language.spec import (
    ListenPortSpec,
    Route,
    ServiceSpec,
    referenced_service_names,
    spec_hash,
)
from reconciler.plan.access.kept_routes import describe_kept_rules
from reconciler.plan.access.open_paths import iter_openings
from reconciler.plan.access.route_rules import (
    AccessRule,
    RouteOwners,
    find_serving_host,
    find_serving_route,
    get_access_rule,
    group_routes_by_host,
    with_access_rule,
)
from reconciler.plan.releases.commit_deploys import list_removed_services
from reconciler.plan.releases.versions import get_restored_spec
from reconciler.plan.spec_commands import build_store_spec_commands

RESTORE_OPTION = "--restore-access"
KEPT_LOGINS_FORMAT = 22
"""The first data format in which an automatic rollback can keep a secret."""


class KeptAccessRules(msgspec.Struct, frozen=True):
    """The parts of the live version that a rollback keeps.

    `specs` replace the targets that would open something. `services` are not removed, because a
    `forward_auth` needs them. `logins` are the secrets of the passwords that stay in use.
    """

    specs: Mapping[str, ServiceSpec] = {}
    services: tuple[str, ...] = ()
    logins: frozenset[str] = frozenset()
    warnings: tuple[str, ...] = ()


class GuardedRevert(msgspec.Struct, frozen=True):
    """The changes of an automatic rollback that opens nothing, and the secrets that it keeps."""

    changes: tuple[ServiceChange, ...]
    store_commands: tuple[StoreSpec, ...]
    secrets: tuple[str, ...]
    warnings: tuple[str, ...]


def keep_access_rules(
    state: State, targets: Sequence[ServiceSpec], removed: Collection[str] = ()
) -> KeptAccessRules:
    """Return what a rollback keeps if it deploys `targets`, and removes the services `removed`."""
    live = {name: spec for name in state.services if (spec := state.live_spec(name))}
    restored = {spec.name: spec for spec in targets}
    kept_services: set[str] = set()
    while True:  # a service that stays has routes of its own, which change the result
        gone = (live.keys() & removed) - kept_services
        others = {name: spec for name, spec in live.items() if name not in {*gone, *restored}}
        replaced = [spec for name, spec in live.items() if name not in others]
        specs = _combine_specs(replaced, targets, others.values())
        needed = {name for spec in (others | specs).values() for name in spec.forward_auth_services}
        for spec in map(live.__getitem__, kept_services):
            needed.update(spec.depends_on, referenced_service_names(spec))
        if needed.isdisjoint(gone):
            break
        kept_services |= needed & gone
    changed = {name: spec for name, spec in specs.items() if spec != restored[name]}
    warnings = [
        text
        for name, spec in sorted(changed.items())
        for text in describe_kept_rules(restored[name], spec, "the earlier version")
    ]
    warnings += [
        f"{name} keeps running, because a route's forward_auth needs it"
        for name in sorted(kept_services)
    ]
    logins = list_login_secrets(state)
    logins &= list_login_secrets(state, (others | specs).values())
    return KeptAccessRules(changed, (*sorted(kept_services),), frozenset(logins), (*warnings,))


def keep_access_in_revert(
    state: State, failed: Deploy, changes: Sequence[ServiceChange]
) -> GuardedRevert:
    """Return the automatic rollback of `failed` with the live access rules."""
    targets = {c.service: state.specs[c.spec_hash] for c in changes if c.action != "remove"}
    removed = [change.service for change in changes if change.action == "remove"]
    kept = keep_access_rules(state, list(targets.values()), removed)
    guarded = []
    commands = []
    for change in changes:
        if target := targets.get(change.service):
            spec = kept.specs.get(change.service, target)
            key = change.spec_hash
            if spec is not target:
                key = spec_hash(spec)
                commands += build_store_spec_commands(key, spec)
            restored = find_restored_spec_hash(state, target, spec)
            guarded.append(replace(change, spec_hash=key, restored_spec_hash=restored))
        elif change.service not in kept.services:
            guarded.append(change)
    secrets = []
    if state.all_nodes_support_format(KEPT_LOGINS_FORMAT):
        undone = (*list_earlier_undone_deploys(state, failed), failed)
        updated = {c.name for deploy in undone for c in deploy.secrets if c.action == "update"}
        secrets = sorted(updated.intersection(kept.logins))
    warnings = (*kept.warnings, *describe_kept_logins(secrets))
    if restore_commands := format_restore_commands(state, map(targets.__getitem__, kept.specs)):
        warnings += (advise_on_restoring(restore_commands),)
    return GuardedRevert(tuple(guarded), tuple(commands), tuple(secrets), warnings)


def advise_on_restoring(commands: Sequence[str]) -> str:
    return f"to restore the earlier access rules, run: {'; '.join(commands)}"


def find_restored_spec_hash(state: State, target: ServiceSpec, deployed: ServiceSpec) -> str:
    """Return the `restored_spec_hash` of a rollback to `target` that deploys `deployed`."""
    revision = _find_revision_with_spec(state, target)
    if revision is None:
        return ""
    is_restored_whole = replace(get_restored_spec(state, revision), replicas=1) == replace(
        deployed, replicas=1
    )
    return "" if is_restored_whole else revision.restored_spec_hash or revision.spec_hash


def format_restore_commands(state: State, targets: Iterable[ServiceSpec]) -> list[str]:
    """Return the commands that give services the access rules of their `targets`."""
    revisions = {spec.name: _find_revision_with_spec(state, spec) for spec in targets}
    return [
        f"mill rollback {name} --to {revision.number} {RESTORE_OPTION}"
        for name, revision in sorted(revisions.items())
        if revision is not None
    ]


def _find_revision_with_spec(state: State, spec: ServiceSpec) -> Revision | None:
    """Return a service's newest revision with this spec, at any number of replicas."""
    service = state.services.get(spec.name)
    for record in (service,) if service else list_removed_services(state):
        for revision in reversed(record.revisions):
            if replace(state.spec_of_revision(revision), replicas=spec.replicas) == spec:
                return revision
    return None


def describe_kept_logins(names: Iterable[str]) -> list[str]:
    return [f"secret {name} keeps its current logins" for name in sorted(names)]


def list_login_secrets(state: State, specs: Iterable[ServiceSpec] | None = None) -> set[str]:
    """Return the secrets that protect routes, now or once `specs` are all the services."""
    uses = [use for use in iter_resource_uses(state) if specs is None or use.spec is None]
    uses += [use for spec in specs or () for use in iter_workload_uses(state, spec, "")]
    return {use.resource.name for use in uses if use.resource.use == "logins"}


def _combine_specs(
    replaced: Sequence[ServiceSpec], targets: Sequence[ServiceSpec], others: Iterable[ServiceSpec]
) -> dict[str, ServiceSpec]:
    """Return the targets with the rules of the `replaced` specs. The `others` stay as they run.

    Routes and ports are paired across services, because a release may have moved them.
    """
    others = list(others)
    before = group_routes_by_host([*replaced, *others])
    after = group_routes_by_host([*others, *targets])  # a route that both have stays a conflict
    changing = {spec.name for spec in (*replaced, *targets)}
    hosts = {route.host for spec in (*replaced, *targets) for route in spec.routes}
    result = dict(after)
    for host in sorted(hosts, key=lambda host: (host.count("."), not host.startswith("*"), host)):
        live = before.get(find_serving_host(before, host), {})
        earlier = after.get(find_serving_host(after, host), {})
        routes = _combine_routes(live, earlier, changing)
        # A host that only the live version names stays only if its wildcard would have other rules.
        if host in after or routes != result.get(find_serving_host(result, host), {}):
            result[host] = routes
    routes_by_service: dict[str, list[Route]] = {}
    for host, routes in result.items():
        for route, service in routes.items():
            routes_by_service.setdefault(service, []).append(replace(route, host=host))
    specs = {}
    for target in targets:
        own = routes_by_service.get(target.name, [])
        guards = _guard_restored_hosts(replace(target, routes=(*own,)), before, result)
        combined = tuple(sorted((*own, *guards)))
        specs[target.name] = replace(
            target,
            routes=target.routes if {*combined} == {*target.routes} else combined,
            listens=tuple(_combine_listens(target, replaced)),
        )
    return specs


def _guard_restored_hosts(
    spec: ServiceSpec, before: Mapping[str, RouteOwners], after: Mapping[str, RouteOwners]
) -> list[Route]:
    """Return a route for each protected path that a rollback would open by bringing back a host,
    which the live version lacks or redirects.
    """
    guards = {}
    for guard, opening in iter_openings(after, spec):
        live = before.get(find_serving_host(before, guard.host), {})
        rule = find_serving_route(live, guard.path)
        other = find_serving_route(
            before.get(find_serving_host(before, opening.host), {}), guard.path
        )
        if rule and not get_access_rule(rule).is_open and (other is None or other.redirect):
            route = replace(opening, path=guard.path, strip_prefix=False, trailing_slash=False)
            guards[route.host, route.path] = with_access_rule(route, get_access_rule(guard))
    return list(guards.values())


def _combine_routes(
    live: RouteOwners, earlier: RouteOwners, changing: Collection[str]
) -> RouteOwners:
    """Return one host's earlier routes with the live rules, and a route for each path that needs
    another rule than its parent. Only the routes of the `changing` services give or take a rule.
    """
    result = dict(earlier)
    proxied = [route for route in live if not route.redirect]
    for path in sorted({route.path for route in (*proxied, *earlier)}, key=lambda p: (len(p), p)):
        old = find_serving_route(earlier, path)
        new = find_serving_route(proxied, path)
        if old is None or old.redirect or earlier[old] not in changing:
            continue
        if new is None or live[new] not in changing:
            continue
        rule = _combine_rules(get_access_rule(new), get_access_rule(old))
        parent = find_serving_route(result, path)
        if old.path == path:
            route = with_access_rule(old, rule)
            if (route.auth, route.forward_auth) != (old.auth, old.forward_auth):
                # A kept login neither loses its HTTPS, nor its explicit `tls = false`.
                route = replace(
                    route, tls=old.tls or new.tls, allows_plain_http=new.allows_plain_http
                )
            del result[old]
            result[route] = earlier[old]
        elif parent and get_access_rule(parent) != rule:
            result[with_access_rule(_with_destination_of(new, old), rule)] = earlier[old]
    return result


def _with_destination_of(route: Route, earlier: Route) -> Route:
    """Return a live route that reaches the containers as the `earlier` route above it does."""
    # `strip_prefix` removes a route's whole path, so it would remove more than `earlier` does.
    strips = route.strip_prefix and earlier.strip_prefix and earlier.path != "/"
    return replace(
        route,
        port=earlier.port,
        protocol=earlier.protocol,
        split=earlier.split,
        strip_prefix=strips,
        trailing_slash=route.trailing_slash and strips,
        tls_secret=route.tls_secret and earlier.tls_secret,  # a host has only one certificate
    )


def _combine_rules(live: AccessRule, earlier: AccessRule) -> AccessRule:
    return AccessRule(
        live.auth or earlier.auth,
        live.forward_auth or earlier.forward_auth,
        # The earlier version trusts its own headers, so clients must not be able to set those.
        earlier.auth_headers
        if {*live.auth_headers} <= {*earlier.auth_headers}
        else tuple(sorted({*live.auth_headers, *earlier.auth_headers})),
        _combine_allow_lists(live.allow, earlier.allow),
    )


def _combine_allow_lists(live: tuple[str, ...], earlier: tuple[str, ...]) -> tuple[str, ...]:
    """Return the earlier list if the live one admits all of its clients, and else the live one."""
    is_widened = bool(earlier) and _list_addresses((*live, *earlier)) == _list_addresses(live)
    return earlier if is_widened or not live else live


def _list_addresses(allow: Iterable[str]) -> list[object]:
    """Return a value that is equal for lists that admit the same addresses."""
    networks = [ip_network(text.partition("%")[0]) for text in allow]
    return [
        *collapse_addresses(network for network in networks if isinstance(network, IPv4Network)),
        *collapse_addresses(network for network in networks if isinstance(network, IPv6Network)),
    ]


def _combine_listens(
    target: ServiceSpec, replaced: Sequence[ServiceSpec]
) -> Iterator[ListenPortSpec]:
    """Yield the target's raw ports with the live allow lists, also if a port has a new number."""
    live = {(item.protocol, item.port): item for spec in replaced for item in spec.listens}
    own = {(item.protocol, item.port) for item in target.listens}
    renumbered = {
        (item.protocol, item.to or spec.port): item
        for spec in replaced
        for item in spec.listens
        if spec.name == target.name and item.allow and (item.protocol, item.port) not in own
    }
    for listen in target.listens:
        kept = live.get((listen.protocol, listen.port))
        kept = kept or renumbered.get((listen.protocol, listen.to or target.port))
        yield replace(listen, allow=_combine_allow_lists(kept.allow if kept else (), listen.allow))
