"""The name server's settings, which use RocketMQ's keys, in a `.conf`, `.properties` or TOML file.

An invalid value stops startup with the key, the value and the allowed range. An unknown key (RocketMQ's thread counts,
or a typo) is reported once by name, so that RocketMQ's sample files work unchanged and mistakes are still noticed.

A broker registers one address, but clients in some networks may reach it at another. `addressesByNetwork` lists these
mappings. Responses that contain broker addresses are rewritten for the requesting client. They also list the
replacements (`advertised`), because brokers refer to their leader by its registered address.

If all brokers are on the name server's host, responses also contain the address at which the name server was reached
(`reachedAt`). A client that dialled a different address came through a port mapping, and may reach the brokers in the
same way.
"""

from __future__ import annotations

import re
from collections.abc import Iterable, Mapping, Sequence
from dataclasses import dataclass, fields, replace
from ipaddress import IPv4Network, IPv6Network, ip_address, ip_network
from pathlib import Path
from typing import Any, Final, NamedTuple

from trimq import typed_values as values
from trimq.remoting.listening import host_of
from trimq.remoting.self_signed import SelfSignedTls
from trimq.remoting.tls import ServerTls, dialing
from trimq.security_keys import TLS_DISABLED, TLS_OPTIONAL, Protection, check_ignored, check_tls
from trimq.typed_text import Settings, read_properties, read_settings, real_path
from trimq.typed_values import ConfigError, InvalidValue, Parser, parts
from trimq.wire.command import decode, encode
from trimq.wire.signature import Credentials, account

__all__ = ["RULES", "ConfigError", "NamesrvConfig", "Rule", "for_client", "parse", "read", "to_properties"]

_ADDRESS: Final = r"(?:[\w.-]+|\[[\w:.%]+\]):\d{1,5}"
_RULE: Final = re.compile(rf"({_ADDRESS})=({_ADDRESS})@(.+)", re.ASCII)
_IN_JSON: Final = re.compile(rf'(?<=:"){_ADDRESS}(?=")', re.ASCII)


class Rule(NamedTuple):
    registered: str
    reported: str
    clients: IPv4Network | IPv6Network

    def __str__(self) -> str:
        return f"{self.registered}={self.reported}@{self.clients}"


def _read(text: str) -> Rule:
    found = _RULE.fullmatch(text)
    if found is None or not all(0 < int(each.rpartition(":")[2]) < 65536 for each in found.group(1, 2)):
        raise InvalidValue(f"{text!r} is not a valid rule")
    try:
        return Rule(found[1], found[2], ip_network(found[3]))
    except ValueError as error:
        raise InvalidValue(str(error)) from None


RULES: Final = Parser(
    lambda text: tuple(map(_read, parts(text))), "rules such as 10.0.0.5:10911=mq.example:20911@192.168.0.0/16;..."
)


def for_client(response: bytes, rules: Sequence[Rule], peer: str, local: str, brokers: Iterable[str]) -> bytes:
    """Adapt a response for the client at `peer`, which connected to `local`. `brokers` are all registered addresses."""
    reported = _replaced(rules, peer) if rules else {}
    here = host_of(local)
    if reported:
        command = decode(response[4:])
        command.body = _IN_JSON.sub(lambda each: reported.get(each[0], each[0]), bytes(command.body).decode()).encode()
        command.ext["advertised"] = ";".join(map("=".join, reported.items()))
    elif here != host_of(peer) and all(host_of(each) == here for each in brokers):
        command = decode(response[4:])
        command.ext["reachedAt"] = local
    else:
        return response
    return encode(command)


def _replaced(rules: Sequence[Rule], peer: str) -> dict[str, str]:
    """Return the address replacements for a client. Of several rules for a broker, the smallest network wins."""
    try:
        client = ip_address(host_of(peer))
    except ValueError:
        return {}
    fitting = sorted((each for each in rules if client in each.clients), key=lambda each: each.clients.prefixlen)
    return {each.registered: each.reported for each in fitting}


@dataclass(frozen=True, slots=True, kw_only=True)
class NamesrvConfig:
    """The name server's settings. The defaults are RocketMQ's."""

    listen_port: int = 9876
    """0 selects a free port."""
    bind_address: str = "0.0.0.0"  # noqa: S104  (a server for a network)
    kv_config_path: str = "~/namesrv/kvConfig.json"
    order_message_enable: bool = False
    """Whether routes include `orderTopicConf` from the key-value settings."""
    return_order_topic_config_to_broker: bool = True
    enable_all_topic_list: bool = True
    """Whether to serve code 206. If not, the response is the error "disable"."""
    enable_topic_list: bool = True
    """Whether to serve codes 224, 304 and 311-313."""
    scan_not_active_broker_interval: int = 5000
    """Milliseconds between scans for brokers whose heartbeat has timed out."""
    admin_allow_from: str = ""
    """Addresses and networks (`10.0.0.7;10.1.0.0/16`), besides this machine, that may send administrative requests."""
    proxy_protocol_from: tuple[str, ...] = ()
    """Load balancers, whose connections start with a PROXY header."""
    addresses_by_network: tuple[Rule, ...] = ()
    """Addresses that replace a broker's registered one for clients in given networks. A trimq extension."""
    namespace_isolation_enable: bool = False
    """Whether topics in a gRPC client's namespace are looked up as `NAMESPACE%NAME`."""
    web_socket_enable: bool = True
    """Whether to serve routes to browsers on listenPort + 4. A trimq extension, like the next setting."""
    web_socket_allowed_origins: tuple[str, ...] = ()
    """Origins that may connect, in addition to this server's own: `http://host:port;...` or `*`."""
    inner_client_authentication_credentials: Credentials | None = None
    """The credentials with which brokers must sign their requests in order to register."""
    tls_server_mode: str = "permissive"
    """`disabled`, `permissive`, or `enforcing`."""
    tls_server_cert_path: str = ""
    tls_server_key_path: str = ""
    tls_server_trust_cert_path: str = ""
    """The certificate authority that must have signed clients' certificates."""
    tls_client_trust_cert_path: str = ""
    """Use TLS to relay gRPC calls to brokers, and verify them against this certificate authority."""
    delete_topic_with_broker_registration: bool = False
    """Whether every registered topic table counts as complete. trimq's brokers mark complete tables themselves."""

    @property
    def tls(self) -> ServerTls | None:
        """TLS with the configured certificate, if there is one."""
        if not self.tls_server_cert_path or self.tls_server_mode == "disabled":
            return None
        return ServerTls(
            self.tls_server_cert_path,
            self.tls_server_key_path,
            authority=self.tls_server_trust_cert_path,
            required=self.tls_server_mode == "enforcing",
        )

    @property
    def client_port_tls(self) -> ServerTls | None:
        """TLS for the client port. It uses a self-signed certificate if none is configured."""
        return None if self.tls_server_mode == "disabled" else self.tls or SelfSignedTls()

    def broker_tls(self) -> ServerTls | None:
        """Return the TLS settings for connections to brokers, or None for plain text. Raises like `dialing`."""
        if not self.tls_client_trust_cert_path:
            return None
        return dialing(self.tls_client_trust_cert_path, self.tls_server_cert_path, self.tls_server_key_path)


def _key_of(field: str) -> str:
    dotted = re.sub(r"^tls_(server|client)_", r"tls.\1.", field)
    return re.sub(r"_(.)", lambda found: found[1].upper(), dotted)


KEYS: Mapping[str, str] = {_key_of(field.name): field.name for field in fields(NamesrvConfig)}
"""Key in the file -> field."""


_PARSERS: Mapping[str, Parser] = {
    "listen_port": values.integer(0, 65535),
    "bind_address": values.text(r"[\w.:%-]+", "an address to listen on"),
    "kv_config_path": values.folder("~/namesrv/kvConfig.json"),
    "order_message_enable": values.boolean(),
    "return_order_topic_config_to_broker": values.boolean(),
    "enable_all_topic_list": values.boolean(),
    "enable_topic_list": values.boolean(),
    "admin_allow_from": values.networks(),
    "proxy_protocol_from": values.networks(),
    "addresses_by_network": RULES,
    "scan_not_active_broker_interval": values.integer(100, 60_000, unit="ms"),
    "namespace_isolation_enable": values.boolean(),
    "web_socket_enable": values.boolean(),
    "web_socket_allowed_origins": values.origins(),
    "inner_client_authentication_credentials": account("accessKey", "secretKey"),
    "tls_server_mode": values.text("disabled|permissive|enforcing", "disabled, permissive or enforcing"),
    "tls_server_cert_path": values.text(".*", "the path of a PEM file"),
    "tls_server_key_path": values.text(".*", "the path of a PEM file"),
    "tls_server_trust_cert_path": values.text(".*", "the path of a PEM file"),
    "tls_client_trust_cert_path": values.text(".*", "the path of a PEM file"),
    "delete_topic_with_broker_registration": values.boolean(),
}
assert _PARSERS.keys() == set(KEYS.values())


def parse(content: str, base: NamesrvConfig | None = None) -> tuple[NamesrvConfig, list[str]]:
    """Parse a file's text, and return the settings and the notices to log. Raises `ConfigError`."""
    return _parsed(read_properties(content), base)


def _parsed(settings: Settings, base: NamesrvConfig | None) -> tuple[NamesrvConfig, list[str]]:
    found: dict[str, Any] = {}  # Any: values of every field type
    notices = [*settings.notices]
    for key, text in settings.items():
        known = values.known_key(key, KEYS)
        if known is None:
            notices.append(f"unknown setting, ignored: {key}{values.nearest(key, KEYS)}")
            continue
        try:
            value = _PARSERS[KEYS[known]].parse(key, text)
        except ConfigError as error:
            raise settings.placed(error) from None
        found[KEYS[known]] = ";".join(value) if known == "adminAllowFrom" else value
    config = replace(base or NamesrvConfig(), **found)
    paths = config.tls_server_cert_path, config.tls_server_key_path, config.tls_server_trust_cert_path
    check_tls(config.tls_server_mode, *paths)
    provided = Protection(
        tls=config.tls,
        tls_disabled=config.tls_server_mode == "disabled",
        authenticates=config.inner_client_authentication_credentials is not None,
        keys=[key for key, field in KEYS.items() if field in found],
    )
    if provided.tls_disabled and any(paths):
        notices.append(TLS_DISABLED)
    if provided.can_avoid_certificate:
        notices.append(TLS_OPTIONAL)
    for key, text in settings.items():
        if values.known_key(key, KEYS) is None:
            check_ignored(key, text, KEYS, provided)
    return config, notices


def read(
    path: Path, base: NamesrvConfig | None = None, *, environment: Mapping[str, str] | None = None
) -> tuple[NamesrvConfig, list[str]]:
    """Like `parse`, but read a file, which may be TOML. Errors include the file's name.

    If `environment` is given, `~` and variables in kvConfigPath are expanded.
    """
    settings = Settings()
    try:
        settings = read_settings(path)
        config, notices = _parsed(settings, base)
        if environment is not None:
            given = settings.text("kvConfigPath")
            kv = real_path("kvConfigPath", config.kv_config_path, environment, given=given)
            config = replace(config, kv_config_path=kv)
    except ConfigError as error:
        raise ConfigError(f"{path}: {settings.placed(error)}") from None
    return config, notices


def to_properties(config: NamesrvConfig) -> str:
    """Format the settings as `getNamesrvConfig` shows them."""
    lines = []
    for key, field in sorted(KEYS.items()):
        value = getattr(config, field)
        if value is None or isinstance(value, Credentials):
            continue
        if isinstance(value, tuple):
            value = ";".join(map(str, value))
        text = str(value).lower() if isinstance(value, bool) else value
        lines.append(f"{key}={text}\n")
    return "".join(lines)
