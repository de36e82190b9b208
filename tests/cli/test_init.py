"""`trimq init` and `trimq certs`. `tests/interop/test_init.py` runs such a cluster from a wheel."""

from __future__ import annotations

import re
import shutil
import ssl
import subprocess
import sys
from contextlib import chdir
from pathlib import Path

import pytest
import yaml
from click.testing import CliRunner

import namesrv.config
from broker.config import ConfigError, Strategy, load_config, parse_settings
from broker.process import check_configs
from tests.cli.helpers.init import handshake, run
from trimq.cli import main
from trimq.deploy.certificates import issue
from trimq.deploy.directory import ClusterDirectory
from trimq.remoting.validity import authority_expiry

ROOT = Path(__file__).resolve().parents[2]
LONG = f"trimq-0.{'a-long-namespace-' * 3}x.svc.cluster.example"
HOSTS = ["10.0.0.1", "fd00::2", LONG]


def contents(directory):
    return {path: path.read_bytes() for path in directory.rglob("*") if path.is_file()}


@pytest.fixture(scope="module")
def written(tmp_path_factory):
    directory = tmp_path_factory.mktemp("init") / "my cluster's files"
    result = run("init", *HOSTS, "--dir", directory)
    assert result.exit_code == 0, result.output
    return directory, result.output


def test_each_machine_has_a_complete_secured_configuration(written):
    directory, _ = written
    keys = set()
    for host in HOSTS:
        loaded = load_config(directory / host / "broker.conf", environment={})
        names, notices = namesrv.config.read(directory / host / "namesrv.conf")
        broker = loaded.config
        assert not loaded.notices
        assert not notices
        assert broker.replication is Strategy.RAFT
        assert [peer.host.strip("[]") for peer in broker.peers] == HOSTS
        assert broker.own_peer.host.strip("[]") == host
        assert len(broker.namesrv) == 3
        assert (broker.accounts_required, broker.peers_proven, broker.tls.required, names.tls.required) == (True,) * 4
        keys |= {broker.inner_account, names.inner_client_authentication_credentials}
        files = [directory / host / each for each in (broker.tls_trusted, broker.tls_certificate, broker.tls_key)]
        handshake(*files, host)
        with pytest.raises(ssl.SSLCertVerificationError):
            handshake(*files, "10.0.0.9")
    assert len(keys) == 1


def test_replica_groups_get_their_own_ports_leaders_and_processes_which_a_new_machine_keeps(tmp_path):
    assert run("init", *HOSTS, "--dir", tmp_path / "no", "--processes", 2).exit_code == 2
    assert run("init", *HOSTS, "--dir", tmp_path, "--groups", 3, "--processes", 2).exit_code == 0
    ClusterDirectory(tmp_path).add("10.0.0.4", HOSTS, [])
    for host in HOSTS[0], "10.0.0.4":
        with chdir(tmp_path / host):
            configs = [load_config(path).config for path in sorted(Path().glob("broker*.conf"))]
            check_configs(configs)
        assert [
            (c.broker_name, c.listen_port, c.own_peer.port, c.node_process, c.preferred_leader) for c in configs
        ] == [
            ("broker-a", 10911, 40911, 1, "n0"),
            ("broker-b", 10931, 40912, 2, "n1"),
            ("broker-c", 10951, 40911, 1, "n2"),
        ]
    assert "10.0.0.1:10959" in (tmp_path / "prometheus/prometheus.yml").read_text()


def test_clients_and_prometheus_have_their_accounts(written):
    directory, _ = written
    broker = load_config(directory / HOSTS[0] / "broker.conf").config
    script = '. ./admin.env; printf "%s\\n" "$TRIMQ_USER" "$TRIMQ_SECRET" "$TRIMQ_CA" "$NAMESRV_ADDR"'
    user, secret, authority, servers = subprocess.check_output(
        ["sh", "-c", script], cwd=directory, text=True
    ).splitlines()
    assert (user, secret) == (broker.first_account.user, broker.first_account.secret)
    assert Path(authority).read_text() == (directory / HOSTS[0] / "ca.pem").read_text()
    assert servers == f"10.0.0.1:9876;[fd00::2]:9876;{LONG}:9876"
    (job,) = yaml.safe_load((directory / "prometheus/prometheus.yml").read_text())["scrape_configs"]
    login = job["basic_auth"]["username"], (directory / "prometheus" / job["basic_auth"]["password_file"]).read_text()
    assert login == (broker.monitoring_account.user, broker.monitoring_account.secret)
    assert (directory / "prometheus/alerts.yml").read_text() == (ROOT / "deploy/monitoring/alerts.yml").read_text()


def test_secrets_are_private_unique_and_not_printed(written, tmp_path):
    directory, output = written
    broker = load_config(directory / HOSTS[0] / "broker.conf").config
    secrets = {each.secret for each in (broker.first_account, broker.inner_account, broker.monitoring_account)}
    assert len(secrets) == 3
    assert not any(secret in output for secret in secrets)
    for path in (directory, *directory.rglob("*")):
        assert path.suffix in (".pem", ".srl") or not path.stat().st_mode & 0o077, path
    assert list(directory.rglob("ca.key")) == [directory / "ca/ca.key"]
    assert (directory / ".gitignore").read_text() == "*\n"


def test_nothing_is_overwritten(written):
    directory, _ = written
    before = contents(directory)
    result = run("init", *HOSTS, "--dir", directory)
    assert (result.exit_code, "is not empty" in result.stderr) == (1, True)
    assert contents(directory) == before


@pytest.mark.parametrize(
    "hosts",
    [
        [],
        *([host] for host in ("A.", "b:10911", "../x", "x\nlistenPort=1", "x;y", "ca", "prometheus", "*.example")),
        *([host] for host in ("0.0.0.0", "10.0.0.256", "队列.example", "", "x." * 130 + "x", "fe80::1%eth0")),
    ],
)
def test_invalid_hosts_are_refused_before_anything_is_written(hosts, tmp_path):
    result = run("init", "a", "b", *hosts, "--dir", tmp_path / "new")
    assert (result.exit_code, len(result.stderr.splitlines())) == (2, 1)
    assert not (tmp_path / "new").exists()


def test_a_failure_leaves_no_partial_cluster(tmp_path, monkeypatch):
    monkeypatch.setenv("PATH", "")
    result = run("init", *HOSTS, "--dir", tmp_path)
    assert (result.exit_code, "openssl" in result.stderr) == (1, True)
    assert not list(tmp_path.iterdir())


def test_certs_takes_long_names_and_wildcards_and_renews_with_the_same_authority(tmp_path):
    assert len(LONG) > 64
    assert run("certs", tmp_path, LONG, "*.mq.example").exit_code == 0
    before = contents(tmp_path)
    assert run("certs", tmp_path, LONG).exit_code == 0
    assert run("certs", tmp_path, "ca").exit_code == 2
    assert (tmp_path / f"{LONG}.pem").read_bytes() != before[tmp_path / f"{LONG}.pem"]
    assert (tmp_path / "ca.key").read_bytes() == before[tmp_path / "ca.key"]
    for name, host in ((LONG, LONG), ("*.mq.example", "a.mq.example")):
        handshake(tmp_path / "ca.pem", tmp_path / f"{name}.pem", tmp_path / f"{name}.key", host)


@pytest.mark.parametrize("admin", ["", '{"username":"prometheus","password":"another secret"}'])
def test_the_monitoring_account_needs_a_separate_admin(admin):
    monitoring = '{"username":"prometheus","password":"a long secret"}'
    with pytest.raises(ConfigError, match="initMonitoringUser requires an admin"):
        parse_settings({"initMonitoringUser": monitoring, "initAuthenticationUser": admin})


def test_node_needs_the_directory_of_one_machine(written, monkeypatch):
    monkeypatch.chdir(written[0])
    result = run("node", ".")
    assert (result.exit_code, "a machine's directory" in result.stderr) == (2, True)


@pytest.mark.parametrize(
    ("content", "message"), [(None, "cannot read 127.0.0.1.key"), ("", "must be matching PEM files")]
)
def test_a_node_names_the_key_that_it_cannot_use(content, message, tmp_path):
    assert run("init", "127.0.0.1", "127.0.0.2", "127.0.0.3", "--dir", tmp_path).exit_code == 0
    key = tmp_path / "127.0.0.1" / "127.0.0.1.key"
    key.unlink() if content is None else key.write_text(content)
    done = subprocess.run(
        [sys.executable, "-m", "trimq", "node", key.parent], capture_output=True, text=True, timeout=60
    )
    assert done.returncode == 1
    assert message in done.stderr
    assert "kvConfig" not in done.stderr


def test_a_directory_from_before_a_new_authority_gets_a_new_certificate(tmp_path):
    folder = tmp_path / "cluster"
    assert CliRunner().invoke(main, ["init", "10.0.0.1", "10.0.0.2", "10.0.0.3", "--dir", str(folder)]).exit_code == 0
    directory = ClusterDirectory(folder)
    directory.add("10.0.0.4", directory.hosts, [])
    shutil.rmtree(folder / "ca")
    issue(folder / "ca", ["10.0.0.1"])
    shutil.copy(folder / "ca" / "10.0.0.1.pem", folder / "10.0.0.1")
    directory.add("10.0.0.4", directory.hosts, [])
    assert authority_expiry(str(folder / "ca" / "ca.pem"), str(folder / "10.0.0.4" / "10.0.0.4.pem"))


def test_machines_come_and_go_with_the_operators_port_for_name_servers(tmp_path):
    assert CliRunner().invoke(main, ["init", *HOSTS, "--dir", str(tmp_path)]).exit_code == 0
    for path in (tmp_path / "admin.env", *tmp_path.glob("*/*.conf")):
        path.write_text(path.read_text().replace("9876", "19876").replace("Port=19876", "Port=19876 # ours"))
    directory, hosts = ClusterDirectory(tmp_path), [*HOSTS[1:], "10.0.0.4"]
    directory.add("10.0.0.4", directory.hosts, [])
    directory.set_hosts(hosts)
    expected = ["[fd00::2]:19876", f"{LONG}:19876", "10.0.0.4:19876"]
    assert ClusterDirectory(tmp_path).name_servers == expected
    assert f"namesrvAddr={';'.join(expected)}" in (tmp_path / "10.0.0.4" / "broker.conf").read_text()
    assert directory.name_servers_of(HOSTS[:1]) == [f"{HOSTS[0]}:19876"]


def test_an_existing_directory_becomes_private(tmp_path):
    tmp_path.chmod(0o755)
    assert run("init", *HOSTS, "--dir", tmp_path).exit_code == 0
    assert tmp_path.stat().st_mode & 0o777 == 0o700


def test_a_new_machine_keeps_the_settings_for_nat(tmp_path):
    assert run("init", *HOSTS, "--dir", tmp_path).exit_code == 0
    for path in tmp_path.glob("*/*.conf"):
        extra = "raftBindAddress=0.0.0.0\n" if path.name == "broker.conf" else ""
        path.write_text(re.sub("(?m)^bindAddress=.*", "bindAddress=0.0.0.0", path.read_text()) + extra)
    ClusterDirectory(tmp_path).add("10.0.0.4", HOSTS, [])
    for name in ("broker.conf", "namesrv.conf"):
        assert "\nbindAddress=0.0.0.0\n" in (tmp_path / "10.0.0.4" / name).read_text()
