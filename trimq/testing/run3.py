"""`python -m trimq.testing.run3`: an alias of `trimq cluster`, with the defaults of `deploy/run3.sh`."""

import os
import sys

if __name__ == "__main__":
    os.execv(sys.executable, [sys.executable, "-m", "trimq", "cluster", "--root", ".", *sys.argv[1:]])  # noqa: S606
