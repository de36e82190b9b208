"""A server on loopback that records what Sentry's SDK sends."""

from __future__ import annotations

import gzip
import json
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer


@contextmanager
def recording_sentry() -> Iterator[tuple[str, list[dict]]]:
    """Yield a DSN, and the list of the error events that have been sent to it."""
    events: list[dict] = []

    class Handler(BaseHTTPRequestHandler):
        def do_POST(self) -> None:
            body = self.rfile.read(int(self.headers["Content-Length"]))
            _, *lines = (gzip.decompress(body) if self.headers["Content-Encoding"] else body).splitlines()
            items = zip(lines[::2], lines[1::2], strict=True)
            events.extend(json.loads(item) for header, item in items if json.loads(header)["type"] == "event")
            self.send_response(200)
            self.end_headers()

        def log_message(self, *_: object) -> None:
            pass

    with ThreadingHTTPServer(("127.0.0.1", 0), Handler) as server:
        threading.Thread(target=server.serve_forever, args=(0.05,), daemon=True).start()
        try:
            yield f"http://key@127.0.0.1:{server.server_port}/1", events
        finally:
            server.shutdown()
