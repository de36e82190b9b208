"""Rejection of security settings that a server would otherwise ignore.

An unknown key normally causes only a warning. If it asks for authentication or TLS, the operator expects the server to
be protected, so the server refuses to start unless other settings already provide that protection.
"""

from __future__ import annotations

import re
from collections.abc import Collection, Iterable
from dataclasses import dataclass
from typing import Final

from trimq.remoting.tls import ServerTls
from trimq.typed_values import ConfigError, nearest, plain

__all__ = ["TLS_DISABLED", "TLS_OPTIONAL", "Protection", "check_ignored", "check_tls", "is_off"]

TLS_DISABLED: Final = "no effect: the paths in tls.server.* (tls.server.mode is disabled)"
TLS_OPTIONAL: Final = "tls.server.trustCertPath keeps out no client that uses plain text: set tls.server.mode=enforcing"

_WORD: Final = re.compile(r"[A-Z]+(?![a-z])|[A-Z]?[a-z]+")
_SUBJECT: Final = re.compile(
    r"(?:enable|use|require|force)?(?:(?P<tls>m?tls|ssl)|acls?|sasl|auth(?:n|z|enticat(?:e|ion)|ori[sz](?:e|ation))?)"
    r"(?:enabled?|required?|mode|file)?"
)
"""A word that is about TLS or about access control. A key in lower case may have joined it with another."""
_SETS_UP: Final = re.compile(
    r"mode|type|method|provider|strategy|file|path|cert(ificate)?|key|(key|trust)store|users?|username|password|secret"
    r"|token|credentials?"
)
"""A word with which a key sets up its subject, unlike `authTimeout` or `aclOwner`."""
_ON: Final = ("true", "yes", "on", "1", "enable", "enabled", "require", "required", "enforcing")
_OFF: Final = ("", "false", "no", "off", "0", "none", "disable", "disabled")
_HARMLESS: Final = re.compile(r"\w+cache(maxnum|expiredsecond|refreshsecond)|auth\w+whitelist|authconfigpath")
"""RocketMQ's keys for caches, storage and exemptions. Ignoring them grants no access."""
_PLUG_IN: Final = re.compile(r"auth(entication|orization)(metadata)?(provider|strategy)")
_RESTRICTIONS: Final = re.compile(
    r"peerAuthenticationRequired|tls\.server\.mode|tls\.(server|client)\.trustCertPath|innerClient\w+"
)
"""The supported keys that demand more than an account or a certificate."""


@dataclass(frozen=True, slots=True)
class Protection:
    """The protection that a server's supported settings provide."""

    tls: ServerTls | None
    tls_disabled: bool
    """Whether the operator turned TLS off, so that no other TLS setting of the server's ports applies."""
    authenticates: bool
    keys: Collection[str]
    """The supported keys that are set."""
    imports_accounts: bool = False
    verifies_servers: bool | None = None
    """Whether it verifies other servers' certificates, or None if it connects to no other server."""

    @property
    def can_avoid_certificate(self) -> bool:
        """Whether TLS clients need a certificate, but a client can connect without TLS."""
        return self.tls is not None and bool(self.tls.authority) and not self.tls.required


def is_off(value: str) -> bool:
    return plain(value).lower() in _OFF


def check_ignored(key: str, value: str, known: Iterable[str], provided: Protection) -> None:
    """Raise `ConfigError` if ignoring this key would leave the server less protected than the key requests.

    The error never includes the value.
    """
    hint, value = nearest(key, known), plain(value)
    if is_off(value) or _HARMLESS.fullmatch(key.lower()):
        return
    if provided.tls_disabled and key.lower().startswith("tls.server."):
        return
    missing = _missing(key.lower(), value, provided)
    if missing is None and _is_unmet(key, value, hint, provided):
        missing = "correct or remove it"
    if missing:
        raise ConfigError(f"{key} is a security setting that would have no effect: {missing}{hint}")


def _is_unmet(key: str, value: str, hint: str, provided: Protection) -> bool:
    """Judge a key that RocketMQ does not have either, by its words and those of the supported key that it resembles."""
    if restriction := _RESTRICTIONS.search(hint):
        return restriction[0] not in provided.keys
    words = [word.lower() for word in _WORD.findall(key + hint)]
    if value.lower() not in _ON and not any(map(_SETS_UP.fullmatch, words)):
        return False
    subjects = filter(None, map(_SUBJECT.fullmatch, words))
    return any(provided.tls is None if subject["tls"] else not provided.authenticates for subject in subjects)


def _missing(key: str, value: str, provided: Protection) -> str | None:
    """Return advice for a key of RocketMQ that is not satisfied, "" if it is, and None for any other key."""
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
        case "tls.protocols" | "tls.ciphers":
            met, advice = provided.tls_disabled, "TLS versions and ciphers cannot be restricted"
        case "migrateauthfromv1enabled":
            met, advice = provided.imports_accounts, "a broker imports plain_acl.yml with aclEnable=true"
        case _ if _PLUG_IN.fullmatch(key):
            met, advice = value.startswith("org.apache.rocketmq.auth."), "Java plug-ins are not supported"
        case _:
            return None
    return "" if met else advice


def check_tls(mode: str, certificate: str, key: str, authority: str) -> None:
    """Raise `ConfigError` for a `tls.server.*` setting that has no effect without another."""
    if mode == "disabled":
        return
    if mode == "enforcing" and not certificate:
        raise ConfigError("tls.server.mode = 'enforcing' needs tls.server.certPath and tls.server.keyPath")
    if bool(certificate) != bool(key):
        raise ConfigError("tls.server.certPath and tls.server.keyPath must be set together")
    if authority and not certificate:
        raise ConfigError("tls.server.trustCertPath needs tls.server.certPath and tls.server.keyPath")
