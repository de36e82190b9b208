"""The kombu transport: a connection, its channels, and waiting for messages."""

from __future__ import annotations

import atexit
import os
from importlib.metadata import version
from time import monotonic  # noqa: TID251  (the caller's thread has no event loop)
from typing import Any

from kombu.transport import virtual

from trimq.celery.apps import Configured, addresses_of
from trimq.celery.bindings import bindings_at
from trimq.celery.channel import Channel
from trimq.celery.doorbell import Doorbell
from trimq.celery.feeds import Feed
from trimq.celery.routing import Declaration
from trimq.celery.session import Session, session_for
from trimq.celery.settings import DEFAULT_PORT, Settings, visibility_timeout
from trimq.errors import Busy, Disconnected, NoRoute, NotStored, SendUnknown
from trimq.runtime import Runtime

__all__ = ["Transport"]


class Transport(virtual.Transport):  # type: ignore[misc]  # kombu has no types
    Channel = Channel
    default_port = DEFAULT_PORT
    driver_type = driver_name = "trimq"
    implements = virtual.Transport.implements.extend(
        asynchronous=True, exchange_type=frozenset(["direct", "topic", "fanout"])
    )
    connection_errors = (*virtual.Transport.connection_errors, Busy, Disconnected, NoRoute, NotStored, SendUnknown)
    recoverable_connection_errors = connection_errors
    """kombu retries these. `BadRequest` and `Denied` reach the caller, since a retry cannot help."""
    recoverable_channel_errors = ()

    def __init__(self, client: Any, **options: Any) -> None:
        super().__init__(client, **options)
        self.declared: dict[str, Declaration] = {}
        self.configured = Configured(client)
        self.bindings = bindings_at(addresses_of(client))
        self.owned_queues: set[str] = set()
        """The queues that end with this connection: the exclusive ones, and the temporary ones that it consumes."""
        self.feeds: dict[str, Feed] = {}
        self._session: Session | None = None
        self._doorbell: Doorbell | None = None
        self._hub: Any = None
        self._interrupted = False
        self._pid = os.getpid()

    def driver_version(self) -> str:
        return version("trimq")

    @property
    def session(self) -> Session:
        """The current process's session, even if the connection was opened before a fork."""
        if self._session is None or not self._session.runtime.has_thread:
            runtime = Runtime.current()
            self._session = runtime.call(session_for, runtime, self._settings)
        return self._session

    @property
    def doorbell(self) -> Doorbell:
        if self._doorbell is None:
            self._doorbell = Doorbell()
        return self._doorbell

    def establish_connection(self) -> Any:
        self._settings = Settings.of(self.client)
        self.visibility_timeout = visibility_timeout(self.client.transport_options)
        self.session.runtime.call(self.session.check)
        self.bindings.connect(self)
        return super().establish_connection()

    def close_at_exit(self) -> None:
        """Close the channels at exit, to send the last acknowledgements even if the connection is left open."""
        atexit.unregister(self._close_channels)
        atexit.register(self._close_channels)

    def _close_channels(self) -> None:
        for channel in tuple(self.channels):
            channel.close()

    def close_connection(self, connection: Any) -> None:
        atexit.unregister(self._close_channels)
        super().close_connection(connection)
        self.bindings.disconnect(self)
        if self._hub is not None and self._pid == os.getpid():
            self.unregister_from_event_loop(connection, self._hub)
        if self._doorbell is not None:
            self._doorbell.close()
            self._doorbell = None

    def register_with_event_loop(self, connection: Any, loop: Any) -> None:
        self._hub = loop
        loop.add_reader(self.doorbell.socket.fileno(), self._on_doorbell)

    def unregister_from_event_loop(self, connection: Any, loop: Any) -> None:
        self._hub = None
        if self._doorbell is not None and loop.poller is not None:
            loop.remove(self._doorbell.socket.fileno())

    def _on_doorbell(self) -> None:
        """Deliver one message per iteration of the worker's loop, so that acknowledgements do not wait for the rest."""
        if not self._deliver_one():
            self.doorbell.wait(0)
            if self._deliver_one():
                self.doorbell.ring()

    def interrupt(self) -> None:
        """Wake up `drain_events` or the worker's event loop. Thread-safe."""
        self._interrupted = True
        if (doorbell := self._doorbell) is not None:
            doorbell.ring()

    def drain_events(self, connection: Any, timeout: float | None = None) -> None:
        """Deliver one message to its consumer. Raises `TimeoutError` if none arrives in time."""
        deadline = None if timeout is None else monotonic() + timeout
        while not self._deliver_one():
            if self._interrupted and self._hub is None:
                self._interrupted = False
                return
            left = None if deadline is None else deadline - monotonic()
            if left is not None and left <= 0:
                raise TimeoutError
            self.doorbell.wait(left)
        if self._hub is not None:  # this call reset the doorbell, but more may be ready
            self.doorbell.ring()

    def _deliver_one(self) -> bool:
        """Deliver one message, if any is ready. Feeds go first, so that a revocation overtakes prefetched tasks."""
        channels = tuple(self.channels)
        return any(each.deliver_from_feed() for each in channels) or any(each.deliver_task() for each in channels)
