"""`trimq run`: run an `App` in this process, or in supervised worker processes.

A worker stops when its standard input closes. That works on every platform, and also when the supervisor is killed.
"""

from __future__ import annotations

import logging
import os
import signal
import subprocess
import sys
import threading
import time
from collections.abc import Sequence
from importlib import import_module
from pathlib import Path
from typing import TYPE_CHECKING

import click

from trimq.cli.output import echo, fail
from trimq.errors import TrimqError, first_cause

if TYPE_CHECKING:
    from trimq.app import App

__all__ = ["command", "load_app"]

POLL_S = 0.25
RESTART_POLLS = 4
"""The number of polls to wait before replacing a dead worker."""
CANNOT_START = 3
"""A worker's exit status if it failed before it started consuming."""
UNWATCHED = {"__pycache__", "node_modules", "site-packages"}


@click.command("run")
@click.argument("target", metavar="MODULE:APP")
@click.option("-n", "--namesrv", metavar="HOST:PORT", help="Name server. Overrides the App's address.")
@click.option("--context", metavar="NAME", help="Use a saved context.")
@click.option("--workers", type=click.IntRange(1, 256), default=1, show_default=True, help="Number of processes.")
@click.option("--reload", is_flag=True, help="Restart when a Python file under the current directory changes.")
@click.option(
    "--loop", type=click.Choice(["asyncio", "trio"]), default="asyncio", show_default=True, help="Event loop."
)
@click.option("--supervised", is_flag=True, hidden=True)
def command(
    target: str, namesrv: str | None, context: str | None, workers: int, reload: bool, loop: str, supervised: bool
) -> None:
    """Run the handlers of a trimq.app.App until Ctrl-C or SIGTERM.

    MODULE is imported from the current directory, and APP defaults to `app`. On shutdown, running handlers get time to
    finish.

    \b
    Examples:
      trimq run billing:app --reload
      trimq run shop.worker:app --workers 4
    """
    if workers == 1 and not reload:
        _work(target, namesrv, context, loop, supervised=supervised)
        return
    arguments = [sys.executable, "-m", "trimq.cli", "run", "--supervised", "--loop", loop]
    arguments += ["--namesrv", namesrv] if namesrv is not None else []
    arguments += ["--context", context] if context is not None else []
    sys.exit(_supervise([*arguments, "--", target], workers, reload=reload))


# One worker


def _work(target: str, namesrv: str | None, context: str | None, loop: str, *, supervised: bool) -> None:
    from trimq.cli.connection import resolve
    from trimq.cli.contexts_file import Contexts
    from trimq.logs import setup

    stop, started = threading.Event(), threading.Event()
    if supervised:
        threading.Thread(target=_stop_at_end_of_input, args=(_take_standard_input(), stop), daemon=True).start()
    try:
        app = load_app(target)
        if namesrv is None and context is None and app.namesrv:
            namesrv = app.namesrv if isinstance(app.namesrv, str) else ";".join(app.namesrv)
        try:
            connection = resolve(namesrv, context, os.environ, Contexts.load())
            app.namesrv = connection.namesrv
            os.environ.update(connection.exports, NAMESRV_ADDR=connection.namesrv)  # for the handlers' own clients
            if not logging.getLogger().handlers:
                setup(logging.INFO)
                logging.getLogger("trimq").setLevel(logging.WARNING)
            app._run(loop, stop, started.set)
        except (TrimqError, ExceptionGroup) as error:
            if not isinstance(cause := first_cause(error), TrimqError):
                raise
            fail(" ".join(str(cause).split()))
    except (Exception, SystemExit) as error:
        if not supervised or started.is_set():
            raise
        if isinstance(error, Exception):
            sys.excepthook(type(error), error, error.__traceback__)
        sys.exit(CANNOT_START)


def _take_standard_input() -> int:
    """Move the supervisor's pipe to a private descriptor, and return it. Standard input becomes the null device.

    On Windows a pending read blocks every other use of its handle, and loading a DLL inspects the standard handles.
    """
    pipe = os.dup(0)
    with open(os.devnull, "rb") as nothing:
        os.dup2(nothing.fileno(), 0)
    return pipe


def _stop_at_end_of_input(pipe: int, stop: threading.Event) -> None:
    os.read(pipe, 1)
    stop.set()


def load_app(target: str) -> App:
    """Import `MODULE:APP` from the current directory, or exit with the reason."""
    from trimq.app import App

    name, _, attribute = target.partition(":")
    name = name.removesuffix(".py").removeprefix("./").replace("/", ".").replace(os.sep, ".")
    attribute = attribute or "app"
    if not all(name.split(".")):
        fail(f"expected MODULE:APP, got {target!r}; for `app` in billing.py, use billing:app", 2)
    sys.path.insert(0, os.getcwd())
    try:
        module = import_module(name)
    except ModuleNotFoundError as error:
        if not f"{name}.".startswith(f"{error.name}."):
            raise  # an import inside the module
        fail(f"module {name!r} not found in {os.getcwd()}", 2)
    app = getattr(module, attribute, None)
    if not isinstance(app, App):
        found = [f"{name}:{each}" for each, value in vars(module).items() if isinstance(value, App)]
        fail(f"{name}:{attribute} is not a trimq.app.App" + (f"; did you mean {found[0]}?" if found else ""), 2)
    if not app._groups:
        fail(f"{name}:{attribute} has no handlers; declare one with @{attribute}.task or @{attribute}.on", 2)
    return app


# The supervisor


def _supervise(arguments: Sequence[str], count: int, *, reload: bool) -> int:
    """Keep `count` workers running until a signal arrives, and return the exit status."""
    workers: list[subprocess.Popen[bytes]] = []
    signals = 0

    def signalled(*_: object) -> None:
        nonlocal signals
        signals += 1
        for worker in workers if signals > 1 else ():
            worker.kill()

    def pause(polls: int = 1) -> bool:
        """Sleep for this many polls. Returns False once a signal has arrived."""
        for _ in range(polls):
            time.sleep(0 if signals else POLL_S)  # noqa: TID251  (the supervisor has no event loop)
        return not signals

    for number in (signal.SIGINT, signal.SIGTERM):
        signal.signal(number, signalled)
    sources = _sources() if reload else {}
    replaced = False
    try:
        workers += [_start(arguments) for _ in range(count)]
        while pause():
            if reload and (changed := _sources()) != sources:
                path, _ = min(changed.items() ^ sources.items())
                echo(f"trimq: {path} changed, restarting", err=True)
                sources = changed
                _stop(workers)
                workers[:] = [_start(arguments) for _ in range(count)]
            for worker in [each for each in workers if each.poll() is not None]:
                _stop([worker])
                workers.remove(worker)
                if worker.returncode == CANNOT_START and reload:
                    if not workers:
                        echo("trimq: waiting for a file to change", err=True)
                elif worker.returncode == CANNOT_START and not replaced:
                    return 1
                elif pause(RESTART_POLLS):  # a replacement that cannot start must not stop healthy workers
                    echo(f"trimq: worker {worker.pid} exited with status {worker.returncode}, restarting", err=True)
                    workers.append(_start(arguments))
                    replaced = True
    finally:
        _stop(workers)
    return 1 if any(worker.returncode for worker in workers) else 0


def _start(arguments: Sequence[str]) -> subprocess.Popen[bytes]:
    return subprocess.Popen(arguments, stdin=subprocess.PIPE)  # noqa: S603  (runs this same program)


def _stop(workers: Sequence[subprocess.Popen[bytes]]) -> None:
    for worker in workers:
        assert worker.stdin is not None
        worker.stdin.close()
    for worker in workers:
        worker.wait()


def _sources() -> dict[str, int]:
    """Return the modification times of the Python files under the current directory."""
    found = {}
    for folder, folders, files in os.walk("."):
        folders[:] = [name for name in folders if not name.startswith(".") and name not in UNWATCHED]
        for path in (Path(folder, name) for name in files if name.endswith(".py")):
            try:
                found[str(path)] = path.stat().st_mtime_ns
            except OSError:  # an editor is replacing it
                continue
    return found
