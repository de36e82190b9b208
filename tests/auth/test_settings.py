"""Security settings of brokers and name servers are either parsed correctly or prevent startup."""

from __future__ import annotations

import pytest

import namesrv.config
from broker.config import BrokerConfig, ConfigError, TlsMode, parse_settings
from broker.process import StartError, open_broker
from tests.broker.support import World, local_config
from trimq.typed_text import read_properties, read_toml
from trimq.wire.signature import Credentials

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
    "adminAlowFrom=10.0.0.1",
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


def test_the_settings_of_rocketmqs_acl_2_start_a_broker() -> None:
    package = "org.apache.rocketmq.auth.authentication.provider"
    text = f"""authenticationEnabled=true
        authenticationMetadataProvider={package}.LocalAuthenticationMetadataProvider
        aclCacheMaxNum=1000
        statefulAuthorizationCacheExpiredSecond=60"""
    assert broker(text).accounts_required


def accounts(first_secret: str, inner_secret: str) -> str:
    return (
        f'initAuthenticationUser={{"username":"chief","password":"{first_secret}"}}\n'
        f'innerClientAuthenticationCredentials={{"accessKey":"chief","secretKey":"{inner_secret}"}}\n'
    )


def test_one_account_cannot_have_two_secrets() -> None:
    assert broker(accounts("s3cret-one", "s3cret-one")).first_account is not None
    with pytest.raises(ConfigError, match=r"initAuthenticationUser and innerClient.* chief") as refused:
        broker(accounts("s3cret-one", "s3cret-two"))
    assert "s3cret" not in str(refused.value)


@pytest.mark.trio
async def test_one_account_cannot_have_two_secrets_in_two_files_of_one_process() -> None:
    configs = [
        local_config(
            broker_name=name, store_dir=name, listen_port=0, first_account=Credentials("chief", f"s3cret-{name}")
        )
        for name in "ab"
    ]
    with pytest.raises(StartError, match="different secrets for account chief"):
        async with open_broker(configs, World().env()):
            pass
