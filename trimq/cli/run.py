"""`trimq run`: run an `App` in this process, or in supervised worker processes."""

from __future__ import annotations

import logging
import math
import os
import sys
import threading
from collections.abc import Iterator
from contextlib import ExitStack, contextmanager
from dataclasses import dataclass, fields
from importlib import import_module
from importlib.util import find_spec
from pathlib import Path
from tempfile import TemporaryDirectory
from typing import TYPE_CHECKING, Any

import click

from trimq.cli.output import fail
from trimq.errors import TrimqError, first_cause
from trimq.platform import resident_bytes
from trimq.typed_values import address

if TYPE_CHECKING:
    from trimq.app import App

__all__ = ["command", "configure", "failing_plainly", "http_option", "load_app"]


@dataclass(frozen=True, slots=True)
class _WorkerOptions:
    """The options that a supervisor passes on."""

    namesrv: str | None
    context: str | None
    loop: str
    log_level: str | None
    shutdown_timeout: float | None
    max_jobs: int | None
    max_memory: int | None

    def as_arguments(self) -> list[str]:
        given = {field.name: getattr(self, field.name) for field in fields(self)}
        return [f"--{name.replace('_', '-')}={value}" for name, value in given.items() if value is not None]


def _listen_address(_: click.Context, __: click.Parameter, value: str | None) -> tuple[str, int] | None:
    try:
        return None if value is None else address(f"127.0.0.1:{value}" if value.isdigit() else value)
    except ValueError:
        raise click.BadParameter(f"expected PORT or HOST:PORT, such as 0.0.0.0:8976, got {value!r}") from None


http_option = click.option(
    "--http",
    metavar="[HOST:]PORT",
    callback=_listen_address,
    help="Serve /livez, /readyz and /metrics. HOST defaults to 127.0.0.1.",
)


@click.command("run")
@click.argument("target", metavar="MODULE:APP")
@click.option("-n", "--namesrv", metavar="HOST:PORT", help="Name server. Overrides the App's address.")
@click.option("--context", metavar="NAME", help="Use a saved context.")
@click.option("--workers", type=click.IntRange(1, 256), default=1, show_default=True, help="Number of processes.")
@click.option("--reload", is_flag=True, help="Restart when a Python file under the current directory changes.")
@click.option(
    "--loop", type=click.Choice(["asyncio", "trio"]), default="asyncio", show_default=True, help="Event loop."
)
@http_option
@click.option(
    "--log-level",
    type=click.Choice(["DEBUG", "INFO", "WARNING", "ERROR"], case_sensitive=False),
    help="Default: INFO for the application, and WARNING for trimq.",
)
@click.option(
    "--shutdown-timeout",
    type=click.FloatRange(0),
    metavar="SECONDS",
    help="Time for running handlers to finish. Overrides the App's.",
)
@click.option("--max-jobs", type=click.IntRange(1), metavar="N", help="Replace a process after this many jobs.")
@click.option(
    "--max-memory", type=click.IntRange(1), metavar="MIB", help="Replace a process that occupies more than this."
)
@click.option(
    "--max-stall",
    type=click.IntRange(2),
    metavar="SECONDS",
    help="Replace a process whose event loop is blocked this long. Default: its longest handler timeout.",
)
@click.option("--supervised", type=Path, hidden=True)
def command(
    target: str,
    workers: int,
    reload: bool,
    http: tuple[str, int] | None,
    max_stall: float | None,
    supervised: Path | None,
    **given: Any,
) -> None:
    """Run the tasks and handlers of a trimq.app.App until Ctrl-C or SIGTERM.

    MODULE is imported from the current directory, and APP defaults to `app`. On shutdown, running handlers get time to
    finish.

    \b
    Examples:
      trimq run billing:app --reload
      trimq run shop.worker:app --workers 4 --http 0.0.0.0:8976 --max-memory 500
    """
    from trimq.cli.workers.pages import serving
    from trimq.cli.workers.supervisor import Supervisor

    options = _WorkerOptions(**given)
    if options.max_memory and resident_bytes() is None:
        fail("--max-memory needs /proc, which this system lacks; use --max-jobs", 2)
    has_limit = options.max_jobs or options.max_memory or max_stall
    if supervised or not (workers > 1 or reload or http or has_limit or "NOTIFY_SOCKET" in os.environ):
        _work(target, options, supervised)
        return
    with ExitStack() as stack:
        folder = Path(stack.enter_context(TemporaryDirectory(prefix="trimq-run-")))
        # Without -P, a project's email.py or queue.py would replace the standard module in trimq's own imports.
        safe_path = [] if Path(__file__).parents[2] == Path.cwd() else ["-P"]
        worker = [sys.executable, *safe_path, "-m", "trimq.cli", "run", *options.as_arguments()]
        if reload:
            max_stall = max_stall or math.inf  # a debugger blocks the event loop too
        supervisor = Supervisor(worker, target, folder, max_stall)
        try:
            if http is not None:
                stack.enter_context(serving(*http, supervisor.status))
        except OSError as error:
            fail(f"cannot serve --http: {error.strerror}")
        sys.exit(supervisor.run(workers, reload=reload))


def _work(target: str, options: _WorkerOptions, report: Path | None) -> None:
    """Run one worker. It has a `report` file if it is supervised."""
    from trimq.cli.workers import supervisor
    from trimq.cli.workers.exiting import enforce_exit
    from trimq.cli.workers.report import Reporter

    stop, started, reporter = threading.Event(), threading.Event(), None
    if report is not None:
        supervisor.print_stacks_on_request()
        threading.Thread(target=_stop_at_end_of_input, args=(_take_standard_input(), stop), daemon=True).start()
        reporter = Reporter(report, max_jobs=options.max_jobs, max_bytes=(options.max_memory or 0) << 20)

    def closed(error: BaseException | None) -> None:
        if app._tasks and started.is_set():
            enforce_exit(app._lost_threads, error)

    try:
        app = load_app(target)
        with failing_plainly():
            configure(app, options.namesrv, options.context)
            _apply(app, options)
            app._run(options.loop, stop, started.set, reporter, closed)
    except (Exception, SystemExit) as error:
        if report is None or started.is_set():
            raise
        if isinstance(error, Exception):
            sys.excepthook(type(error), error, error.__traceback__)
        sys.exit(supervisor.CANNOT_START)
    finally:
        if reporter is not None and started.is_set():
            reporter.write()


@contextmanager
def failing_plainly() -> Iterator[None]:
    """Exit with one line for an error of trimq's. Others keep their traceback."""
    try:
        yield
    except (TrimqError, ExceptionGroup) as error:
        if not isinstance(cause := first_cause(error), TrimqError):
            raise
        fail(" ".join(str(cause).split()))


def configure(app: App, namesrv: str | None, context: str | None) -> None:
    """Choose the application's connection, and set up logging unless it has."""
    from trimq.cli.connection import resolve
    from trimq.cli.contexts_file import Contexts
    from trimq.logs import setup

    if namesrv is None and context is None and app.namesrv:
        namesrv = app.namesrv if isinstance(app.namesrv, str) else ";".join(app.namesrv)
    connection = resolve(namesrv, context, os.environ, Contexts.load())
    app.namesrv = connection.namesrv
    os.environ.update(connection.exports, NAMESRV_ADDR=connection.namesrv)  # for the handlers' own clients
    if not logging.getLogger().handlers:
        setup(logging.INFO)
        logging.getLogger("trimq").setLevel(logging.WARNING)


def _apply(app: App, options: _WorkerOptions) -> None:
    if options.shutdown_timeout is not None:
        if math.isnan(options.shutdown_timeout):  # click's range lets it pass
            fail("--shutdown-timeout must be a number of seconds", 2)
        app._shutdown_timeout = options.shutdown_timeout
    for name in (None, "trimq") if options.log_level else ():
        logging.getLogger(name).setLevel(options.log_level or "")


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


def _set_up_django() -> None:
    """Set Django up if the project has trimq's app, which then imports its tasks."""
    if not (os.environ.get("DJANGO_SETTINGS_MODULE") and find_spec("django")):
        return
    import django
    from django.apps import apps
    from django.conf import settings

    if not apps.ready and any(name.startswith("trimq.django") for name in settings.INSTALLED_APPS):
        django.setup()


def load_app(target: str, *, needs_handlers: bool = True) -> App:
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
    _set_up_django()  # only now, because the module may name the settings
    if needs_handlers and not app._groups:
        advice = f"declare one with @{attribute}.task or @{attribute}.on"
        if Path("manage.py").exists():
            advice += ', set DJANGO_SETTINGS_MODULE, and add "trimq.django" to INSTALLED_APPS'
        fail(f"{name}:{attribute} has no handlers; {advice}", 2)
    return app
