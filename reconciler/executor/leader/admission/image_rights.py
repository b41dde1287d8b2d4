"""Decide which images a limited token, a limited source or a preview may use. Pure.

A node runs any image that the cluster has, whatever name its digest comes with, and asks no
registry. So admission must keep a stack from the images of others. A stack may use:

- what it runs or can roll back to, and what `--after` promotes;
- other versions from the repositories of those images and of their pushed base images;
- for a preview or an environment, the same for production's images that need no login;
- what its git repository has built;
- what was pushed under its services' names or, for a preview or an environment, production's;
- an external image, unless another stack pulls it with a login and this reference has none.
"""

from __future__ import annotations

from collections.abc import Collection, Iterable, Iterator, Sequence
from typing import NamedTuple

from reconciler.errors import Malformed
from reconciler.fsm.grant_scope import find_stage
from reconciler.fsm.image_build_inputs import find_original_build, workload_image_and_digest
from reconciler.fsm.images import is_cluster_image_allowed, strip_cluster_registry_prefix
from reconciler.fsm.project_membership import (
    ProjectSecretOwnership,
    list_free_project_names,
    list_image_repositories,
    list_stage_workloads,
)
from reconciler.fsm.source_patterns import SourcePatterns
from reconciler.fsm.state import State
from reconciler.fsm.state_records import ROOT_TOKEN_ID, DeployTrigger, Source
from reconciler.fsm.token_scopes import covers_everything, list_scopes
from reconciler.language.build_block import BUILT_IMAGE_REPOSITORY
from reconciler.language.spec import Workload
from reconciler.oci.image import ImageRef
from reconciler.plan.releases.commit_deploys import list_released_changes, list_removed_services
from reconciler.plan.releases.tested_commits import list_staged_images


class ImageRights(NamedTuple):
    """The images that a limited stack, which consists of `workloads`, may use.

    An image must match `references` or, in the cluster's registry, `names` or `digests`. Any
    version from `repositories` (each `REGISTRY/REPOSITORY`) is allowed too.
    """

    workloads: frozenset[str]
    names: frozenset[str]
    digests: frozenset[str]
    references: frozenset[str]
    repositories: frozenset[str]


class _ImageUse(NamedTuple):
    spec: Workload
    owner: str
    digest: str


class _PrivateImages(NamedTuple):
    repositories: set[str]
    images: set[tuple[str, str]]
    """Pairs of a repository and a digest."""


def find_rights_of_workloads(state: State, names: Collection[str]) -> ImageRights:
    """Return the rights of a token that is limited to these services and tasks."""
    uses = [use for use in iter_image_uses(state) if use.spec.name in names]
    return _find_rights_from_uses(state, names, uses)


def _find_rights_from_uses(
    state: State, names: Collection[str], uses: Sequence[_ImageUse]
) -> ImageRights:
    images = {(use.spec.image, use.digest) for use in uses} | _list_pushed_bases(state, uses)
    pinned = (f"{image_repository(image)}@{digest}" for image, digest in images)
    running = {workload_image_and_digest(state, use.spec.name) for use in uses}
    # Built images grant no repository, because all builds share one. Neither does an external name
    # for an image that the cluster stores, because no registry has confirmed that name.
    repositories = {
        image_repository(image)
        for image, digest in images
        if strip_cluster_registry_prefix(image)
        or ((image, digest) in running and digest not in state.images)
    } - {BUILT_IMAGE_REPOSITORY}
    pushed = set(map(strip_cluster_registry_prefix, repositories))
    digests = {i.digest for i in state.images.values() for n in i.names if n.repository in pushed}
    return ImageRights(
        workloads=frozenset(names),
        names=frozenset(names),
        digests=frozenset((*digests, *(digest for _, digest in images))),
        references=frozenset((*pinned, *(image for image, _ in images))),
        repositories=frozenset(repositories),
    )


def _list_pushed_bases(state: State, uses: Iterable[_ImageUse]) -> set[tuple[str, str]]:
    """Return the reference and digest of each base image that builds took from the cluster."""
    builds = [use for use in uses if use.spec.build]
    built = {strip_cluster_registry_prefix(use.spec.image) for use in builds}
    names = [find_original_build(state, use.spec.image, use.digest) for use in builds]
    for image in state.images.values():
        names += [name for name in image.names if f"{name.repository}:{name.tag}" in built]
    return {
        (base.image, base.digest)
        for name in names
        if name and name.inputs
        for base in name.inputs.bases
        if strip_cluster_registry_prefix(base.image)
    }


def find_rights_of_source(
    state: State, source: Source, specs: Sequence[Workload]
) -> ImageRights | None:
    """Return the rights of a source that deploys `specs`, or None if it is not limited."""
    preview = state.preview_sources.get(source.name)
    if preview is None and not source.services:
        return None
    uses = list(iter_image_uses(state))
    pushed = {_first_component(n.repository) for i in state.images.values() for n in i.names}
    if preview is None:
        # A pushed name belongs to the project that it is or ends in, as a secret's name does.
        find_project = ProjectSecretOwnership(state, "").find_project
        projects = {name: find_project(f"-{name}") for name in pushed}
        projects |= {spec.name: spec.project_name for spec in (*(u.spec for u in uses), *specs)}
        covers = SourcePatterns(state, source).covers_name
        # A dot marks the repositories of builds, which a pattern such as `*` must not match.
        own = {
            name for name, project in projects.items() if "." not in name and covers(name, project)
        }
    else:
        own = {use.spec.name for use in uses if use.owner == source.name}
        own.update(spec.name for spec in specs)
    own_uses = [use for use in uses if use.spec.name in own]
    own_specs = [*specs, *(use.spec for use in own_uses)]
    if preview is not None:
        production = [use for use in uses if use.owner == preview.parent_source]
    else:
        originals = {spec.name_in_production for spec in own_specs if spec.environment}
        production = [use for use in uses if use.spec.name in originals]
    inherited = [
        use
        for use in production
        if (preview is not None or not _has_other_manifests(use, source, state))
        and (strip_cluster_registry_prefix(use.spec.image) or not use.spec.registry_auth)
    ]
    rights = _find_rights_from_uses(state, own, [*own_uses, *inherited])
    family = own | {use.spec.name for use in production}
    names = family | _list_pushed_names(use.spec for use in production)
    # Anyone can put a name into a manifest, so it counts only if no other stack has a claim to it.
    others = [
        use.spec
        for use in uses
        if use.spec.name not in family and _has_other_manifests(use, source, state)
    ]
    claimed = _list_declared_names(others) | _list_pushed_names(others)
    names |= _list_declared_names(own_specs) - claimed
    promoted = list_staged_images(state, source.gates.after) if source.gates else []
    digests = {image.digest for image in promoted} | _list_builds_of_repository(state, source, uses)
    return rights._replace(
        names=frozenset(names),
        digests=rights.digests | digests,
        references=rights.references | {image.image for image in promoted},
    )


def find_rights_of_build(state: State, origin: DeployTrigger, spec: Workload) -> ImageRights | None:
    """Return the rights that limit a build's base images, or None if it is not limited.

    If the token has ended since it requested the build, only the workload's own rights remain.
    """
    if not origin.token:
        source = state.sources.get(origin.source)
        return find_rights_of_source(state, source, [spec]) if source else None
    scopes = list_scopes(state.tokens.get(origin.token))
    if origin.token == ROOT_TOKEN_ID or covers_everything(scopes):
        return None
    if any(scope.separates_stages for scope in scopes):  # only the stage that is built
        stage = find_stage(spec)
        names = list_stage_workloads(state, stage)
        names.update(list_free_project_names(state, {stage.project}))
    else:
        names = list_image_repositories(state, scopes)
    return find_rights_of_workloads(state, {spec.name, *names})


def list_forbidden_images(
    state: State, rights: ImageRights, specs: Iterable[Workload]
) -> list[Workload]:
    """Return the workloads whose `image` is beyond these rights."""
    new = [spec for spec in specs if spec.build is None and spec.image not in rights.references]
    if not new:
        return []
    private = _list_private_images(state, rights)
    return [spec for spec in new if not _can_use_image(state, rights, spec, private)]


def guess_image_owner(state: State, rights: ImageRights, image: str) -> str:
    """Return the workload that a forbidden image belongs to, for a message."""
    digest = image.partition("@")[2]
    for spec, _, deployed in iter_image_uses(state):
        is_same = spec.image == image or (digest and digest == deployed)
        if is_same and spec.name not in rights.workloads:
            return spec.name
    for spec, _, _ in iter_image_uses(state):
        is_private = spec.registry_auth and not spec.build and spec.name not in rights.workloads
        if is_private and image_repository(spec.image) == image_repository(image):
            return f"a repository that {spec.name} uses with a login"
    stored = state.images[digest].names if digest in state.images else ()
    name = stored[0].repository if stored else strip_cluster_registry_prefix(image)
    name = _first_component(name).partition("@")[0].partition(":")[0]
    return name if name in state.services or name in state.tasks else "none of its services"


def _can_use_image(
    state: State, rights: ImageRights, spec: Workload, private: _PrivateImages
) -> bool:
    repository = image_repository(spec.image)
    digest = spec.image.partition("@")[2]
    if digest and f"{repository}@{digest}" in rights.references:
        return True
    is_kept = repository in rights.repositories
    if is_kept and not digest:
        return True
    if strip_cluster_registry_prefix(spec.image):
        return is_cluster_image_allowed(state.images, spec.image, rights.names, rights.digests)
    if digest in state.images:
        stored = state.images[digest].names
        is_named = any(_first_component(name.repository) in rights.names for name in stored)
        return is_named or digest in rights.digests
    holders = {name for name, other in private.images if other == digest}
    if spec.registry_auth:  # a login to one repository is no right to the digests of another
        return not holders or repository in holders
    return not holders and (is_kept or repository not in private.repositories)


def _list_private_images(state: State, rights: ImageRights) -> _PrivateImages:
    """Return the images that other stacks have deployed, and that are not known to be public.

    A login may only be there for a higher rate limit. A tag that was resolved without one shows it.
    """
    private: set[tuple[str, str]] = set()
    public: set[tuple[str, str]] = set()
    for spec, _, digest in iter_image_uses(state):
        if spec.registry_auth or strip_cluster_registry_prefix(spec.image):
            if digest and spec.name not in rights.workloads:
                private.add((image_repository(spec.image), digest))
        elif "@" not in spec.image:
            public.add((image_repository(spec.image), digest))
    repositories = {name for name, _ in private} - {name for name, _ in public}
    return _PrivateImages(repositories, private - public)


def iter_image_uses(state: State) -> Iterator[_ImageUse]:
    """Yield every image that runs, is being deployed, or that a rollback could restore."""
    records: list[tuple[str, str, str]] = [
        (revision.spec_hash, service.owner, revision.digest)
        for service in (
            *state.current_and_previous_service_records(),
            *list_removed_services(state),
        )
        for revision in service.revisions
    ]
    tasks = list(state.tasks.values())
    for deploy in state.deploys_in_post_deploy_watch():
        tasks += deploy.before_tasks
    records += [(task.spec_hash, task.owner, task.digest) for task in tasks]
    for source in state.sources.values():
        records += [(kept.spec_hash, source.name, kept.digest) for kept in source.kept_tasks]
    for deploy in state.running_deploys():
        records += [(c.spec_hash, c.owner, c.digest) for c in deploy.changes]
        records += [(c.spec_hash, c.owner, c.digest) for c in deploy.tasks]
    for key, owner, digest in records:
        if spec := state.specs.get(key) or state.task_specs.get(key):
            yield _ImageUse(spec, owner, digest)


def _list_builds_of_repository(state: State, source: Source, uses: Iterable[_ImageUse]) -> set[str]:
    """Return the digests that were built for the sources with the same URL."""
    owners = {other.name for other in state.sources.values() if other.url == source.url}
    digests = {use.digest for use in uses if use.spec.build and use.owner in owners}
    changes = list_released_changes(state)
    return digests | {c.digest for c in changes if c.built_spec_hash and c.owner in owners}


def _has_other_manifests(use: _ImageUse, source: Source, state: State) -> bool:
    """Return True unless a workload is another stage or preview of the same manifests."""
    owner = state.sources.get(use.owner)
    return owner is None or (owner.url, owner.path) != (source.url, source.path)


def _list_declared_names(specs: Iterable[Workload]) -> set[str]:
    """Return the names of these workloads before they got any suffix, and of their projects."""
    return {
        name
        for spec in specs
        for name in (spec.name_in_production, spec.name_in_manifest, spec.project_name)
        if name
    }


def _list_pushed_names(specs: Iterable[Workload]) -> set[str]:
    """Return the names under which these workloads' images were pushed to the cluster."""
    images = (strip_cluster_registry_prefix(spec.image) for spec in specs)
    names = {_first_component(image.partition("@")[0].partition(":")[0]) for image in images}
    return {name for name in names if name and "." not in name}


def _first_component(repository: str) -> str:
    return repository.partition("/")[0]


def image_repository(image: str) -> str:
    """Return `REGISTRY/REPOSITORY`, or a malformed reference as it is."""
    try:
        return ImageRef.parse(image).name
    except Malformed:
        return image
