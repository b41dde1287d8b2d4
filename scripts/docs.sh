#!/usr/bin/env bash
# Builds the manual into build/site, or into the directory given as the argument.
# MkDocs has its own environment, so that it is not in .venv or on servers. `--install` only creates that.
cd "$(dirname "$0")/.." || exit
source scripts/common.sh

venv=build/docs-venv
locks=(python.lock requirements-docs.lock)
if ! cat "${locks[@]}" | cmp -s - $venv/installed.lock; then
  echo "installing MkDocs into $venv"
  rm -rf $venv
  .venv/bin/python -m venv $venv
  $venv/bin/python "${pip_install_locked[@]}" --no-compile \
    -r requirements-docs.lock || fail "pip could not install requirements-docs.lock"
  cat "${locks[@]}" >$venv/installed.lock
fi
[ "${1:-}" != --install ] || exit 0

site=${1:-build/site}
NO_MKDOCS_2_WARNING=1 $venv/bin/python -m mkdocs build --site-dir "$(realpath -m "$site")"
echo "wrote $site; to read it with search, run: python3 -m http.server -b 127.0.0.1 -d $site"
