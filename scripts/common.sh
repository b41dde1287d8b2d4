# Functions for the installation scripts, which run in the root of the checkout.
set -euo pipefail
: "${PYTHON:=python3}"

fail() { echo "error: $1" >&2; exit 1; }

# Creates a virtual environment with pip in the directory $1, unless it exists.
create_venv() (
  [ ! -x "$1/bin/pip" ] || return 0
  if "$PYTHON" -c 'import ensurepip' 2>/dev/null; then
    "$PYTHON" -m venv "$1" || fail "$PYTHON cannot create $1"
    return
  fi
  # Debian's Python has no pip without python3-venv, which only root can install. Any user can download pip.
  work=$(mktemp -d)
  trap 'rm -rf "$work"' EXIT
  apt=(apt-get -qq -o "Dir::State::Lists=$work" -o "Dir::Cache=$work")
  (cd "$work" && "${apt[@]}" update && "${apt[@]}" download python3-pip-whl && dpkg-deb -x ./*.deb .) >"$work.log" 2>&1 \
    || fail "cannot create $1: $PYTHON has no pip, and its download failed (see $work.log); install python3-venv"
  rm "$work.log"
  wheel=$(echo "$work"/usr/share/python-wheels/pip-*.whl)
  "$PYTHON" -m venv --without-pip "$1"
  "$1/bin/python" "$wheel/pip" install -qq --no-index "$wheel"
)
