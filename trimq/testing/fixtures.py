"""pytest fixtures. Installing trimq registers them as a plugin."""

from __future__ import annotations

from collections.abc import Callable, Iterator
from contextlib import ExitStack, contextmanager
from pathlib import Path
from typing import TYPE_CHECKING, Any

import pytest

if TYPE_CHECKING:
    from trimq.standalone import BrokerThread
    from trimq.testing.cluster import ClusterThread
    from trimq.testing.service import Service

__all__ = ["mq", "mq_app", "mq_cluster"]


def pytest_configure(config: pytest.Config) -> None:
    config.addinivalue_line(
        "markers",
        "trimq(disk=False, broker={}, raises=()): whether the `mq` fixture stores messages on disk, "
        "`BrokerConfig` fields for `mq` and `mq_cluster`, and the exception types that handlers may raise",
    )


_Failures = list[tuple[str, Exception]]
"""Message ids, each with the exception that its handler raised."""
_FAILURES = "trimq_failures"
"""The attribute of a test item that holds them. pytest 6, which also loads this plugin, has no `stash`."""


@pytest.hookimpl(trylast=True)
def pytest_runtest_call(item: pytest.Item) -> None:
    """Raise handler errors right after a test passes, so that they count as a failure and not as a teardown error."""
    _raise_first(getattr(item, _FAILURES, []))


def _option(request: pytest.FixtureRequest, name: str, default: Any) -> Any:
    """Return an argument of the test's `trimq` markers, or if it has none, of its class's or its module's."""
    found = list(request.node.iter_markers_with_node("trimq"))
    markers = [marker for node, marker in found if node is found[0][0]]
    given = {key: value for marker in reversed(markers) for key, value in marker.kwargs.items()}
    if any(marker.args for marker in markers) or given.keys() - {"disk", "broker", "raises"}:
        raise pytest.UsageError("@pytest.mark.trimq accepts only disk=, broker= and raises=")
    if any(marker.kwargs[name] != given[name] for marker in markers if name in marker.kwargs):
        request.node.warn(pytest.PytestWarning(f"conflicting trimq markers: only {name}={given[name]!r} applies"))
    return given.get(name, default)


@contextmanager
def _failing_on_handler_errors(request: pytest.FixtureRequest) -> Iterator[None]:
    """Fail the test if a message handler raises.

    `async with message` swallows exceptions and retries the message, which would let a broken test pass. A test that
    goes on to receive the retry or to read the dead letter expects the exception, which is then ignored, unless it is
    an AssertionError.
    """
    from trimq.client.callbacks import failure_observers

    raises = _option(request, "raises", ())
    expected = raises if isinstance(raises, tuple) else (raises,)
    if not all(isinstance(each, type) and issubclass(each, BaseException) for each in expected):
        raise pytest.UsageError(
            f"@pytest.mark.trimq: raises= must be an exception type or a tuple of them, got {raises!r}"
        )
    failures: _Failures = vars(request.node).setdefault(_FAILURES, [])

    def observe(message_id: str, error: Exception | None) -> None:
        if error is None:
            failures[:] = [each for each in failures if each[0] != message_id or isinstance(each[1], AssertionError)]
        elif not isinstance(error, expected):
            failures.append((message_id, error))

    failure_observers.append(observe)
    try:
        yield
    finally:
        failure_observers.remove(observe)
    _raise_first(failures)


def _raise_first(failures: _Failures) -> None:
    if failures:
        _, error = failures[0]
        failures.clear()
        error.add_note(
            "This exception was raised in a handler, an `async with message` block or a transaction check, where "
            "trimq caught it. If it is expected, read the message's dead letter, or mark the test with "
            f"@pytest.mark.trimq(raises={type(error).__name__})."
        )
        raise error


@pytest.fixture
def mq(request: pytest.FixtureRequest, tmp_path_factory: pytest.TempPathFactory) -> Iterator[BrokerThread]:
    """An empty in-memory broker for this test, on a real port. Connect with `trimq.connect(mq.namesrv)`.

        def test_an_order_is_stored(mq):
            with blocking.connect(mq.namesrv) as client:
                assert client.send("orders", "a lamp").offset == 0

    An exception in a handler fails the test, unless the test expects it: `@pytest.mark.trimq(raises=ValueError)`.
    """
    from broker.config import BrokerConfig
    from trimq.standalone import BrokerThread

    disk, settings = _option(request, "disk", False), _option(request, "broker", {})
    directory: Path | None = tmp_path_factory.mktemp("trimq") if disk else None
    names = {"broker_name": "standalone", "cluster_name": "standalone"}
    configure = BrokerConfig(**(names | settings)) if settings else None
    with _failing_on_handler_errors(request), BrokerThread(directory, configure) as broker:
        yield broker


@pytest.fixture
def mq_app(
    request: pytest.FixtureRequest, mq: BrokerThread, monkeypatch: pytest.MonkeyPatch
) -> Iterator[Callable[..., Service]]:
    """A function that runs an `App` against `mq` until the test ends, and returns a `Service`.

        def test_an_order_is_billed(mq_app):
            service = mq_app(app)
            service.send("orders", Order(id=42, amount=30))
            assert service.messages("bills", Invoice) == [Invoice(order_id=42, total=30)]

    `mq_app(app, outbox=database)` also runs a relay.
    """
    from trimq.testing.service import open_service

    if "transactional_db" in request.fixturenames:  # pytest-django must empty the database after the last job
        request.getfixturevalue("transactional_db")
    monkeypatch.setenv("NAMESRV_ADDR", mq.namesrv)  # for clients that handlers open themselves
    if "tls_certificate" not in _option(request, "broker", {}):
        monkeypatch.delenv("TRIMQ_CA", raising=False)  # it is for the broker that NAMESRV_ADDR had named
    with ExitStack() as stack:
        yield lambda app, **options: stack.enter_context(open_service(app, mq.namesrv, **options))


@pytest.fixture
def mq_cluster(request: pytest.FixtureRequest) -> Iterator[ClusterThread]:
    """A three-node cluster on real ports: a `ClusterThread`, with `kill("leader")`, `partition("leader")` and `heal()`.

    For example:

        def test_sends_go_on_without_the_leader(mq_cluster):
            with blocking.connect(mq_cluster.namesrv) as client:
                client.send("orders", "a lamp")
                mq_cluster.kill("leader")
                client.send("orders", "a bulb", timeout=60)  # waits for the new leader
    """
    from trimq.testing.cluster import ClusterThread

    settings = _option(request, "broker", None) or {}
    with _failing_on_handler_errors(request), ClusterThread(broker=settings) as cluster:
        yield cluster
