"""Rejection of security settings that a server would otherwise ignore.

An unknown key normally causes only a notice. If it concerns access control or TLS, the operator expects the server to
be protected, so the server refuses to start unless other settings already provide that protection.
"""

from __future__ import annotations

import re
from collections.abc import Iterable
from dataclasses import dataclass
from typing import Final

from trimq.remoting.tls import ServerTls
from trimq.typed_values import ConfigError, nearest, plain

__all__ = ["Protection", "check_ignored", "check_tls"]

_SECURITY: Final = re.compile(
    r"(?:^|[\W_])(?i:acl|tls|ssl|auth)|Acl|ACL|Tls|TLS|Ssl|SSL|Auth|(?i:password|secret|credential|adminAllow)"
)
_OFF: Final = ("", "false", "no", "off", "0", "none")
_HARMLESS: Final = re.compile(r"\w+cache(maxnum|expiredsecond|refreshsecond)|auth\w+whitelist|authconfigpath")
"""RocketMQ's keys for caches, storage and exemptions. Ignoring them grants no access."""
_PLUG_IN: Final = re.compile(r"auth(entication|orization)(metadata)?(provider|strategy)")


@dataclass(frozen=True, slots=True)
class Protection:
    """The protection that a server's supported settings provide."""

    tls: ServerTls | None
    imports_accounts: bool = False
    verifies_servers: bool | None = None
    """Whether it verifies other servers' certificates, or None if it connects to no other server."""


def check_ignored(key: str, value: str, known: Iterable[str], provided: Protection) -> None:
    """Raise `ConfigError` if ignoring this key would leave the server less protected than the key requests.

    The error never includes the value.
    """
    hint, value = nearest(key, known), plain(value)
    if value.lower() in _OFF or not (_SECURITY.search(key) or _SECURITY.search(hint)):
        return
    if missing := _missing(key.lower(), value, provided):
        raise ConfigError(f"{key} is a security setting that would have no effect: {missing}{hint}")


def _missing(key: str, value: str, provided: Protection) -> str:
    """Return advice for a setting that is not satisfied, or an empty string if it is."""
    tls, is_client = provided.tls, provided.verifies_servers is not None
    match key:
        case "tls.server.need.client.auth" | "tls.server.authclient":
            met = tls is not None and bool(tls.authority)
            advice = "to require client certificates, set tls.server.trustCertPath and tls.server.certPath"
        case "tls.enable" | "tls.client.authserver" if is_client:
            met, advice = bool(provided.verifies_servers), "TLS to other servers needs tls.client.trustCertPath"
        case "tls.test.mode.enable":  # requests a self-signed certificate, which is the default
            met, advice = True, ""
        case "tls.enable":
            met, advice = tls is not None, "TLS needs tls.server.certPath and tls.server.keyPath"
        case "tls.client.certpath" | "tls.client.keypath" | "tls.client.keypassword" if is_client:
            met = tls is not None and value in (tls.certificate, tls.key, tls.password)
            advice = "a broker presents the certificate in tls.server.certPath to other servers"
        case _ if key.startswith("tls.client.") and not is_client:
            met, advice = True, ""
        case "migrateauthfromv1enabled":
            met, advice = provided.imports_accounts, "a broker imports plain_acl.yml with aclEnable=true"
        case _ if _PLUG_IN.fullmatch(key):
            met, advice = value.startswith("org.apache.rocketmq.auth."), "Java plug-ins are not supported"
        case _:
            met, advice = _HARMLESS.fullmatch(key) is not None, "correct or remove it"
    return "" if met else advice


def check_tls(mode: str, certificate: str, key: str, authority: str) -> None:
    """Raise `ConfigError` for a `tls.server.*` setting that has no effect without another."""
    if mode == "enforcing" and not certificate:
        raise ConfigError("tls.server.mode = 'enforcing' needs tls.server.certPath and tls.server.keyPath")
    if bool(certificate) != bool(key):
        raise ConfigError("tls.server.certPath and tls.server.keyPath must be set together")
    if authority and not certificate:
        raise ConfigError("tls.server.trustCertPath needs tls.server.certPath and tls.server.keyPath")
