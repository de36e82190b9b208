"""`python -m broker` as a real process."""

from __future__ import annotations

import signal
import socket
import subprocess
import sys
from pathlib import Path

import pytest

from broker.__main__ import default_settings, main, warn_if_not_compiled
from broker.config import load_config
from broker.store import identity
from tests.broker.helpers.main import config_file


def test_it_reports_ready_and_exits_with_status_0_on_sigterm(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "broker", "-c", str(config_file(tmp_path, brokerNmae="typo"))]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.PIPE, text=True)
    try:
        assert process.stdout is not None
        line = process.stdout.readline()
        assert line.startswith("The broker is ready: broker-a at 127.0.0.1:"), process.communicate(timeout=20)[1]
        process.send_signal(signal.SIGTERM)
        out, err = process.communicate(timeout=20)
    finally:
        if process.poll() is None:
            process.kill()
            process.communicate()
    assert process.returncode == 0
    assert out == ""
    assert err.count("unknown setting, ignored: brokerNmae") == 1


def test_the_listen_address_is_advertised_to_clients(tmp_path: Path) -> None:
    path = config_file(tmp_path, brokerIP1="", bindAddress="127.0.0.2", replicationStrategy="local")
    process = subprocess.Popen([sys.executable, "-m", "broker", "-c", str(path)], stdout=subprocess.PIPE, text=True)
    try:
        assert process.stdout is not None
        assert process.stdout.readline().startswith("The broker is ready: broker-a at 127.0.0.2:")
    finally:
        process.kill()
        process.communicate()


def stopped(arguments: list[str]) -> str:
    """Check that the process refuses to start with exit status 1, and return its error message."""
    with pytest.raises(SystemExit) as caught:
        main(arguments)
    assert isinstance(caught.value.code, str), "a text means status 1"
    return caught.value.code


def test_name_servers_come_from_the_environment_when_the_file_names_none(
    tmp_path: Path, monkeypatch: pytest.MonkeyPatch
) -> None:
    monkeypatch.setenv("NAMESRV_ADDR", "10.0.0.1:9876;10.0.0.2:9876")
    found = load_config(config_file(tmp_path), defaults=default_settings()).config
    assert found.namesrv == ("10.0.0.1:9876", "10.0.0.2:9876")
    found = load_config(config_file(tmp_path, namesrvAddr="10.0.0.3:9876"), defaults=default_settings()).config
    assert found.namesrv == ("10.0.0.3:9876",)


def test_a_bad_value_stops_the_start_with_key_value_and_allowed_range(tmp_path: Path) -> None:
    reason = stopped(["-c", str(config_file(tmp_path, flushDiskType="SOMETIMES"))])
    assert "flushDiskType = 'SOMETIMES'" in reason
    assert "SYNC_FLUSH or ASYNC_FLUSH" in reason
    assert "missing.conf: cannot be read" in stopped(["-c", str(tmp_path / "missing.conf")])


def test_a_port_in_use_stops_the_start(tmp_path: Path) -> None:
    with socket.socket() as taken:
        taken.bind(("0.0.0.0", 0))
        taken.listen()
        port = taken.getsockname()[1]
        reason = stopped(["-c", str(config_file(tmp_path, listenPort=port))])
    assert f"port {port} (listenPort)" in reason
    assert "is in use: stop the process that uses it" in reason
    assert "\n" not in reason


def test_a_store_of_another_cluster_stops_the_start(tmp_path: Path) -> None:
    test_it_reports_ready_and_exits_with_status_0_on_sigterm(tmp_path)
    reason = stopped(["-c", str(config_file(tmp_path, brokerClusterName="Elsewhere"))])
    assert "Elsewhere" in reason
    assert "\n" not in reason


def test_a_store_in_use_stops_the_start(tmp_path: Path) -> None:
    command = [sys.executable, "-m", "broker", "-c", str(config_file(tmp_path))]
    process = subprocess.Popen(command, stdout=subprocess.PIPE, stderr=subprocess.DEVNULL, text=True)
    try:
        assert process.stdout is not None
        assert process.stdout.readline().startswith("The broker is ready")
        assert "in use by another process" in stopped(["-c", str(config_file(tmp_path))])
    finally:
        process.kill()
        process.communicate()


def test_missing_compiled_modules_are_logged_once(
    monkeypatch: pytest.MonkeyPatch, caplog: pytest.LogCaptureFixture
) -> None:
    monkeypatch.setattr("broker.__main__.COMPILED", False)
    warn_if_not_compiled()
    (record,) = caplog.records
    assert "install a C compiler and the Python headers" in record.message


def test_a_store_keeps_its_name_when_the_host_name_changes(tmp_path: Path, monkeypatch: pytest.MonkeyPatch) -> None:
    (store := tmp_path / "store").mkdir()
    (file := tmp_path / "broker.conf").write_text("")
    monkeypatch.setenv("HOME", str(tmp_path))

    def name_on(host: str) -> str:
        monkeypatch.setattr("socket.gethostname", lambda: host)
        return load_config(file, defaults=default_settings(), environment={}).config.broker_name

    assert name_on("first-container") == "first-container"
    (store / "identity").write_bytes(identity._pack(1, "DefaultCluster", "first-container"))
    assert name_on("second-container") == "first-container"
    file.write_text("brokerName=chosen")
    assert name_on("second-container") == "chosen"
