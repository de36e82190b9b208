"""Headless Chromium, driven through the W3C WebDriver protocol, which is JSON over HTTP.

Debian's `chromium` and `chromium-driver` packages are installed if they are missing and installing is allowed. If they
are unavailable, `Unavailable` is raised.
"""

from __future__ import annotations

import base64
import contextlib
import json
import os
import shutil
import subprocess
import time
import urllib.error
import urllib.request
from collections.abc import Iterator
from pathlib import Path
from typing import Any

__all__ = ["Browser", "Unavailable", "debian_packages", "open_browser"]

START_S = 30.0
SCRIPT_S = 240.0


class Unavailable(Exception):
    """A package is unavailable from this machine's registries. The message names it and gives their error."""


def debian_packages(*names: str, program: str) -> None:
    """Install Debian packages unless `program` exists. Raises `Unavailable`."""
    if shutil.which(program):
        return
    if not shutil.which("apt-get") or os.geteuid() != 0:
        raise Unavailable(f"{program} is not installed, and this is no Debian where we may install {', '.join(names)}")
    command = ["apt-get", "install", "-y", "-qq", "--no-install-recommends", *names]
    environment = {**os.environ, "DEBIAN_FRONTEND": "noninteractive"}
    subprocess.run(["apt-get", "update", "-qq"], check=False, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL)
    done = subprocess.run(command, check=False, capture_output=True, text=True, env=environment)
    if done.returncode or not shutil.which(program):
        raise Unavailable(f"apt-get install {' '.join(names)}: {done.stderr.strip()[-300:]}")


class Browser:
    """One session."""

    def __init__(self, driver: str, arguments: list[str]) -> None:
        self._driver = driver
        options = {"args": arguments}
        wanted = {"browserName": "chrome", "goog:chromeOptions": options, "timeouts": {"script": int(SCRIPT_S * 1000)}}
        wanted["goog:loggingPrefs"] = {"browser": "WARNING"}
        response = self._call("POST", "/session", {"capabilities": {"alwaysMatch": wanted}})
        self._session = f"/session/{response['sessionId']}"
        self.version: str = response["capabilities"]["browserVersion"]

    def open(self, url: str) -> None:
        self._call("POST", f"{self._session}/url", {"url": url})

    def run(self, script: str, *arguments: object) -> Any:  # Any: what the page returns
        """Run an async function body with `arguments` and return its result. An exception becomes a RuntimeError."""
        wrapped = (
            "const done = arguments[arguments.length - 1]; const args = Array.from(arguments).slice(0, -1);"
            f"(async () => {{ {script} }})().then((value) => done({{value}}),"
            " (error) => done({error: String(error && error.stack || error)}));"
        )
        found = self._call("POST", f"{self._session}/execute/async", {"script": wrapped, "args": list(arguments)})
        if "error" in found:
            raise RuntimeError(found["error"])
        return found.get("value")

    def type(self, selector: str, text: str) -> None:
        """Type into an element as a user does; `\\ue007` is Enter."""
        found = self._call("POST", f"{self._session}/element", {"using": "css selector", "value": selector})
        element = next(iter(found.values()))
        self._call("POST", f"{self._session}/element/{element}/value", {"text": text})

    def devtools(self, command: str, **parameters: object) -> None:
        """Send a DevTools protocol command."""
        self._call("POST", f"{self._session}/goog/cdp/execute", {"cmd": command, "params": parameters})

    def complaints(self) -> list[str]:
        """Return the warnings and errors in the browser's console since the last call."""
        return [each["message"] for each in self._call("POST", f"{self._session}/se/log", {"type": "browser"})]

    def screenshot(self, path: Path) -> None:
        path.write_bytes(base64.b64decode(self._call("GET", f"{self._session}/screenshot")))

    def close(self) -> None:
        self._call("DELETE", self._session)

    def _call(self, method: str, path: str, body: object = None) -> Any:
        data = None if body is None else json.dumps(body).encode()
        request = urllib.request.Request(self._driver + path, data, {"Content-Type": "application/json"}, method=method)
        try:
            with urllib.request.urlopen(request, timeout=SCRIPT_S + 10) as response:
                return json.load(response)["value"]
        except urllib.error.HTTPError as error:
            with error:
                value = json.load(error)["value"]
            raise RuntimeError(f"{value['error']}: {value['message']}") from None


@contextlib.contextmanager
def open_browser(directory: Path, port: int) -> Iterator[Browser]:
    """Start headless Chromium with a new profile under `directory`, and its driver on `port`."""
    debian_packages("chromium", "chromium-driver", program="chromedriver")
    log = directory / "chromedriver.log"
    process = subprocess.Popen(["chromedriver", f"--port={port}", f"--log-path={log}"], stdout=subprocess.DEVNULL)
    try:
        _wait(port)
        arguments = ["--headless=new", "--disable-gpu", "--no-first-run", f"--user-data-dir={directory / 'profile'}"]
        arguments += [f"--disable-{each}" for each in ("background-networking", "component-update", "sync", "quic")]
        if os.geteuid() == 0:
            arguments.append("--no-sandbox")  # it refuses to run as root otherwise
        browser = Browser(f"http://127.0.0.1:{port}", [*arguments, "--window-size=900,700"])
        try:
            yield browser
        finally:
            browser.close()
    finally:
        process.terminate()
        process.wait(10)


def _wait(port: int) -> None:
    until = time.monotonic() + START_S
    while True:
        try:
            with urllib.request.urlopen(f"http://127.0.0.1:{port}/status", timeout=5) as response:
                if json.load(response)["value"]["ready"]:
                    return
        except OSError:
            pass
        if time.monotonic() > until:
            raise RuntimeError(f"chromedriver is not ready after {START_S:.0f} s")
        time.sleep(0.1)
