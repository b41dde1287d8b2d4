"""Warn of valid settings that probably do not do what their author expects."""

from __future__ import annotations

from collections.abc import Collection, Iterator
from typing import NamedTuple

from reconciler.language.read import ManifestReadResult
from reconciler.language.service_and_task_blocks import HIDDEN_VARIABLE_FIELD_PREFIX
from reconciler.language.spec import SecretRef, Workload


def warn_about_misleading_settings(
    reading: ManifestReadResult, generated_secrets: Collection[str] | None = None
) -> tuple[str, ...]:
    """Return the warnings for a manifest that still has the names of its files.

    `generated_secrets` names the secrets that the cluster has generated, for any manifest.
    Without a cluster, the manifest's own count instead.
    """
    if generated_secrets is None:
        declared = (secret.name for secret in reading.secrets if secret.generated_chars)
        generated_secrets = set(map(reading.project.secret_name, declared))
    hidden = _warn_about_hidden_variables(reading, generated_secrets)
    return (*hidden, *_list_unshared_volumes(reading))


class HiddenVariable(NamedTuple):
    """A variable of a workload's `env_file` that its `env` block replaces with a secret."""

    workload: Workload
    key: str
    secret: str


def list_hidden_variables(reading: ManifestReadResult) -> Iterator[HiddenVariable]:
    """Yield each variable of an `env_file` whose whole value a secret replaces.

    A value that only contains a secret, such as a new database's URL, is meant to differ.
    """
    for spec in reading.specs_in_source_order():
        for variable in spec.env:
            if HIDDEN_VARIABLE_FIELD_PREFIX + variable.key not in reading.positions[spec.name]:
                continue
            if len(variable.value) == 1 and isinstance(secret := variable.value[0], SecretRef):
                yield HiddenVariable(spec, variable.key, secret.name)


def _warn_about_hidden_variables(
    reading: ManifestReadResult, generated_secrets: Collection[str]
) -> Iterator[str]:
    """Yield a warning for each variable that one of the generated secrets hides."""
    owners: dict[tuple[str, str], list[str]] = {}
    for spec, key, secret_name in list_hidden_variables(reading):
        if reading.project.secret_name(secret_name) in generated_secrets:
            owners.setdefault((key, secret_name), []).append(spec.name)
    for (key, secret_name), names in owners.items():
        yield (
            f"in {', '.join(names)}, `env` sets {key} to the generated secret {secret_name}, which "
            f"hides the value in `env_file`; to keep that value, remove {key} from `env`, and "
            "otherwise from the file"
        )


def _list_unshared_volumes(reading: ManifestReadResult) -> Iterator[str]:
    """Yield a warning for each ephemeral volume that a pre-deploy task seems to fill."""
    service_by_volume = {
        volume.name: service.name
        for service in reversed(reading.manifest.services)
        for volume in service.volumes
        if volume.ephemeral
    }
    for task in reading.manifest.tasks:
        for volume in task.volumes:
            if task.run == "before" and volume.ephemeral and volume.name in service_by_volume:
                yield (
                    f"task {task.name} and service {service_by_volume[volume.name]} do not share "
                    f"the ephemeral volume {volume.name}: each container gets its own empty "
                    "directory; to pass files on, replace `ephemeral` in both with a `size` and "
                    "`shared = true`, or use different names for scratch space"
                )
