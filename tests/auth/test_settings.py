"""Security settings of brokers and name servers are either parsed correctly or prevent startup."""

from __future__ import annotations

import pytest

import namesrv.config
from broker.config import BrokerConfig, ConfigError, TlsMode, parse_settings
from trimq.typed_text import read_properties, read_toml

CERTIFICATE = "tls.server.certPath=a.pem\ntls.server.keyPath=a.key\n"
MUTUAL = f"{CERTIFICATE}tls.server.trustCertPath=ca.pem\n"


def broker(text: str) -> BrokerConfig:
    return parse_settings(read_properties(text)).config


@pytest.mark.parametrize("password", ["ab #cd", "#abcd", "ab //cd", "a\"b'c"])
def test_a_password_has_no_comment(password: str) -> None:
    assert broker(f"tls.server.keyPassword={password}").tls_password == password
    toml = read_toml(f"tls.server.keyPassword = '''{password}'''  # since May")
    assert parse_settings(toml).config.tls_password == password


def test_quotes_around_a_password_are_not_part_of_it() -> None:
    assert broker('tls.server.keyPassword="ab #cd "  # since May').tls_password == "ab #cd "


@pytest.mark.parametrize("prefix", ["tls.server.", "[tls.server]\n"])
def test_toml_takes_the_dotted_keys(prefix: str) -> None:
    lines = ['mode = "enforcing"', 'certPath = "a.pem"', 'keyPath = "a.key"']
    text = prefix + "\n".join(lines) if "[" in prefix else "\n".join(prefix + each for each in lines)
    settings = read_toml(text)
    assert parse_settings(settings).config.tls_mode is TlsMode.ENFORCING
    assert settings.lines["tls.server.keyPath"] == len(text.splitlines())


def test_a_line_that_is_not_toml_does_not_show_its_secret() -> None:
    with pytest.raises(ConfigError, match="line 1") as refused:
        read_toml('initAuthenticationUser={"username":"root","password":"s3cret-of-root"}')
    assert "s3cret" not in str(refused.value)


NOT_HONOURED = [
    "aclEnabled=true",
    "aclenabled=true",
    "acl.enable=true",
    "authenticationEnable=true",
    "peerAuthenticationRequire=true",
    "sslenabled=true",
    "enableSSL=yes",
    "authPassword=s3cret-of-a",
    "sslCertFile=a.pem",
    f"{CERTIFICATE}tls.server.mod=enforcing",
    'innerClientAuthCredentials={"accessKey":"a","secretKey":"s3cret-of-a"}',
    "authorizationProvider=com.example.Ldap",
    "migrateAuthFromV1Enabled=true",
    "aclFile=plain_acl.yml",
    "tls.enable=true",
    "tls.config.file=/etc/rocketmq/tls.properties",
    "tls.server.mode=enforcing",
    "tls.server.certPath=a.pem",
    "tls.server.trustCertPath=ca.pem",
    f"{CERTIFICATE}tls.server.need.client.auth=require",
    f"{CERTIFICATE}tls.server.authClient=true",
    f"{CERTIFICATE}tls.protocols=TLSv1.3",
]


@pytest.mark.parametrize("text", NOT_HONOURED)
def test_a_security_setting_that_is_not_honoured_stops_the_start(text: str) -> None:
    key = text.splitlines()[-1].partition("=")[0]
    for parse in (broker, namesrv.config.parse):
        with pytest.raises(ConfigError, match=key) as refused:
            parse(text)
        assert "s3cret" not in str(refused.value)


@pytest.mark.parametrize("line", ["tls.client.authServer=true", "tls.client.certPath=other.pem"])
def test_a_broker_refuses_client_settings_that_it_does_not_follow(line: str) -> None:
    with pytest.raises(ConfigError, match=line.partition("=")[0]):
        broker(CERTIFICATE + line)


@pytest.mark.parametrize(
    "text",
    [
        "aclEnabled=false",
        "oracleUrl=somewhere",
        "tls.test.mode.enable=false",
        "tls.server.need.client.auth=none",
        f"{MUTUAL}tls.server.need.client.auth=require\ntls.server.authClient=true",
        f"{CERTIFICATE}tls.client.trustCertPath=ca.pem\ntls.client.authServer=true\ntls.client.certPath=a.pem",
    ],
)
def test_a_security_setting_that_needs_no_extra_support_is_accepted(text: str) -> None:
    assert parse_settings(read_properties(text)).notices
    assert namesrv.config.parse(text)[1]


@pytest.mark.parametrize(
    ("text", "warns"), [(MUTUAL, True), (f"{MUTUAL}tls.server.mode=enforcing", False), (CERTIFICATE, False)]
)
def test_client_certificates_that_plain_text_avoids_cause_a_warning(text: str, warns: bool) -> None:
    for notices in parse_settings(read_properties(text)).notices, namesrv.config.parse(text)[1]:
        assert any("plain text" in notice for notice in notices) == warns


def test_the_settings_of_rocketmqs_acl_2_start_a_broker() -> None:
    package = "org.apache.rocketmq.auth.authentication.provider"
    text = f"""authenticationEnabled=true
        authenticationMetadataProvider={package}.LocalAuthenticationMetadataProvider
        aclCacheMaxNum=1000
        statefulAuthorizationCacheExpiredSecond=60"""
    assert broker(text).accounts_required


def test_authentication_of_clients_does_not_excuse_a_mistyped_key_for_peers() -> None:
    with pytest.raises(ConfigError, match="peerAuthenticationRequire "):
        broker("aclEnable=true\npeerAuthenticationRequire=true")
