"""`trimq standalone -c FILE`: each key is honoured or refused. It serves metrics."""

from __future__ import annotations

import base64
import http.client
import ssl
import subprocess
import sys
from urllib.parse import urlsplit

import pytest
import trio
from click.testing import CliRunner

import trimq
import trimq.blocking
from trimq.cli import main
from trimq.errors import Denied, TrimqError
from trimq.standalone import open_servers, standalone_config
from trimq.version import full_version


@pytest.mark.parametrize(
    ("line", "options", "message"),
    [
        ("autoCreateTopicEnabled=false", [], "autoCreateTopicEnable"),
        ("sendMessageThreadPoolNums=4", [], "no effect: sendMessageThreadPoolNums"),
        ("namesrvAddr=127.0.0.1:1", [], "namesrvAddr cannot be set"),
        ("enableDLedgerCommitLog=true", [], "enableDLegerCommitLog cannot be set"),
        ("brokerRole=SYNC_MASTER", [], "does not replicate"),
        ("storePathRootDir=~/store", [], "use --dir"),
        ("tls.client.trustCertPath=ca.pem", [], "needs tls.server.certPath"),
        ("fileReservedTime=never", [], "line 1: fileReservedTime"),
        ("listenPort=44011", ["--broker-port", "44012"], "conflicts with listenPort"),
        ("bindAddress=127.0.0.2", ["--bind", "127.0.0.1"], "conflicts with bindAddress"),
    ],
)
def test_a_key_without_effect_is_refused(line, options, message, tmp_path, monkeypatch):
    monkeypatch.setattr("trimq.logs.setup", lambda level: None)  # it would replace pytest's handlers
    (tmp_path / "broker.conf").write_text(line)
    arguments = ["standalone", "--memory", "--port", "0", "-c", str(tmp_path / "broker.conf"), *options]
    result = CliRunner().invoke(main, arguments)
    assert result.exit_code == 2
    assert message in result.stderr


@pytest.mark.trio
async def test_it_becomes_ready_without_its_optional_topics(tmp_path):
    keys = "brokerTopicEnable=false clusterTopicEnable=false autoCreateTopicEnable=false"
    keys += " listenPort=0 bindAddress=127.0.0.1"
    (tmp_path / "broker.conf").write_text("\r\n".join(keys.split()), encoding="utf-16")
    with trio.fail_after(30):
        async with (
            open_servers(None, 0, standalone_config(tmp_path / "broker.conf")) as (namesrv, _),
            trimq.connect(namesrv) as mq,
        ):
            with pytest.raises(TrimqError, match="orders"):
                await mq.send("orders", b"lamp")


@pytest.mark.trio
async def test_a_key_that_its_existing_topic_contradicts_gets_a_warning(tmp_path, caplog):
    async def problems_with(keys, **changes):
        caplog.clear()
        (tmp_path / "broker.conf").write_text("\n".join(f"listenPort=0 brokerName=dev {keys}".split()))
        async with (
            open_servers(tmp_path / "store", 0, standalone_config(tmp_path / "broker.conf")) as (namesrv, _),
            trimq.connect(namesrv) as mq,
        ):
            for key, value in changes.items():
                await mq.admin.set_broker_config(key, value)
        return [record.problem.split(",")[0] for record in caplog.records if record.msg == "a setting is not in effect"]

    assert await problems_with("brokerTopicEnable=false") == []
    assert await problems_with("clusterTopicEnable=false") == [
        "clusterTopicEnable is false",
        "brokerTopicEnable is true",
    ]
    fewer = "brokerTopicEnable=false defaultTopicQueueNums=2"
    assert await problems_with(fewer, defaultTopicQueueNums="2") == ["defaultTopicQueueNums is 2"]
    assert await problems_with(fewer) == []


@pytest.mark.slow
def test_accounts_tls_and_metrics(tmp_path):
    assert CliRunner().invoke(main, ["certs", str(tmp_path), "127.0.0.1"]).exit_code == 0
    (tmp_path / "broker.conf").write_text("""
        brokerName=dev
        maxMessageSize=1KiB
        tls.server.mode=enforcing
        tls.server.certPath=127.0.0.1.pem
        tls.server.keyPath=127.0.0.1.key
        tls.client.trustCertPath=ca.pem
        initAuthenticationUser={"username":"root","password":"secret-of-root"}
        initMonitoringUser={"username":"prometheus","password":"secret-of-prometheus"}
    """)
    authority = str(tmp_path / "ca.pem")
    command = [sys.executable, "-m", "trimq", "standalone", "--memory", "--port", "0", "-c", "broker.conf"]
    with subprocess.Popen(command, cwd=tmp_path, stdout=subprocess.PIPE, text=True) as server:
        try:
            ready, console, metrics = (server.stdout.readline().split() for _ in range(3))
            namesrv, url = ready[3].rstrip(","), urlsplit(metrics[1])
            assert console[0] == "console:"

            def scrape(login):
                context = ssl.create_default_context(cafile=authority)
                connection = http.client.HTTPSConnection(url.netloc, context=context)
                try:
                    connection.request("GET", url.path, headers={"Authorization": b"Basic " + base64.b64encode(login)})
                    return connection.getresponse().read().decode()
                finally:
                    connection.close()

            with trimq.blocking.connect(namesrv, tls=authority, user="root", secret="secret-of-root") as mq:
                mq.send("orders", b"lamp")
                with pytest.raises(TrimqError, match=r"1,?024"):
                    mq.send("orders", bytes(range(256)) * 8)
            with (
                trimq.blocking.connect(namesrv, tls=authority, user="prometheus", secret="secret-of-prometheus") as mq,
                pytest.raises(Denied),
            ):
                mq.send("orders", b"table")
            scraped = scrape(b"prometheus:secret-of-prometheus")
            assert 'broker="dev"' in scraped
            assert f'version="{full_version()}"' in scraped
            assert scrape(b"prometheus:wrong").startswith("authentication required")
        finally:
            server.terminate()
    assert server.returncode == 0
