"""Define when two services or tasks are the same version. Pure.

They are if they have the same image digest, and their specs differ only in what has no effect on
what runs: the inputs of a build, and the settings that say how to deploy or back up. Rollbacks,
watches and the list of changes all use this definition.
"""

from __future__ import annotations

from typing import TypeVar

from msgspec.structs import replace

from reconciler.language.spec import ServiceSpec, Workload, spec_hash, without_cpu_origin

_Spec = TypeVar("_Spec", bound=Workload)


def is_same_version(spec: Workload, digest: str, other: Workload, other_digest: str) -> bool:
    """Return True if two workloads run the same, whatever their number of replicas.

    An image that is not built yet has the digest "", and matches none. Secrets are not compared.
    """
    return bool(digest) and digest == other_digest and normalize_spec(spec) == normalize_spec(other)


def is_same_version_and_scale(
    spec: Workload, digest: str, other: Workload, other_digest: str
) -> bool:
    """Return True if replacing one workload with the other would change nothing that runs."""
    return is_same_version(spec, digest, other, other_digest) and (
        not (isinstance(spec, ServiceSpec) and isinstance(other, ServiceSpec))
        or spec.replicas == other.replicas
    )


def normalize_spec(spec: Workload) -> Workload:
    """Return a spec without the fields that make no new version."""
    spec = replace(without_build_inputs(spec), pull="missing", registry_auth="", follow="")
    if not isinstance(spec, ServiceSpec):
        return spec
    return replace(
        spec,
        replicas=1,
        depends_on=(),
        strategy="auto",
        max_parallel=1,
        max_unavailable=0,
        bake_ms=0,
        stop_timeout_ms=0,
        watch_ms=0,
        watch_errors=0,
        standby=True,
        restored_probe_host=None,
        volumes=tuple(
            replace(volume, backup=None, needs_backup=True, size_bytes=0) for volume in spec.volumes
        ),
    )


def without_build_inputs(spec: _Spec) -> _Spec:
    """Return a copy of a built workload's spec with its `build` and `image` cleared, for callers
    that compare the image digest instead.

    The CPU origin of any spec is cleared too, because it never makes a new version.
    """
    spec = without_cpu_origin(spec)
    return replace(spec, image="", build=None) if spec.build else spec


def hash_built_spec(spec: Workload | None) -> str:
    """Return the hash of a built workload's spec without the inputs of its build, or "" for any
    other workload. It identifies the settings after the spec itself has been pruned.
    """
    return spec_hash(without_build_inputs(spec)) if spec is not None and spec.build else ""
