#!/usr/bin/env bash
# Runs a few tests of the client, the fixtures and the simulator with the newest installed Python.
# `tests/newest.sh python3.14` selects a Python. Further arguments are passed to pytest.
set -eu
cd "$(dirname "${BASH_SOURCE[0]}")/.."
python=${1:-$(.venv/bin/python -c 'from deploy.wheels import pythons; print([*pythons().values()][-1])')}
venv=$(mktemp -d)
trap 'rm -rf "$venv"' EXIT
"$python" -V
"$python" -m venv "$venv"
TRIMQ_PURE=1 "$venv/bin/pip" install -q --disable-pip-version-check --no-compile --editable . \
  'pytest<10' 'pytest-trio<1' 'pytest-timeout<3' 'hypothesis<7'
"$venv/bin/python" -m pytest -q -m "not slow" tests/client/test_mistakes.py tests/client/test_app.py tests/testing/test_fixtures.py "${@:2}"
