"""Detect Rails, Sinatra and other Rack apps."""

from __future__ import annotations

import re

from reconciler.importers.project import versions
from reconciler.importers.project.detected_app import (
    DetectedApp,
    missing_entry_point_hint,
    render_dockerfile,
)
from reconciler.importers.project.directory import ProjectDirectory, list_gems, list_project_root
from reconciler.importers.project.procfiles import read_procfile

RACK_SERVER_COMMANDS = {
    "puma": "puma -b tcp://0.0.0.0:$PORT",
    "unicorn": "unicorn -l 0.0.0.0:$PORT",
    "falcon": "falcon serve -b http://0.0.0.0:$PORT",
    "thin": "thin start -a 0.0.0.0 -p $PORT",
    "rackup": "rackup --host 0.0.0.0 --port $PORT",
}
"""The command that serves `config.ru`, by gem. Rack 3 does not include a server."""
_RUBY_ENTRY_POINTS = ("app.rb", "server.rb", "main.rb", "web.rb")
"""A Sinatra app may be a single file that starts its own server."""


def detect_ruby(directory: ProjectDirectory) -> DetectedApp | None:
    """Detect a Ruby app from its Gemfile."""
    gems = directory.read_text("Gemfile")
    if gems is None:
        return None
    gem_names = list_gems(directory)
    rails = "rails" in gem_names
    version = versions.find_ruby_version(directory)
    locked = " Gemfile.lock" if "Gemfile.lock" in list_project_root(directory) else ""
    reads_other_files = re.search(
        r"gemspec|eval_gemfile|\b(path|file):|:path\b|File\.|require_rel", gems
    )
    steps = (
        ["COPY . .", "RUN bundle install"]
        if reads_other_files
        else [f"COPY Gemfile{locked} ./", "RUN bundle install", "COPY . ."]
    )
    steps.insert(0, "ENV BUNDLE_WITHOUT=development:test")
    start = read_procfile(directory).get("web", "")
    if rails:
        steps[:0] = ["ENV RAILS_ENV=production RAILS_LOG_TO_STDOUT=1 RAILS_SERVE_STATIC_FILES=1"]
        if re.search(r"sprockets|propshaft", gems):
            steps.append("RUN SECRET_KEY_BASE=none bundle exec rails assets:precompile")
        start = start or "bundle exec rails server -b 0.0.0.0 -p $PORT"
    secret, assumption, health = read_rails_settings(directory)
    script = next(
        (
            candidate
            for candidate in _RUBY_ENTRY_POINTS
            if candidate in list_project_root(directory)
        ),
        "",
    )
    if not start and "config.ru" not in list_project_root(directory) and (script or not gem_names):
        start = f"bundle exec ruby {script or 'app.rb'} -o 0.0.0.0 -p $PORT"
        assumption = (
            f"{script} is the entry point of a Sinatra app"
            if script
            else missing_entry_point_hint("config.ru")
        )
    if not start:
        server = next(
            (candidate for candidate in RACK_SERVER_COMMANDS if candidate in gem_names), ""
        )
        start = f"bundle exec {RACK_SERVER_COMMANDS[server or 'puma']}"
        assumption = (
            missing_entry_point_hint("config.ru")
            if "config.ru" not in list_project_root(directory)
            else f"{server} serves config.ru"
            if server
            else "puma serves config.ru: add it to the Gemfile (bundle add puma)"
        )
    return DetectedApp(
        description=f"Ruby{' on Rails' if rails else ''}, detected from Gemfile",
        port=3000,
        notes=(assumption,) if assumption else (),
        secrets=(secret,) if secret else (),
        health_path=health,
        dockerignore=("log/*", "tmp/*", "!tmp/pids", "vendor/bundle", "config/master.key"),
        dockerfile=render_dockerfile(f"ruby:{version}", steps, port=3000),
        command=start,
    )


def read_rails_settings(directory: ProjectDirectory) -> tuple[str, str, str]:
    """Return (required secret variable, note on its value, health path) for a Rails app, or
    defaults otherwise.
    """
    if "rails" not in list_gems(directory):
        return "", "", ""
    health = "/up" if "rails/health#show" in (directory.read_text("config/routes.rb") or "") else ""
    if "credentials.yml.enc" in (directory.list_directory("config") or ()):
        return "RAILS_MASTER_KEY", "the secret's value is the content of config/master.key", health
    return "SECRET_KEY_BASE", "", health
