from __future__ import annotations

from reconciler.language import container_settings, env_health_volume_blocks, routes
from reconciler.language.build_block import BUILD_SCHEMA
from reconciler.language.env_health_volume_blocks import BACKUP_SCHEMA
from reconciler.language.schema import BlockSchema
from reconciler.language.service_and_task_blocks import SERVICE_SCHEMA, TASK_SCHEMA

# For each block: its schema, a template that embeds it in a service, and its required attributes.
BLOCKS: dict[str, tuple[BlockSchema, str, dict[str, str]]] = {
    "service": (SERVICE_SCHEMA, "{}", {}),
    "task": (TASK_SCHEMA, "{}", {"schedule": '"* * * * *"', "run": '"before"'}),
    "health": (env_health_volume_blocks.HEALTH_SCHEMA, "health {{ {} }}", {}),
    "route": (routes.ROUTE_SCHEMA, 'route "a" {{ {} }}', {}),
    "file": (container_settings.FILE_SCHEMA, 'file "/a" {{ {} }}', {"content": '"a"'}),
    "listen": (routes.LISTEN_SCHEMA, 'listen "tcp" {{ {} }}', {"port": "2222"}),
    "volume": (
        env_health_volume_blocks.VOLUME_SCHEMA,
        'volume "v" {{ {} }}',
        {"path": '"/a"', "size": '"1G"'},
    ),
    "build": (BUILD_SCHEMA, "build {{ {} }}", {}),
    "backup": (BACKUP_SCHEMA, 'volume "v" {{ path = "/a"; size = "1G"; backup {{ {} }} }}', {}),
}
PREREQUISITE_ATTRIBUTES = {
    "restore_command": {"command": '["a"]'},
    "restore_file": {"command": '["a"]'},
    "auth_headers": {"forward_auth": '"http://sso"'},
    "trailing_slash": {"strip_prefix": "true"},
    "permanent": {"redirect": '"/a"'},
    "host": {"path": '"/"'},
    "status": {"path": '"/"'},
    "secret": {"to": '"/mnt/a"'},
    "watch_errors": {"watch": '"1m"; route "a" {}'},
    "timezone": {"schedule": '"* * * * *"'},
}
"""The other attributes that an attribute requires."""
ATTRIBUTES_WITHOUT_SPEC_FIELD = {"tcp", "env_file", "template", "from"}
"""Attributes that end up in other fields: the health check's kind, the environment or a file's
content.
"""
ALL_ATTRIBUTES = [
    (kind, name)
    for kind, (schema, _, _) in BLOCKS.items()
    for name in schema.attributes
    if name not in ATTRIBUTES_WITHOUT_SPEC_FIELD
]
