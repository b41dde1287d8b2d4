#!/usr/bin/env bash
# Links BuildKit into .venv. Unless it is cached, that compiles it, because Debian 12 does not package it.
source scripts/common.sh

cached=$(.venv/bin/python -c 'from reconciler.buildkitd.compiler import *; print(compiled_program_cache_path(HOST_ARCHITECTURE))')
[ ! .venv/bin/buildkitd -ef "$cached" ] || exit 0
[ -e "$cached" ] || command -v go >/dev/null || bash scripts/packages.sh golang-go
exec .venv/bin/mill buildkit install
