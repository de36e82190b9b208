"""Hides the compiled modules from any process with this directory on its path, to benchmark pure Python trimq."""

import sys

for name in ("trimq.message._fast", "broker.log.fast_path", "broker.store.disk_thread", "broker.auth.fast_login"):
    sys.modules[name] = None  # type: ignore[assignment]
