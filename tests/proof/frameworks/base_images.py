"""Stand-ins for the official images that `mill new` names, from Debian and conda-forge.

They hold only a language or a server, so each build installs the app's dependencies itself. Ruby's
gems are Debian's. A stand-in has one version, whichever tag it replaces.
"""

from __future__ import annotations

from pathlib import Path

from examples.demo.images import postgres_image
from tests.images.build import BuiltTestImage, LayerFile, build_layer
from tests.images.debian import build_debian_image
from tests.images.languages import (
    PYTHON_ENV,
    PYTHON_PACKAGES,
    build_language_layer,
    copy_nodejs,
    copy_python_with_pip,
)

_NGINX_CONFIG = b"""user root; daemon off; pid /tmp/nginx.pid; error_log stderr;
events {}
http { include mime.types; access_log off; include conf.d/*.conf; }
"""
_GEMS = "ruby-rails ruby-sinatra ruby-sidekiq ruby-pg puma bundler tzdata"


def build_base_image(repository: str, cache: Path) -> BuiltTestImage:
    """Build the stand-in for an official repository. Downloads are kept in `cache`."""
    match repository:
        case "python":
            layer = build_language_layer(copy_python_with_pip)
            return build_debian_image(
                ["bash", "grep", *PYTHON_PACKAGES], cache, {}, PYTHON_ENV, [layer]
            )
        case "ruby":
            return build_debian_image(["bash", "grep", *_GEMS.split()], cache, {}, {})
        case "node":
            env = {"NEXT_TELEMETRY_DISABLED": "1", "npm_config_update_notifier": "false"}
            return build_debian_image(
                ["bash", "grep", "sed"], cache, {}, env, [build_language_layer(copy_nodejs)]
            )
        case "nginx":
            layer = build_layer([LayerFile("etc/nginx/nginx.conf", _NGINX_CONFIG)])
            config = {"Cmd": ["/usr/sbin/nginx"], "StopSignal": "SIGQUIT"}
            return build_debian_image(["grep", "nginx"], cache, {}, {}, [layer], **config)
        case "redis":
            return build_debian_image(["redis-server", "grep"], cache, {}, {}, WorkingDir="/data")
        case "postgres":
            return postgres_image()
    raise AssertionError(f"no stand-in for the image {repository}")
