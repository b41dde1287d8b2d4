"""Mask a container's secrets in a text that the API shows about it."""

from __future__ import annotations

import contextlib

from reconciler.api.server.endpoint_definitions import RequestContext
from reconciler.fsm.secret_encryption import DecryptionError, decrypt_secret_value
from reconciler.fsm.state_records import Allocation, TaskRun
from reconciler.language.spec import Workload, container_secret_names
from reconciler.util.secret_masking import SecretMask, build_mask


def build_secret_mask(ctx: RequestContext, container: Allocation | TaskRun) -> SecretMask:
    """Return the mask for every version of a container's secrets."""
    state = ctx.local_cluster_state
    spec: Workload | None
    if isinstance(container, TaskRun):
        spec = state.task_specs.get(container.spec_hash)
    else:
        spec = state.spec_of_alloc(container)
    values = []
    for name in state.secrets.keys() & set(container_secret_names(spec) if spec else ()):
        for version in state.secrets[name].versions:
            with contextlib.suppress(DecryptionError):  # then no container has the value
                key = ctx.server_dependencies.cluster_key
                values.append(decrypt_secret_value(key, name, version))
    return build_mask(values)
