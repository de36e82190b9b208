"""Extensions: installed plug-ins that are called before a message is stored or delivered, and before a login.

An entry point in the group `trimq.extensions` names a class with one or more of the methods in `HOOKS`. A method
accepts a request by returning None, and rejects it by raising `Refuse`. Any other exception also rejects that request.

Extensions cannot modify or drop messages. If an extension rejects a delivery, the message blocks its queue for that
consumer group, and reads fail until the extension accepts it. A hook that no extension implements costs nothing:
`Extensions.before_store`, `Extensions.screen` or `Extensions.login` is then None.
"""

from __future__ import annotations

import inspect
import logging
from collections.abc import Callable
from importlib.metadata import entry_points
from typing import TYPE_CHECKING, Final

from broker.config import BrokerConfig, ConfigError
from broker.log.requests import Refused
from broker.metadata.retry_topics import subscribed_topic
from broker.store.pulls import Found
from trimq.extensions import Message, Refuse
from trimq.logs import ThrottledLog
from trimq.message import names, properties
from trimq.message.record import unpack_records
from trimq.wire.codes import ResponseCode

if TYPE_CHECKING:
    from broker.server.metrics import Counters

__all__ = ["Extensions", "Message", "Refuse"]

log = logging.getLogger(__name__)

GROUP: Final = "trimq.extensions"
HOOKS: Final = {
    "before_store": ResponseCode.MESSAGE_ILLEGAL,
    "before_deliver": ResponseCode.SYSTEM_ERROR,
    "before_login": ResponseCode.NO_PERMISSION,
}
"""The response code for a rejection by each method. Producers do not retry the first; consumers retry the second."""
REASON_MAX: Final = 500


def _load(name: str) -> dict[str, Callable[..., object]]:
    """Instantiate an extension and return its hook methods. Raises `ConfigError`."""
    try:
        installed = entry_points(group=GROUP)
    except (TypeError, ValueError) as error:
        raise ConfigError(f"extensions: an installed package has an invalid entry_points.txt: {error}") from error
    if (count := len(installed.select(name=name))) != 1:
        if count:
            raise ConfigError(f"extensions: {count} installed packages provide {name!r}: uninstall all but one")
        available = ", ".join(sorted(installed.names)) or "none"
        raise ConfigError(f"extensions: no installed package provides {name!r} (available: {available})")
    try:
        extension = installed[name].load()()
    except KeyboardInterrupt:
        raise
    except BaseException as error:
        raise ConfigError(f"extensions: cannot start {name}: {error!r}") from error
    methods = {hook: getattr(extension, hook) for hook in dir(extension) if hook.startswith("before_")}
    if not methods or methods.keys() - HOOKS or any(map(inspect.iscoroutinefunction, methods.values())):
        raise ConfigError(
            f"extensions: {name} defines {', '.join(methods) or 'no hooks'}; expected one or more of "
            f"{', '.join(HOOKS)}, none of them async"
        )
    log.info("extension started", extra={"extension": name, "methods": ",".join(methods)})
    return methods


class Extensions:
    """The extensions of one replica, called in the configured order. Raises `ConfigError` if one cannot be used."""

    def __init__(self, config: BrokerConfig, counters: Counters) -> None:
        loaded = {name: _load(name) for name in config.extensions}
        self._methods = {hook: {name: each[hook] for name, each in loaded.items() if hook in each} for hook in HOOKS}
        self._counters = counters
        self._complaints = ThrottledLog(log)
        self._failed: set[str] = set()  # never iterated
        self._inner = config.inner_account.user if config.inner_account is not None else None
        self.before_store = self._before_store if self._methods["before_store"] else None
        self.screen = self._screen if self._methods["before_deliver"] else None
        self.login = self._login if self._methods["before_login"] else None
        if self.login is not None and not config.accounts_required:
            raise ConfigError("extensions: before_login requires aclEnable=true; without it, clients need not log in")

    def _request(self, hook: str, about: str, *arguments: object) -> None:
        """Call `hook` on each extension. Raises `Refused` unless all of them accept."""
        for name, method in self._methods[hook].items():
            try:
                if method(*arguments) is not None:  # `return False` must not count as acceptance
                    raise TypeError(f"{hook} must return None; raise Refuse to reject a request")
            except Refuse as refusal:
                self._counters.extension_refusals += 1
                reason = str(refusal)[:REASON_MAX].encode(errors="replace").decode()
                raise Refused(HOOKS[hook], f"extension {name} rejected {about}: {reason}") from None
            except KeyboardInterrupt:
                raise
            except BaseException as error:  # such as a panic in Rust. A hook has no `await`, so it is no cancellation
                self._counters.extension_failures += 1
                event = f"extension {name} failed in {hook} with {type(error).__name__}"
                if event in self._failed:
                    self._complaints.warning(event, "", error=repr(error)[:REASON_MAX])
                else:
                    self._failed.add(event)
                    log.exception(event)
                raise Refused(HOOKS[hook], f"{event}, so {about} was rejected: see the broker's log") from None

    def _login(self, user: str, address: str) -> None:
        if user != self._inner:  # an extension must not be able to lock brokers out
            self._request("before_login", f"the login of {user}", user, address)

    def _screen(self, found: Found, topic: str, group: str) -> Found:
        """Return the messages before the first rejected one. Raises `Refused` if the very first is rejected."""
        data, size = b"".join(found.parts), 0
        for count, record in enumerate(unpack_records(data)):
            message = Message(topic, record.body, record.properties, record.sys_flag)
            if names.is_derived(topic):
                message.topic = message.properties.get(properties.RETRY_TOPIC) or subscribed_topic(topic)
            elif names.is_system_topic(topic):
                message.topic = message.properties.get(properties.REAL_TOPIC, topic)
            about = f"message {record.queue_offset} in queue {record.queue_id} of {record.topic.decode()}"
            try:
                self._request("before_deliver", about, message, group)
            except Refused:
                if not count:
                    raise
                return Found(record.queue_offset, count, [data[:size]], found.skipped_bytes)
            size += record.size
        return found

    def _before_store(self, about: str, topic: str, body: bytes | memoryview, raw: bytes, sys_flag: int) -> None:
        self._request("before_store", about, Message(topic, body, raw, sys_flag))
