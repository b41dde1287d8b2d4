"""Serve a static site with nginx."""

from __future__ import annotations

from typing import NamedTuple

from reconciler.importers.project.detected_app import DetectedApp
from reconciler.importers.project.directory import ProjectDirectory

_STATIC_SITE_DIRS = ("public", "dist", "site", "www", "html", "docs")
_ASSET_SUFFIXES = "m?js|css|map|json|wasm|png|jpe?g|gif|svg|webp|avif|ico|woff2?|ttf"
_HIDE_PROJECT_FILES = (
    "  # Hidden files, and those for the deploy, are not part of the site.",
    r"  location ~ /\.(?!well-known(/|$))|^/([^/]+\.mill|Dockerfile(\.dockerignore)?)$ {",
    "    return 404;",
    "  }",
    r"  location ~ \.env$|^/(docker-)?compose\.([\w-]+\.)?ya?ml {",
    "    return 404;",
    "  }",
)


class SiteLayout(NamedTuple):
    """The files of a static site.

    `output` is their directory. `fallback` is the page that a single-page app shows for any other
    path. `hashed` matches the start of the paths whose content never changes.
    """

    output: str
    fallback: str = ""
    hashed: str = r"/.*[.-](?!\d+\.)[0-9a-f]{8,}(\.chunk)?\.(js|css)$"


def detect_static_site(directory: ProjectDirectory) -> DetectedApp | None:
    """Detect a static site that needs no build, from its index.html."""
    site_dir = next(
        (
            subdir
            for subdir in (".", *_STATIC_SITE_DIRS)
            if "index.html" in (directory.list_directory("" if subdir == "." else subdir) or ())
        ),
        "",
    )
    if not site_dir:
        return None
    return DetectedApp(
        description="static site, detected from "
        f"{'' if site_dir == '.' else f'{site_dir}/'}index.html",
        port=80,
        is_port_known=True,
        is_static=True,
        dockerignore=(".*", "!.well-known"),
        dockerfile=_render_nginx_stage(SiteLayout(site_dir), site_dir),
    )


def render_site_dockerfile(base: str, steps: list[str], site: SiteLayout) -> str:
    """Render a two-stage Dockerfile that builds a site and serves it with nginx."""
    server = _render_nginx_stage(site, f"--from=build /app/{site.output}")
    return "\n".join((f"FROM {base} AS build", "WORKDIR /app", *steps, "", server))


def _render_nginx_stage(site: SiteLayout, source: str) -> str:
    if site.fallback:
        missing = [
            "  # The app handles any other path, but a missing asset must not get its page.",
            f"  location @missing {{ try_files /{site.fallback} =404; }}",
            rf"  location ~* \.({_ASSET_SUFFIXES})$ {{ try_files $uri $uri.html $uri/ =404; }}",
        ]
    else:
        missing = [
            "  # Show the error page of the site, if it has one.",
            "  location @missing { try_files /404.html =404; }",
        ]
    config = (
        "# Browsers keep files with a hash in their name, and check all others for a new release.",
        "map $status$uri $cache_control {",
        f'  "~^(20.|304){site.hashed}" "public, max-age=31536000, immutable";',
        "  default no-cache;",
        "}",
        "# nginx does not know these types, and browsers reject the files without them.",
        "types {",
        "  text/javascript mjs cjs;",
        "  application/manifest+json webmanifest;",
        "  text/vtt vtt;",
        "  text/xsl xsl xslt;",
        "}",
        "server {",
        "  listen 80;",
        "  root /usr/share/nginx/html;",
        "  add_header Cache-Control $cache_control always;",
        "  # A relative redirect keeps HTTPS and the port.",
        "  absolute_redirect off;",
        *(_HIDE_PROJECT_FILES if source == "." else ()),
        "  # /about is about.html or about/index.html. A directory without an index is no page.",
        "  location / {",
        "    try_files $uri $uri.html $uri/ =404;",
        f"    error_page 403 404 ={'' if site.fallback else 404} @missing;",
        "  }",
        *missing,
        "}",
    )
    return "\n".join(
        (
            "FROM nginx:alpine",
            "# Remove the welcome page of nginx.",
            "RUN rm -rf /usr/share/nginx/html",
            "RUN printf '%s\\n' \\",
            *(f"  '{line}' \\" for line in config),
            "  > /etc/nginx/conf.d/default.conf",
            f"COPY {source} /usr/share/nginx/html",
            "",
        )
    )
