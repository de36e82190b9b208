"""Validates a kombu connection's URL and options."""

from __future__ import annotations

import os
import ssl
from collections.abc import Mapping
from dataclasses import dataclass, field
from typing import Any

from trimq.celery.names import Names
from trimq.celery.notices import warn_ignored, warn_once
from trimq.client.options import INVISIBLE_MAX_S
from trimq.errors import BadRequest
from trimq.remoting.tls import AnyContext, tls_of

__all__ = ["DEFAULT_PORT", "Settings", "visibility_timeout"]

DEFAULT_PORT = 9876
_OPTIONS = frozenset({"namesrv", "tls", "visibility_timeout"})
_OPTIONS_OF_KOMBU = frozenset({
    "body_encoding", "callback", "connect_retries_timeout", "deadletter_queue", "errback", "interval_max",
    "interval_start", "interval_step", "max_retries",
})  # fmt: skip
_OPTIONS_ALWAYS_MET = frozenset({"confirm_publish", "polling_interval"})
"""Options that are accepted and ignored: every send is confirmed, and consumers are notified without polling."""
_SSL_KEYS = frozenset({"ca_certs", "ca_data", "cert_reqs", "certfile", "check_hostname", "keyfile", "password"})


@dataclass(frozen=True, slots=True)
class Settings:
    """The settings of a connection. Connections with equal settings share a client."""

    namesrv: str
    names: Names
    user: str | None
    secret: str | None = field(repr=False)
    tls: bool | str | ssl.SSLContext | None
    use_ssl: bool | tuple[tuple[str, Any], ...] = field(repr=False)

    @classmethod
    def of(cls, connection: Any) -> Settings:
        """Read the settings of a kombu connection. Raise `BadRequest` if they are invalid."""
        options = connection.transport_options
        warn_ignored("these transport options", options.keys() - _OPTIONS - _OPTIONS_OF_KOMBU - _OPTIONS_ALWAYS_MET)
        host = connection.hostname or "127.0.0.1"
        namesrv = options.get("namesrv") or f"{f'[{host}]' if ':' in host else host}:{connection.port or DEFAULT_PORT}"
        tls, use_ssl = options.get("tls"), connection.ssl
        if isinstance(use_ssl, str):  # from the URL's query
            use_ssl = use_ssl.lower() not in ("0", "false", "no", "off")
        if use_ssl and tls is False:
            raise BadRequest("both broker_use_ssl and the transport option tls=False are set", advice="set only one")
        if tls and use_ssl and use_ssl is not True and not isinstance(use_ssl, AnyContext):
            warn_once("trimq ignores broker_use_ssl, because the transport option tls is set")
            use_ssl = True
        if isinstance(use_ssl, AnyContext):
            warn_ignored("this transport option, because broker_use_ssl is a context", ["tls"] if tls else [])
            tls, use_ssl = use_ssl, True
        return cls(
            namesrv if isinstance(namesrv, str) else ";".join(namesrv),
            Names.of(connection.virtual_host),
            connection.userid,
            connection.password,
            tls,
            tuple(sorted(use_ssl.items())) if use_ssl and isinstance(use_ssl, Mapping) else bool(use_ssl),
        )

    def tls_context(self) -> ssl.SSLContext | None:
        """Return the TLS context, or None for plain text. Raise `BadRequest` if the TLS settings are invalid."""
        if isinstance(self.use_ssl, tuple):
            return _ssl_context({key.removeprefix("ssl_"): value for key, value in self.use_ssl})
        return tls_of(self.tls, os.environ) or tls_of(self.use_ssl, {})


def _ssl_context(given: Mapping[str, Any]) -> ssl.SSLContext:
    """Build a context from `broker_use_ssl`, with the AMQP or Redis transport's keys. Verification is on by default."""
    warn_ignored("these keys of broker_use_ssl", given.keys() - _SSL_KEYS)
    if os.environ.get("TRIMQ_CA") and not given.keys() & {"ca_certs", "ca_data"}:
        warn_once("trimq ignores TRIMQ_CA, because broker_use_ssl has settings: add ca_certs to them")
    try:
        context = ssl.create_default_context(cafile=given.get("ca_certs"), cadata=given.get("ca_data"))
        if given.get("certfile"):
            context.load_cert_chain(given["certfile"], given.get("keyfile"), given.get("password"))
    except OSError as error:
        raise BadRequest(f"cannot load a file in broker_use_ssl: {error}") from None
    verify = given.get("cert_reqs") not in (ssl.CERT_NONE, "none", "CERT_NONE")
    context.check_hostname = verify and bool(given.get("check_hostname", True))
    if not verify:
        context.verify_mode = ssl.CERT_NONE
    return context


def visibility_timeout(options: Mapping[str, Any]) -> float:
    """Return the lease duration, capped at the broker's limit. The cap is harmless, because workers renew leases."""
    seconds = options.get("visibility_timeout", 60)
    if not isinstance(seconds, int | float) or not seconds > 0:
        raise BadRequest(f"invalid visibility_timeout {seconds!r}", advice="use a number of seconds, at least 1")
    if seconds < 1:
        warn_once(f"visibility_timeout {seconds} is too short to renew leases, so it is 1 s")
    return min(max(seconds, 1), INVISIBLE_MAX_S)
