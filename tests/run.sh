#!/usr/bin/env bash
# Runs the checks and tests. Needs only Python 3.11+, and installs everything else.
#
#   tests/run.sh            everything except the third-party clients   (under 20 minutes)
#   tests/run.sh --quick    format, lint, types, contracts, the quick tests   (under 10 minutes)
#   tests/run.sh --interop  the third-party clients, each installed from its package registry
#   further arguments are passed to pytest: tests/run.sh --quick tests/store -k torn
set -eu
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. deploy/setup-venv.sh
setup_venv dev
PATH="$PWD/.venv/bin:$PATH"
unset PYTHONDONTWRITEBYTECODE    # otherwise every pytest process rewrites every test module

mode=full
case "${1:-}" in
  --quick) mode=quick; shift ;;
  --interop) mode=interop; shift ;;
esac

check() { printf '== %s\n' "$*"; "$@"; }

# Runs two commands in parallel, prints their outputs in order, and fails if either fails.
together() {
  local output status=0
  output=$(mktemp)
  eval "$2" > "$output" 2>&1 &
  eval "$1" || status=$?
  wait $! || status=$?
  cat "$output"
  rm -f "$output"
  return $status
}

other_platforms() {
  check mypy --platform darwin --cache-dir .mypy_cache/darwin &&
    check mypy --platform win32 --cache-dir .mypy_cache/win32 -p trimq.client -p trimq.blocking -m trimq.app -m trimq.outbox \
      -m trimq.cli.run
}

if [ "$mode" != interop ]; then
  check ruff format --check .
  check ruff check .
  together 'check mypy && check lint-imports' other_platforms
fi
case "$mode" in
  quick) check python -m pytest -q -n auto --maxprocesses 4 --dist worksteal -m "not slow and not interop" "$@" ;;
  full)
    # Drills measure a cluster under steady load, so they run one at a time. They leave much of the machine idle, so all
    # other tests run in parallel with them, at a lower priority.
    output=$(mktemp)
    set -m    # without job control, the background job and the commands that it tests would ignore SIGINT
    check nice -n 5 python -m pytest -q -n "$(python -c 'import os; print(min(os.cpu_count() or 1, 4) + 1)')" --dist worksteal \
      -m "not interop and (computes or not slow)" "$@" < /dev/null > "$output" 2>&1 &
    others=$!
    set +m
    trap 'kill -INT %1 2>/dev/null || :; rm -f "$output"' EXIT
    status=0 status_of_others=0
    check python -m pytest -q -m "not interop and slow and not computes" "$@" || status=$?
    wait $others || status_of_others=$?
    cat "$output"
    for each in $status $status_of_others; do
      [ $each = 0 ] || { [ $each = 5 ] && [ $# -gt 0 ]; } || exit $each    # 5: the arguments selected no tests
    done
    [ $# -gt 0 ] || check tests/lowest.sh
    [ $# -gt 0 ] || check tests/newest.sh ;;
  interop)
    [ $# -gt 0 ] || python -m tests.interop.table --clear
    status=0
    check python -m pytest -q -m interop "$@" || status=$?
    python -m tests.interop.table   # all rows, including failures
    exit $status ;;
esac
