"""Configuration: RocketMQ's keys and files as they occur in the wild."""

from __future__ import annotations

from pathlib import Path

import pytest

from broker.config import (
    BrokerRole,
    ConfigError,
    FlushDiskType,
    Strategy,
    load_config,
    parse_settings,
)
from broker.factories import store_config
from tests.broker.support import open_local
from trimq.typed_text import read_properties, read_toml

# The same keys and values as in the sample files that RocketMQ ships.
SAMPLES = {
    "2m-noslave": (
        "brokerClusterName=DefaultCluster\nbrokerName=broker-a\nbrokerId=0\ndeleteWhen=04\nfileReservedTime=48\n"
        "brokerRole=ASYNC_MASTER\nflushDiskType=ASYNC_FLUSH\n"
    ),
    "2m-2s-async slave": (
        "brokerClusterName=DefaultCluster\nbrokerName=broker-a\nbrokerId=1\ndeleteWhen=04\nfileReservedTime=48\n"
        "brokerRole=SLAVE\nflushDiskType=ASYNC_FLUSH\n"
    ),
    "2m-2s-sync": (
        "brokerClusterName=DefaultCluster\nbrokerName=broker-b\nbrokerId=0\ndeleteWhen=04\nfileReservedTime=48\n"
        "brokerRole=SYNC_MASTER\nflushDiskType=ASYNC_FLUSH\n"
    ),
    "dledger": (
        "brokerClusterName = RaftCluster\nbrokerName=RaftNode00\nlistenPort=30911\nnamesrvAddr=127.0.0.1:9876\n"
        "storePathRootDir=/tmp/rmqstore/node00\nstorePathCommitLog=/tmp/rmqstore/node00/commitlog\n"
        "enableDLegerCommitLog=true\ndLegerGroup=RaftNode00\n"
        "dLegerPeers=n0-127.0.0.1:40911;n1-127.0.0.1:40912;n2-127.0.0.1:40913\n"
        "## must be unique\ndLegerSelfId=n0\nsendMessageThreadPoolNums=16\n"
    ),
}


@pytest.mark.parametrize("name", SAMPLES)
def test_sample_files_of_rocketmq_parse_without_an_unknown_key(name: str, tmp_path: Path) -> None:
    path = tmp_path / "broker.conf"
    path.write_text(SAMPLES[name])
    loaded = load_config(path)
    assert not [notice for notice in loaded.notices if notice.startswith("unknown")]


def test_dledger_sample_means_raft(tmp_path: Path) -> None:
    config = parse_settings(read_properties(SAMPLES["dledger"])).config
    assert config.replication is Strategy.RAFT
    assert config.sync_flush
    assert [(peer.id, peer.address) for peer in config.peers][1] == ("n1", "127.0.0.1:40912")
    assert config.own_peer is not None
    assert config.own_peer.port == 40911
    assert config.namesrv == ("127.0.0.1:9876",)


def test_master_slave_samples_mean_their_roles() -> None:
    slave = parse_settings(read_properties(SAMPLES["2m-2s-async slave"])).config
    assert slave.broker_role is BrokerRole.SLAVE
    assert slave.replication is Strategy.ASYNC
    sync = parse_settings(read_properties(SAMPLES["2m-2s-sync"])).config
    assert sync.replication is Strategy.SYNC
    assert sync.flush_disk_type is FlushDiskType.ASYNC_FLUSH
    assert not sync.sync_flush


@pytest.mark.parametrize("key", ["mapedFileSizeCommitLog", "mappedFileSizeCommitLog"])
def test_both_spellings_of_the_segment_size_count(key: str) -> None:
    assert parse_settings({key: "67108864"}).config.segment_bytes == 64 << 20
    assert parse_settings({key: "64MiB"}).config.segment_bytes == 64 << 20


def test_an_unknown_key_is_reported_once_by_name() -> None:
    loaded = parse_settings({"brokerNmae": "x", "flushCommitLogLeastPages": "4", "mapedFileSizeConsumeQueue": "300000"})
    assert "unknown setting, ignored: brokerNmae (did you mean brokerName?)" in loaded.notices
    assert sum("flushCommitLogLeastPages" in notice for notice in loaded.notices) == 1
    assert sum("mapedFileSizeConsumeQueue" in notice for notice in loaded.notices) == 1


@pytest.mark.parametrize(
    ("key", "value", "allowed"),
    [
        ("listenPort", "70000", "0 to 65535"),
        ("flushDiskType", "SYNC", "SYNC_FLUSH or ASYNC_FLUSH"),
        ("autoCreateTopicEnable", "maybe", "true or false"),
        ("brokerPermission", "7", "6 (both)"),
        ("messageDelayLevel", "1s 5x", "1 to 64 delays"),
        ("dLegerPeers", "n0", "id-host:port"),
        ("namesrvAddr", "localhost", "host:port"),
        ("deleteWhen", "24", "00 to 23"),
    ],
)
def test_a_bad_value_names_key_value_and_allowed_range(key: str, value: str, allowed: str) -> None:
    with pytest.raises(ConfigError) as caught:
        parse_settings({key: value})
    assert key in str(caught.value)
    assert value in str(caught.value)
    assert allowed in str(caught.value)


def test_peer_hosts_may_contain_hyphens_and_brackets() -> None:
    config = parse_settings(
        {"enableDLegerCommitLog": "true", "dLegerPeers": "n0-my-host-0:40911;n1-[::1]:40912", "dLegerSelfId": "n1"}
    ).config
    assert [(peer.host, peer.port) for peer in config.peers] == [("my-host-0", 40911), ("::1", 40912)]


@pytest.mark.parametrize(
    ("settings", "words"),
    [
        ({"enableDLegerCommitLog": "true"}, "dLegerPeers is required"),
        ({"enableDLegerCommitLog": "true", "dLegerPeers": "n0-a:1", "dLegerSelfId": "n9"}, "dLegerSelfId"),
        (
            {"enableDLegerCommitLog": "true", "dLegerPeers": "n0-a:1", "dLegerSelfId": "n0", "dLegerGroup": "other"},
            "dLegerGroup",
        ),
        ({"brokerRole": "SLAVE"}, "brokerId greater than 0"),
        ({"useTLS": "true"}, "to require TLS, set tls.server.certPath"),
        ({"enableControllerMode": "true"}, "controller mode"),
    ],
)
def test_contradictory_or_unsupported_settings_fail_startup(settings: dict[str, str], words: str) -> None:
    with pytest.raises(ConfigError, match=words):
        parse_settings(settings)


@pytest.mark.parametrize("key", ["useTLS", "enableControllerMode"])
def test_other_ways_to_enable_an_unsupported_setting_are_logged(key) -> None:
    for value in ("yes", "On", "1", "ture"):
        (notice,) = parse_settings({key: value}).notices
        assert notice.startswith(f"no effect: {key} (")
    for value in ("false", "No", "0", "", "false # not yet"):
        assert parse_settings({key: value}).notices == ()


def test_the_letter_case_of_keys_does_not_count() -> None:
    loaded = parse_settings({"BrokerName": "b", "LISTENPORT": "1234", "MapedFileSizeCommitLog": "64MiB"})
    assert (loaded.config.broker_name, loaded.config.listen_port, loaded.config.segment_bytes) == ("b", 1234, 64 << 20)
    assert loaded.notices == ()
    with pytest.raises(ConfigError, match=r"to require TLS, set tls\.server\.certPath"):
        parse_settings({"UseTls": "true"})


def test_partly_supported_rocketmq_values_produce_a_notice() -> None:
    loaded = parse_settings({"maxMessageSize": "8388608", "traceOn": "false"})
    assert loaded.config.max_message_bytes == 4 << 20
    assert loaded.notices == ("maxMessageSize = 8388608: capped at 4194304 bytes; larger messages are rejected",)
    assert not loaded.config.trace_on


@pytest.mark.trio
@pytest.mark.parametrize("wanted", [True, False])
async def test_the_send_response_carries_the_trace_flag(wanted: bool, autojump_clock: object) -> None:
    async with open_local(trace_on=wanted) as (_, user, _world):
        assert (await user.send("T", b"x")).ext["TRACE_ON"] == str(wanted).lower()


SAVED = (
    "# один брокер, 一台\nbrokerName=broker-a\nenableDLegerCommitLog=true\ndLegerSelfId=n1\nfileReservedTime=48\n"
    "dLegerPeers=n0-10.0.0.1:40911;n1-10.0.0.2:40911\nnamesrvAddr=10.0.0.1:9876;10.0.0.2:9876\n"
    "storePathRootDir=/var/lib/trimq/a\ndeleteWhen=04;16\ndiskMaxUsedSpaceRatio=75\n"
)
FORMS = {
    "byte-order mark": SAVED.encode("utf-8-sig"),
    "UTF-16": SAVED.encode("utf-16"),
    "UTF-16, big end first": b"\xfe\xff" + SAVED.encode("utf-16-be"),
    "UTF-16 without a mark": f"# {SAVED}".encode("utf-16-le"),
    "Chinese remarks in GBK": SAVED.replace("один брокер", "配置").encode("gbk"),
    "remark behind a value in GBK": SAVED.partition("\n")[2].replace("=48", "=48  # 两天").encode("gbk"),
    "Windows": SAVED.replace("\n", "\r\n").encode(),
    "old Mac": SAVED.replace("\n", "\r").encode(),
    "other separators in a remark": ("# a\u2028brokerName=x\x85brokerName=y\x0cbrokerName=z\n" + SAVED).encode(),
    "lists with commas": SAVED.replace(";", ", ").encode(),
    "lists with blanks": SAVED.replace(";", " ").encode(),
    "Chinese punctuation": SAVED.replace(";", "；").replace("10.0.0.1:9876", "10.0.0.1：9876").encode(),
    "http://": SAVED.replace("Addr=", "Addr=http://").encode(),
    "quotes": SAVED.replace("=broker-a", '="broker-a"').replace("=/var/lib/trimq/a", "='/var/lib/trimq/a'").encode(),
    "typographic quotes": SAVED.replace("=broker-a", "=“broker-a”").encode(),
    "remarks": SAVED.replace("=broker-a", "=broker-a   # since May").replace("=n1", "=n1 // here").encode(),
    "colons": SAVED.replace("=", ": ").encode(),
    "units": SAVED.replace("=48", "=2d").replace("=75", "=75%").replace("04;16", "04:00;16:00").encode(),
    "letter case": SAVED.replace("brokerName", "BrokerName").replace("=true", "=True").encode(),
    "invisible characters": SAVED.replace("=broker-a", "=\u200bbroker-a\u00a0").encode(),
}


@pytest.mark.parametrize("form", FORMS)
def test_a_file_means_the_same_however_it_was_saved(form: str, tmp_path: Path) -> None:
    (tmp_path / "clean.conf").write_text(SAVED)
    (tmp_path / "saved.conf").write_bytes(FORMS[form])
    clean = load_config(tmp_path / "clean.conf")
    assert clean.config.namesrv == ("10.0.0.1:9876", "10.0.0.2:9876")
    assert load_config(tmp_path / "saved.conf") == clean


@pytest.mark.parametrize(
    ("content", "message"),
    [
        (
            "# a\nbrokerName=经纪人\n".encode("gbk"),
            "line 2: brokerName has characters in an unknown code page: save the file as UTF-8",
        ),
        (b"listenPort=10,911\n", "line 1: listenPort = '10,911': .*write the digits without separators"),
        (b"\nfileReservedTime=90m\n", r"line 2: fileReservedTime = '90m': .* such as 48, 48h or 2d \(that is 1.5"),
        (b"diskMaxUsedSpaceRatio=0.75", r"line 1: diskMaxUsedSpaceRatio = '0.75': .* \(write 75\)"),
        (b"deleteWhen=04:30", "line 1: deleteWhen = '04:30': .*04:30 is not on the hour"),
        (b"namesrvAddr=http://a:8080/nsaddr", "line 1: namesrvAddr = .* is an address page: set fetchNamesrvAddrBy"),
        (b"storePathRootDir=\n", "line 1: storePathRootDir = '': .*omit this line to use ~/store"),
        (b"storePathRootDir=/a  # b\n", "line 1: storePathRootDir = .* comment on its own line"),
        (b'storePathRootDir="/a\n', "line 1: storePathRootDir = .*one of the quotes is missing"),
        (b"x=1\nbrokername=a b\n", "line 2: brokername = 'a b': expected a name"),
        (b"x=1\nbrokerRole=SLAVE\n", "line 2: brokerRole = 'SLAVE': requires a brokerId greater than 0"),
        (b"a=b\0", "is not a text file"),
    ],
)
def test_an_ambiguous_value_is_refused_with_line_key_and_remedy(content: bytes, message: str, tmp_path: Path) -> None:
    (tmp_path / "b.conf").write_bytes(content)
    with pytest.raises(ConfigError, match=rf"b\.conf: {message}"):
        load_config(tmp_path / "b.conf")


def test_a_duplicate_key_and_an_empty_file_produce_notices(tmp_path: Path) -> None:
    (tmp_path / "b.conf").write_text("brokername=a\n\nbrokerName=b\n")
    loaded = load_config(tmp_path / "b.conf")
    assert loaded.config.broker_name == "b"
    assert loaded.notices == ("brokerName is set on line 1 and again on line 3, which takes precedence",)
    (tmp_path / "b.conf").write_text("")
    assert load_config(tmp_path / "b.conf").notices == ("the file has no settings: every key has its default",)


@pytest.mark.parametrize("given", ["$HOME/x", "${HOME}/x", "${user.home}/x", '"/h/x"', "~/x"])
def test_a_store_path_means_a_folder_never_one_named_after_a_variable(given: str, tmp_path: Path) -> None:
    (tmp_path / "b.conf").write_text(f"storePathRootDir={given}\n")
    with pytest.MonkeyPatch.context() as patch:
        patch.setenv("HOME", "/h")
        patch.chdir(tmp_path)
        assert load_config(tmp_path / "b.conf", environment={"HOME": "/h"}).config.store_dir == "/h/x"
        if given != "~/x":
            (tmp_path / given).mkdir(parents=True)  # as an earlier version made it
            with pytest.raises(
                ConfigError, match=r"line 1: storePathRootDir = .* an earlier start wrote to .*: move it"
            ):
                load_config(tmp_path / "b.conf", environment={"HOME": "/h"})


def test_a_variable_that_is_not_set_is_refused(tmp_path: Path) -> None:
    (tmp_path / "b.conf").write_text("storePathRootDir=$DATA/x\n")
    with pytest.raises(
        ConfigError, match=r"line 1: storePathRootDir = '\$DATA/x': \$DATA is not set .*: write the path in"
    ):
        load_config(tmp_path / "b.conf", environment={})


def test_an_invalid_environment_variable_is_not_blamed_on_the_file(tmp_path: Path) -> None:
    (tmp_path / "b.conf").write_text("brokerName=a\n")
    with pytest.raises(ConfigError, match=r"namesrvAddr = 'a': .* \(from the environment; the file does not set it\)"):
        load_config(tmp_path / "b.conf", defaults={"namesrvAddr": "a"})
    (tmp_path / "b.conf").write_text("NamesrvAddr=a:1\n")
    assert load_config(tmp_path / "b.conf", defaults={"namesrvAddr": "a"}).config.namesrv == ("a:1",)


def test_properties_syntax() -> None:
    assert read_properties("# c\n! c\n a = 1 \nb:2\nc 3\nd = x\\\n  y\ne=\\u0041\\:\n") == {
        "a": "1",
        "b": "2",
        "c": "3",
        "d": "xy",
        "e": "A:",
    }
    with pytest.raises(ConfigError, match="line 2"):
        read_properties("a=1\nbroken\n")


def test_toml_gives_the_same_keys() -> None:
    settings = read_toml('listenPort = 10911\nautoCreateTopicEnable = false\nnamesrvAddr = ["a:1", "b:2"]\n')
    config = parse_settings(settings).config
    assert config.listen_port == 10911
    assert not config.auto_create_topic
    assert config.namesrv == ("a:1", "b:2")
    with pytest.raises(ConfigError, match="tables are not supported"):
        read_toml("[broker]\nx = 1\n")


@pytest.mark.parametrize("encoding", ["utf-8-sig", "utf-16", "gbk"])
def test_toml_is_decoded_as_every_file(encoding: str, tmp_path: Path) -> None:
    (tmp_path / "b.TOML").write_bytes(
        "# 一台\r\nlistenPort = 1234  # 端口\r\ndeleteWhen = 04:00:00\r\n".encode(encoding)
    )
    config = load_config(tmp_path / "b.TOML").config
    assert (config.listen_port, config.delete_when) == (1234, (4,))


@pytest.mark.parametrize(
    ("text", "message"),
    [
        ("a = 1\nbrokerName = broker-a\n", """line 2: 'brokerName = broker-a' is not TOML: .* write key = "text\""""),
        ("brokerName =\u00a0'a'", "line 1: .* it contains an invisible character"),
        ("\nlistenPort = 70000", "line 2: listenPort = '70000': expected a whole number from 0 to 65535"),
    ],
)
def test_a_mistake_in_toml_names_the_line_and_what_to_write(text: str, message: str, tmp_path: Path) -> None:
    (tmp_path / "b.toml").write_text(text)
    with pytest.raises(ConfigError, match=message):
        load_config(tmp_path / "b.toml")


def test_an_unreadable_file_is_one_clear_error(tmp_path: Path) -> None:
    with pytest.raises(ConfigError, match=r"missing\.conf: cannot be read"):
        load_config(tmp_path / "missing.conf")


def test_defaults_apply_only_to_keys_missing_from_the_file() -> None:
    config = parse_settings({"brokerName": "b"}, defaults={"brokerName": "host", "namesrvAddr": "ns:9876"}).config
    assert config.broker_name == "b"
    assert config.namesrv == ("ns:9876",)


def test_seconds_of_retention_count_at_any_hour_and_instead_of_hours() -> None:
    keys = {"fileReservedTime": "48", "deleteWhen": "04"}
    by_hours = store_config(parse_settings(keys).config).retention
    assert (by_hours.reserved_ms, by_hours.delete_hours) == (48 * 3_600_000, frozenset({4}))
    by_seconds = store_config(parse_settings({**keys, "fileReservedSeconds": "5"}).config).retention
    assert (by_seconds.reserved_ms, by_seconds.delete_hours) == (5_000, frozenset(range(24)))
