"""Define when two services or tasks are the same. Pure.

Two workloads are the same *version* if they have the same image digest, and their specs differ only
in what has no effect on what runs: the inputs of a build, and the settings that say how to deploy
or back up. Rollbacks, watches and the list of changes all use this definition.

Other questions need other comparisons. This is the list of them; use one before you add another.
None of them compares the values of secrets, unless its entry says so.

Is it only a rebuild, or a scaling? `version_differences.compare_versions` returns the kinds of
difference between two versions. Write each rule about rebuilds as an expression over its result.

Did the manifest change? These compare two specs, and no digests:

- `is_same_declared_spec` compares everything except the defaults that mill has added.
- `has_settings_of` also ignores the build's inputs. A commit with the same settings and files
  leaves a rollback or a hotfix in place.
- `tasks.is_same_task_ignoring_build` is like it, but a new default seccomp profile counts, because
  the task then has to run again.
- `kept_changes._has_running_settings` also ignores the replicas and the deploy settings. It
  recognizes a revert.

Would a build give the same program? These ignore the settings, and hold across a rebuild:

- `WorkloadVersion.has_image_name_of` is true if the whole build context is the same.
- `versions.have_same_files` compares two images by the files that their builds have read.
- `ContextComparer.has_files_of` compares an image with a context that is not built yet. It may have
  to read the repository.

Is it the same version? These need equal digests, so a rebuild is a new version:

- `is_same_version` is the definition above, and `is_same_version_and_scale` adds the replicas.
- `WorkloadVersion.is_same_at_any_scale` and `is_same_as` ask these two questions of recorded
  versions. If a spec has been pruned, they fall back on its hash.
- `WorkloadVersion.has_same_settings` also compares the deploy settings, which can be the cause of a
  failure before the switch.
- `rollback_targets.is_same_service_version` is `is_same_version` for two revisions, with their
  secrets. It finds the target of a rollback.

Would the containers restart? These ignore routes, replicas and whatever else is outside them:

- `spec.can_update_without_replacing_containers` compares two services' specs.
- `recorded_digests._has_same_container_settings` also accepts tasks, and compares the image's tag.
  It decides whether the tag is looked up again.
- `container_versions.has_same_containers` compares two revisions, with their digests and secrets.
"""

from __future__ import annotations

from msgspec.structs import replace

from reconciler.language.spec import (
    DEFAULT_KEEP_DAILY,
    ServiceSpec,
    Volume,
    VolumeBackupSpec,
    Workload,
    spec_hash,
    without_cpu_origin,
)


def is_same_declared_spec(spec: Workload, other: Workload | None) -> bool:
    """Return True if two specs are equal apart from what only one of them records: the default
    seccomp profile or `keep_daily`, the CPU origin or `standby = true`.
    """
    if other is None:
        return False
    if not (spec.cpu_origin and other.cpu_origin):
        spec = without_cpu_origin(spec)
        other = without_cpu_origin(other)
    if isinstance(spec, ServiceSpec) and isinstance(other, ServiceSpec):
        spec = replace(spec, requests_standby=other.requests_standby)
    return spec == other or _without_added_defaults(spec) == _without_added_defaults(other)


def _without_added_defaults(spec: Workload) -> Workload:
    spec = replace(spec, volumes=tuple(map(_without_default_keep_daily, spec.volumes)))
    return replace(spec, seccomp="") if spec.seccomp == "default" else spec


def _without_default_keep_daily(volume: Volume) -> Volume:
    backup = volume.backup
    if backup is None or backup.keep != VolumeBackupSpec().keep:
        return volume
    is_default = backup.keep_daily == DEFAULT_KEEP_DAILY
    return replace(volume, backup=replace(backup, keep_daily=0)) if is_default else volume


def has_settings_of(spec: Workload, other: Workload | None) -> bool:
    """Return True if two specs differ at most in the inputs of their builds."""
    return other is not None and is_same_declared_spec(
        without_build_inputs(spec), without_build_inputs(other)
    )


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
        skips_watch=False,
        standby=True,
        requests_standby=False,
        restored_probe_host=None,
        volumes=tuple(
            replace(volume, backup=None, needs_backup=True, size_bytes=0) for volume in spec.volumes
        ),
    )


def without_build_inputs[Spec: Workload](spec: Spec) -> Spec:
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
