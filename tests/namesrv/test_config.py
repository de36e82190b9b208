"""namesrv.conf: RocketMQ's keys, clear errors."""

from __future__ import annotations

from pathlib import Path

import pytest

from namesrv.config import ConfigError, NamesrvConfig, parse, read, to_properties


def test_rocketmqs_keys_are_read_and_unknown_ones_named() -> None:
    config, notices = parse("# a comment\nlistenPort = 9877\norderMessageEnable=true\n\nserverWorkerThreads=8\n")
    assert config.listen_port == 9877
    assert config.order_message_enable
    assert notices == ["unknown setting, ignored: serverWorkerThreads"]
    assert config.bind_address == NamesrvConfig().bind_address


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("listenPort=70000", "line 1: listenPort = '70000': expected a whole number from 0 to 65535"),
        ("\nlistenPort=abc", "line 2: listenPort = 'abc': expected"),
        ("enableTopicList=maybe", "enableTopicList = 'maybe': expected true or false"),
        ("bindAddress=", "bindAddress = '': expected an address to listen on"),
        ("words", "line 1: 'words' has no value; write key=value"),
        ("scanNotActiveBrokerInterval=1", "from 100 to 60000"),
    ],
)
def test_a_bad_value_names_key_value_and_what_is_allowed(text: str, message: str) -> None:
    with pytest.raises(ConfigError, match=message):
        parse(text)


def test_file_errors_name_the_file(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"missing.conf: cannot be read: No such file"):
        read(tmp_path / "missing.conf")
    (tmp_path / "bad.conf").write_text("listenPort=x")
    with pytest.raises(ConfigError, match=r"bad.conf: line 1: listenPort = 'x'"):
        read(tmp_path / "bad.conf")
    (tmp_path / "binary.conf").write_bytes(b"\xff\xfe\x00")
    with pytest.raises(ConfigError, match="starts as UTF-16-LE but continues in another encoding"):
        read(tmp_path / "binary.conf")


SAVED = (
    "listenPort=9877\nadminAllowFrom=10.0.0.7;10.1.0.0/16\n# 一台\nkvConfigPath=/var/kv.json\norderMessageEnable=true\n"
)
FORMS = {
    "byte-order mark, key on line 1": SAVED.encode("utf-8-sig"),
    "UTF-16": SAVED.encode("utf-16"),
    "GBK": SAVED.encode("gbk"),
    "key: value": SAVED.replace("=", ": ").encode(),
    "continued lines": SAVED.replace(";", ";\\\n   ").encode(),
    "letter case, quotes, remark": SAVED.replace("listenPort=9877", 'ListenPort="9877"  # ours').encode(),
    "commas": SAVED.replace(";", ", ").encode(),
    "yes": SAVED.replace("=true", "=yes").encode(),
}


@pytest.mark.parametrize("form", FORMS)
def test_a_file_means_the_same_however_it_was_saved(form: str, tmp_path: Path) -> None:
    (tmp_path / "n.conf").write_bytes(FORMS[form])
    config = NamesrvConfig(
        listen_port=9877,
        admin_allow_from="10.0.0.7/32;10.1.0.0/16",
        kv_config_path="/var/kv.json",
        order_message_enable=True,
    )
    assert read(tmp_path / "n.conf") == (config, [])


def test_toml_and_variables_are_read_as_for_brokers(tmp_path: Path) -> None:
    (tmp_path / "n.toml").write_text('listenPort = 9877\nkvConfigPath = "$HOME/kv.json"\n')
    config, _ = read(tmp_path / "n.toml", environment={"HOME": "/h"})
    assert (config.listen_port, config.kv_config_path) == (9877, "/h/kv.json")


def test_the_displayed_configuration_round_trips() -> None:
    config = NamesrvConfig(listen_port=1, enable_topic_list=False)
    assert parse(to_properties(config)) == (config, [])
