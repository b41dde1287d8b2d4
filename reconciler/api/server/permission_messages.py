"""Describe an endpoint's action as a verb phrase, for permission errors."""

from __future__ import annotations

from reconciler.api.server.endpoint_definitions import Endpoint

_ACTION_PHRASES = {
    "PUT /v1/alarms/{name}/silence": "silence an alarm",
    "POST /v1/alarms/{name}/test": "send a test alarm",
    "POST /v1/nodes/{id}/drain": "drain a node",
    "POST /v1/nodes/{id}/undrain": "undrain a node",
    "DELETE /v1/nodes/{id}": "remove a node",
    "POST /v1/encryption": "change the encryption between nodes",
    "POST /v1/deploys/{id}/cancel": "cancel a deploy",
    "POST /v1/services/{name}/restart": "restart a service",
    "POST /v1/restart/{name}": "restart a service",
    "POST /v1/services/{name}/rollback": "roll back a service",
    "POST /v1/services/{name}/scale": "scale a service",
    "GET /v1/exec/{alloc}": "run commands in containers",
    "POST /v1/tasks/spawn": "start a task",
    "POST /v1/tasks/{id}/pause": "pause a task",
    "POST /v1/tasks/{id}/resume": "resume a task",
    "DELETE /v1/tasks/{id}": "stop a task",
    "GET /v1/secrets/{name}": "read a secret",
    "DELETE /v1/secrets/{name}": "delete a secret",
    "PUT /v1/secrets/{name}/source": "assign a secret to a source",
    "POST /v1/sources": "add a source",
    "DELETE /v1/sources/{name}": "remove a source",
    "POST /v1/sources/{name}/try": "preview a commit",
    "POST /v1/sources/{name}/webhook": "create a webhook secret",
    "DELETE /v1/sources/{name}/approve": "withdraw an approval",
    "POST /v1/sources/{name}/sync": "sync a source",
    "POST /v1/sources/{name}/suspend": "suspend a source",
    "POST /v1/sources/{name}/resume": "resume a source",
    "PUT /v1/sources/{name}/previews": "configure previews",
    "DELETE /v1/sources/{name}/previews": "turn off previews",
    "GET /v1/sources/{name}/allow": "allow a preview",
    "POST /v1/sources/{name}/allow": "allow a preview",
    "POST /v1/hotfixes/{service}/discard": "discard a hotfix",
    "POST /v1/hotfixes/{service}/resolve": "resolve a hotfix",
    "PUT /v1/certificates": "configure automatic certificates",
    "DELETE /v1/certificates": "turn off automatic certificates",
    "POST /v1/certificates/{host}/renew": "renew a certificate",
    "GET /v1/tokens": "list tokens",
    "POST /v1/tokens": "create a token",
    "PUT /v1/pages": "configure the web UI",
    "DELETE /v1/volumes/{name}": "delete a volume",
    "POST /v1/volumes/{name}/keep": "recover a rescue or orphaned data",
    "POST /v1/volumes/{name}/backup": "back up a volume",
    "POST /v1/volumes/{name}/restore": "restore a volume",
    "POST /v1/volumes/{name}/verify": "verify a backup",
    "GET /v1/backup": "back up the cluster",
    "POST /v1/restore": "restore the cluster",
    "POST /v1/restore/finish": "finish the restore of the cluster",
    "POST /v1/rebuild": "rebuild the cluster",
    "POST /v1/store/restore": "restore the cluster",
    "PUT /v1/store": "set the backup location",
    "DELETE /v1/store": "unset the backup location",
    "GET /v1/store/password": "read the backup password",
    "GET /v1/audit": "read the audit log",
}
"""Phrases for endpoints whose `summary` is not a short verb phrase. Audit records contain the
summary, so it cannot change.
"""


def describe_endpoint_action(endpoint: Endpoint) -> str:
    """Return a verb phrase for what an endpoint does, such as "drain a node", for permission
    errors.
    """
    return (
        _ACTION_PHRASES.get(f"{endpoint.method} {endpoint.path}")
        or endpoint.summary[:1].lower() + endpoint.summary[1:]
    )
