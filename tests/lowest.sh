#!/usr/bin/env bash
# Runs the tests that exercise trimq's dependencies, with the lowest versions that pyproject.toml allows. Those are
# installed into .venv-lowest, and all other packages come from .venv. `tests/run.sh --all` includes this.
set -eu
cd "$(dirname "${BASH_SOURCE[0]}")/.."
. deploy/setup-venv.sh
setup_venv dev
unset PYTHONDONTWRITEBYTECODE

venv=.venv-lowest
sum=$(cksum < pyproject.toml)
if [ "$(cat $venv/.installed 2>/dev/null)" != "$sum" ]; then
  rm -rf $venv
  .venv/bin/python -m venv --without-pip $venv
  .venv/bin/python - > $venv/requirements.txt <<'PYTHON'
import re, tomllib

with open("pyproject.toml", "rb") as file:
    found = tomllib.load(file)["project"]
extras = found["optional-dependencies"]
for each in found["dependencies"] + extras["compression"] + extras["telemetry"]:
    print(re.sub(r">=([\d.]+),.*", r"==\1", each))
PYTHON
  .venv/bin/python -m pip --python $venv install -qq --disable-pip-version-check -r $venv/requirements.txt
  packages='import sysconfig; print(sysconfig.get_path("purelib"))'
  .venv/bin/python -c "$packages" > "$($venv/bin/python -c "$packages")/all-else.pth"
  printf '%s\n' "$sum" > $venv/.installed
fi
# This uses the checkout's sources, and the compiled modules that `deploy/setup-venv.sh` built in it.
$venv/bin/python -m pytest -q -n auto --maxprocesses 4 --dist worksteal -m "not (slow or long or interop)" \
  tests/wire tests/message tests/remoting tests/typed tests/namesrv tests/auth/test_accounts.py tests/metadata \
  tests/client/test_with_broker.py tests/cli/test_admin.py tests/cli/test_sending.py "tests/sim/test_sim.py::test_a_seeded_run_has_no_loss_duplicates_or_reordering" "$@"
