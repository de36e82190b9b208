#!/usr/bin/env bash
# Runs the checks and tests. Needs only Python 3.11+, and installs everything else. The times are for two cores.
#
#   tests/run.sh --fast     the linter, mypy, and the tests that need no broker                 (1 to 2 minutes)
#   tests/run.sh            what CI runs: all checks, and the tests that fit into its time      (under 12 minutes)
#   tests/run.sh --full     also the tests in tests/costly.txt                                  (20 to 50 minutes)
#   tests/run.sh --all      also the long tests, fresh seeds, other platforms and other versions (about an hour)
#   tests/run.sh --interop  the third-party clients, each installed from its package registry
#
# Further arguments are passed to pytest. With a path, only its tests run: tests/run.sh --fast tests/store -k torn
set -eu
cd "$(dirname "${BASH_SOURCE[0]}")/.."

tier=ci
case "${1:-}" in
  --fast | --quick) tier=fast; shift ;;
  --full) tier=full; shift ;;
  --all) tier=all; shift ;;
  --interop) tier=interop; shift ;;
  --help | -h) sed -n '2,/^set /s/^# \{0,1\}//p' tests/run.sh; exit 0 ;;
esac
whole=true
for argument in "$@"; do
  case "$argument" in tests | tests/* | ./tests* | "$PWD"/tests*) whole=false ;; esac
done

. deploy/setup-venv.sh
setup_venv dev
PATH="$PWD/.venv/bin:$PATH"
unset PYTHONDONTWRITEBYTECODE    # otherwise every pytest process rewrites every test module

step() { printf '== %s\n' "$*"; "$@"; }
tests() { step python -m pytest -q --durations 10 "$@"; }

# Two workers more than there are cores, because some tests wait for processes and sockets.
workers=$(python -c 'import os; print(min(os.cpu_count() or 1, 6) + 2)')
parallel=(-n "$workers" --dist worksteal)

if $whole && [ $tier != interop ]; then
  # In a first run, compile the tests beside mypy. Otherwise every worker would. The tests report any error again.
  [ $tier = fast ] || [ -d tests/broker/__pycache__ ] || python -m pytest --collect-only -q >/dev/null 2>&1 &
  step ruff format --check .
  step ruff check .
  step mypy
  [ $tier = fast ] || step lint-imports
  wait
fi
case $tier in
  fast)
    if $whole; then
      tests -n auto --maxprocesses 8 --dist worksteal --without-broker -m "not (slow or long or interop)" "$@"
    else
      tests -m "not (slow or long or interop)" "$@"
    fi ;;
  ci | full)
    left_out="long or interop"
    if $whole && [ $tier = ci ]; then left_out="costly or $left_out"; fi
    tests "${parallel[@]}" -m "not ($left_out)" "$@" ;;
  all)
    if $whole; then
      failed=
      trap 'exit 130' INT
      stage() { "${@:2}" || failed="$failed, $1"; }   # a run this long reports all its failures
      simulated=(tests/raft tests/sim tests/spec tests/twins)
      stage "types on macOS" step mypy --platform darwin --cache-dir .mypy_cache/darwin
      stage "types on Windows" step mypy --platform win32 --cache-dir .mypy_cache/win32 \
        -p trimq.client -p trimq.blocking -m trimq.app -p trimq.tasks -p trimq.outbox -m trimq.cli.run
      stage "short tests" tests "${parallel[@]}" --hypothesis-profile fresh -m "not (long or interop)" "$@"
      stage "long simulations" tests -n auto --dist worksteal -m "long and not interop" "${simulated[@]}" "$@"
      # Drills measure a cluster under steady load, so these run one at a time.
      stage "other long tests" tests -m "long and not interop" "${simulated[@]/#/--ignore=}" "$@"
      stage "lowest dependencies" step tests/lowest.sh
      stage "newest Python" step tests/newest.sh
      [ -z "$failed" ] || { echo "failed: ${failed#, }" >&2; exit 1; }
    else
      tests --hypothesis-profile fresh -m "not interop" "$@"
    fi ;;
  interop)
    [ $# -gt 0 ] || python -m tests.interop.table --clear
    status=0
    tests -m interop "$@" || status=$?
    python -m tests.interop.table   # all rows, including failures
    exit $status ;;
esac
