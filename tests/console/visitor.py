"""Drives the console in a real browser, finding elements by their visible text."""

from __future__ import annotations

import os
import shlex
import shutil
import subprocess
import sys
from collections.abc import Iterator
from contextlib import contextmanager
from functools import cache
from pathlib import Path
from typing import Any

import pytest

from tests.interop import chromium
from tests.interop.chromium import Browser, Unavailable
from tests.support.ports import free_port

HELPERS = """
const scope = () => document.querySelector('dialog[open]') ?? document.body;
const until = async (found) => {
  for (const end = Date.now() + 120_000; Date.now() < end; await new Promise((go) => setTimeout(go, 30))) {
    const it = found();
    if (it) return it;
  }
  throw new Error(`${JSON.stringify(args)} did not come: ${scope().innerText.slice(0, 1500)}`);
};
"""
FLAWS = """
const wide = [...document.querySelectorAll('html, dialog, .scroll, .card, nav a')]
  .filter((each) => each.scrollWidth > each.clientWidth + 1)
  .map((each) => `too wide: ${each.localName} ${each.innerText.slice(0, 40)}`);
const foreign = performance.getEntriesByType('resource').map((each) => each.name)
  .filter((each) => !each.startsWith(location.origin));
const { violations } = innerWidth === 1280 ? { violations: [] } : await axe.run({ resultTypes: ['violations'] });
const barriers = violations.map((each) => `${each.id}: ${each.nodes[0].html}`);
const text = document.querySelector('main').innerText;
return [...wide, ...foreign, ...barriers, ...(text.length < 20 || /undefined|NaN|\\[object/.test(text) ? [text] : [])];
"""


@cache
def checker() -> str:
    """Return the script of axe-core, the accessibility checker. Raises `Unavailable`."""
    home = Path(__file__).resolve().parents[2] / ".interop" / "axe"
    script = home / "node_modules/axe-core/axe.min.js"
    if not script.exists() and shutil.which("npm"):
        subprocess.run(["npm", "install", "--prefix", str(home), "axe-core@4"], check=False)
    if not script.exists():
        raise Unavailable("npm did not install axe-core")
    return script.read_text(encoding="utf-8")


class Visitor:
    """A console user. Each step waits until the page is ready for it, and `flaws` collects what `inspect` finds."""

    def __init__(self, browser: Browser, address: str, console: subprocess.Popen[str]) -> None:
        self.console = console
        self.browser = browser
        self.address = address
        self.flaws: list[str] = []
        self.resize(1280)
        browser.open(address)
        self.speak("en")

    def run(self, script: str, *arguments: object) -> Any:  # Any: what the page returns
        return self.browser.run(HELPERS + script, *arguments)

    def speak(self, language: str) -> None:
        self.language = language
        here = self.run("localStorage.setItem('trimq.language', args[0]); return location.href", language)
        self.browser.open("about:blank")
        self.browser.open(here)
        self.text("main h1")

    def resize(self, width: int, height: int = 720) -> None:
        size = {"width": width, "height": height, "deviceScaleFactor": 1, "mobile": False}
        self.browser.devtools("Emulation.setDeviceMetricsOverride", **size)

    def go(self, page: str) -> None:
        self.run("location.hash = args[0]; await new Promise((go) => setTimeout(go, 50))", f"#/{page}")
        self.text("main:not(.old) h1")

    def text(self, selector: str) -> str:
        return str(self.run("return (await until(() => document.querySelector(args[0]))).textContent", selector))

    def sees(self, words: str) -> None:
        self.run("await until(() => scope().innerText.includes(args[0]))", words)

    def press(self, words: str) -> None:
        self.run(
            "(await until(() => [...scope().querySelectorAll('button:enabled, a, label')]"
            ".findLast((each) => each.textContent === args[0]))).click()",
            words,
        )

    def fill(self, **fields: str) -> None:
        self.run(
            """for (const [name, value] of Object.entries(args[0])) {
              const field = await until(() => scope().querySelector(`[name=${name}]`));
              field.value = value;
              field.dispatchEvent(new Event('input', { bubbles: true }));
            }""",
            fields,
        )

    def confirm(self, **fields: str) -> None:
        """Fill in the dialog, confirm it, and wait until its action completes."""
        self.text("dialog[open]")
        self.fill(**fields)
        refusal = self.run(
            "const asked = scope(); (await until(() => asked.querySelector('[type=submit]:enabled'))).click();"
            "return await until(() => !asked.isConnected || asked.querySelector('[role=alert]')?.textContent)"
        )
        assert refusal is True, refusal

    def inspect(self, name: str) -> None:
        """Check what is shown at three widths; with CONSOLE_SCREENSHOTS, save pictures in that folder."""
        if not self.run("return 'axe' in window"):
            self.browser.run(checker())
        for width, colours in ((1920, "dark"), (390, "light"), (1280, "light")):
            label = f"{name}-{self.language}-{width}"
            scheme = {"name": "prefers-color-scheme", "value": colours}
            self.browser.devtools("Emulation.setEmulatedMedia", features=[scheme])
            self.resize(width)
            self.resize(width, min(1500, self.run("return document.documentElement.scrollHeight")))
            self.flaws += [f"{label}: {flaw}" for flaw in self.run(FLAWS)]
            if folder := os.environ.get("CONSOLE_SCREENSHOTS"):
                self.browser.screenshot(Path(folder) / f"{label}.png")


TRIMQ = (sys.executable, "-m", "trimq.cli")
ENTER, ESCAPE = "\ue007", "\ue00c"


@contextmanager
def visit(home: Path, *command: str) -> Iterator[Visitor]:
    """Open the address that this command prints. On exit, assert that there were no flaws or browser errors."""
    with subprocess.Popen([*TRIMQ, *command, "--port", "0"], stdout=subprocess.PIPE, text=True) as process:
        try:
            checker()
            assert process.stdout is not None
            address = next(line.split()[1] for line in process.stdout if line.startswith("console:"))
            with chromium.open_browser(home, free_port()) as browser:
                browser.devtools("Browser.setDownloadBehavior", behavior="allow", downloadPath=str(home))
                yield (visitor := Visitor(browser, address, process))
                flaws = visitor.flaws + browser.complaints()
                assert not flaws, "\n".join(flaws)
        except chromium.Unavailable as error:
            pytest.skip(str(error))
        finally:
            process.terminate()


def in_terminal(line: str) -> str:
    done = subprocess.run([*TRIMQ, *shlex.split(line)[1:]], capture_output=True, text=True, timeout=120)
    # `doctor` exits with 1 for a finding
    assert done.returncode == 0 or "next:" in done.stdout, f"{line}: {done.stderr}"
    return done.stdout
