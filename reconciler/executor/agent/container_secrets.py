"""Mask a container's secrets in whatever the agent reports of its output.

Health checks, last log lines, start errors, backup commands and the log process all get their mask
here. A container gets only its own secrets masked: otherwise it could test guesses of another
service's.
"""

from __future__ import annotations

import contextlib
from collections.abc import Iterable, Iterator

from reconciler.errors import MillError
from reconciler.executor.agent.log_masking import list_texts_to_mask
from reconciler.executor.rpc.messages import EncryptedSecret, StartRequest, ValuePart
from reconciler.fsm.secret_encryption import decrypt_secret_value
from reconciler.util.secret_masking import SecretMask, build_mask, mask_nothing


class ContainerSecrets:
    """The secret values of each container on a node, which are masked in messages.

    `existing` has the start requests of the containers that a previous agent started.
    """

    def __init__(self, cluster_key: bytes, existing: Iterable[StartRequest] = ()) -> None:
        self._key = cluster_key
        self._masks: dict[str, SecretMask] = {}
        self.texts_masked_in_logs: dict[str, list[bytes]] = {}
        for request in existing:
            self.add_container(request)

    def add_container(self, request: StartRequest) -> None:
        values = dict(self._decrypt_secrets(request))
        variables = [
            "".join(
                values.get(part, "") if isinstance(part, EncryptedSecret) else part.text
                for part in variable.value
            )
            for variable in request.env
            if len(variable.value) > 1 and any(map(values.get, variable.value))
        ]
        self._masks[request.alloc] = build_mask(values.values(), variables)
        self.texts_masked_in_logs[request.alloc] = list_texts_to_mask(values.values(), variables)

    def remove_container(self, alloc: str) -> None:
        self._masks.pop(alloc, None)
        self.texts_masked_in_logs.pop(alloc, None)

    def get_mask(self, alloc: str) -> SecretMask:
        """Return a container's mask, which keeps working after the container is removed."""
        return self._masks.get(alloc, mask_nothing)

    def _decrypt_secrets(self, request: StartRequest) -> Iterator[tuple[ValuePart, str]]:
        for secret in list_container_secrets(request):
            with contextlib.suppress(MillError):  # then the container never gets the value
                yield secret, decrypt_secret_value(self._key, secret.name, secret)


def list_container_secrets(request: StartRequest) -> set[EncryptedSecret]:
    parts = [part for variable in request.env for part in variable.value]
    parts += [part for file in request.files for part in file.content]
    return {part for part in parts if isinstance(part, EncryptedSecret)}
