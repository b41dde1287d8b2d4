"""Recognize the commands that start a development server."""

from __future__ import annotations

import re

_DEVELOPMENT_SERVER_RE = re.compile(
    r"(?<![\w.-])(runserver(_plus)?|flask( +--\S+( +[^-\s]\S*)?)* +run|artisan serve|dotnet watch"
    r"|(astro|fastapi|next|nux[ti]|remix|react-router|turbo|wrangler) dev|bin/dev"
    r"|([\w.-]+[._-])?dev\.sh"
    r"|(npm|pnpm|yarn|bun)( run)? (start:)?dev|nodemon|ts-node-dev|tsx watch|cargo watch"
    r"|docusaurus start|gatsby develop|react-scripts start|webpack-dev-server"
    r"|(ng|webpack|vue-cli-service|jekyll|mkdocs) serve|hugo server"
    r"|(guni|uvi|hyper)corn\b[^;&|\n]* --reload|(node|nest|bun) [^;&|\n]*--(watch|hot)"
    r"|(vite|air)(?= +(dev|serve|-)| *$))(?![\w./-])",
    re.MULTILINE,
)


def find_development_server(commands: str) -> str:
    """Return the words that start a development server in some shell lines, or ""."""
    match = _DEVELOPMENT_SERVER_RE.search(re.sub(r"""["',\[\]]""", "", commands))
    return match[0] if match else ""
