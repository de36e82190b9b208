"""Builds the manual's site, and searches it in headless Chromium with a newcomer's questions."""

from __future__ import annotations

import subprocess
import threading
from collections.abc import Iterator
from contextlib import contextmanager
from functools import partial
from http.server import SimpleHTTPRequestHandler, ThreadingHTTPServer
from pathlib import Path

import pytest

from tests.docs.blocks import ROOT
from tests.interop import chromium
from tests.interop.environments import python_with
from tests.support.ports import free_port

pytestmark = [pytest.mark.interop, pytest.mark.timeout(1800)]

ANSWERS = {
    "is delivery exactly-once?": "reference/guarantees",
    "how do I monitor lag?": "reference/monitoring",
    "when does it fsync?": "reference/guarantees",
    "how do I migrate?": "reference/migration",
    "how do I install it?": "reference/install",
    "can I lose messages?": "reference/guarantees",
    "are messages ordered?": "guide/messages",
    "how do I delay a message?": "reference/sending",
    "how do I retry a failed message?": "reference/retries",
    "how do I replay messages?": "reference/consuming",
    "how long are messages kept?": "reference/retention",
    "what is the maximum message size?": "reference/limits",
    "how do I enable TLS?": "reference/security",
    "how do I set up authentication?": "reference/security",
    "how do I back up my data?": "reference/backup",
    "can I upgrade without downtime?": "reference/upgrade",
    "how do I add a node?": "reference/operations",
    "is there backpressure?": "reference/consuming",
    "are duplicates deduplicated?": "reference/guarantees",
    "how fast is failover?": "reference/performance",
}
"""Each question, and the page that answers it."""

SEARCH = """
const input = document.querySelector('[data-md-component=search-query]');
const status = document.querySelector('.md-search-result__meta');
const enter = async (text, expected) => {
  input.focus();
  input.value = text;
  input.dispatchEvent(new KeyboardEvent('keyup'));
  while (!expected.test(status.textContent)) await new Promise((resolve) => setTimeout(resolve, 20));
};
await enter('', /Type to start/);
await enter(args[0], /matching/);
await new Promise((resolve) => requestAnimationFrame(() => setTimeout(resolve, 100)));
return [...document.querySelectorAll('.md-search-result__item')].map((item) => {
  const best = new URL([...item.querySelectorAll(':scope > a')].at(-1).href);
  return best.pathname.slice(1) + best.hash;
});
"""
"""Types a query, and returns the best section of each page in the results."""


@pytest.fixture(scope="module")
def site(tmp_path_factory: pytest.TempPathFactory) -> Path:
    directory = tmp_path_factory.mktemp("site")
    command = [python_with("mkdocs-material>=9.6,<10"), "-m", "mkdocs", "build", "--strict", "-d", str(directory)]
    done = subprocess.run(command, cwd=ROOT, capture_output=True, text=True, check=False)
    assert done.returncode == 0, done.stderr
    return directory


@contextmanager
def browse(site: Path, profile: Path) -> Iterator[chromium.Browser]:
    """Serve a site on loopback, and open its first page."""
    with ThreadingHTTPServer(("127.0.0.1", 0), partial(SimpleHTTPRequestHandler, directory=site)) as server:
        threading.Thread(target=server.serve_forever).start()
        try:
            with chromium.open_browser(profile, free_port()) as browser:
                browser.open(f"http://127.0.0.1:{server.server_port}/")
                yield browser
        finally:
            server.shutdown()


def test_the_first_page_is_the_readme(site: Path) -> None:
    assert "job queue" in (site / "index.html").read_text(encoding="utf-8")


def test_the_first_search_result_answers_the_question(site: Path, tmp_path: Path) -> None:
    try:
        with browse(site, tmp_path) as browser:
            found = {question: browser.run(SEARCH, question)[0].partition("/#")[0].rstrip("/") for question in ANSWERS}
    except chromium.Unavailable as error:
        pytest.skip(str(error))
    assert found == ANSWERS
