"""Serve a static site with nginx."""

from __future__ import annotations

from reconciler.importers.project.detected_app import DetectedApp
from reconciler.importers.project.directory import ProjectDirectory

_STATIC_SITE_DIRS = ("public", "dist", "site", "www", "html", "docs")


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
        dockerfile=f"FROM nginx:alpine\nCOPY {site_dir} /usr/share/nginx/html\n",
    )


def render_site_dockerfile(base: str, steps: list[str], output: str) -> str:
    """Render a two-stage Dockerfile that serves a built site with nginx. Unknown paths fall back to
    index.html.
    """
    config = (
        "server { listen 80; root /usr/share/nginx/html; "
        "location / { try_files $uri $uri/ /index.html; } }"
    )
    return "\n".join(
        (
            f"FROM {base} AS build",
            "WORKDIR /app",
            *steps,
            "",
            "FROM nginx:alpine",
            f"RUN echo '{config}' > /etc/nginx/conf.d/default.conf",
            f"COPY --from=build /app/{output} /usr/share/nginx/html",
            "",
        )
    )
