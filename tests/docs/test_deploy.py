"""The container files in `deploy/` are consistent with each other and with the program."""

from __future__ import annotations

import re
from pathlib import Path

import pytest
import yaml

from broker.config import load_config

DEPLOY = Path(__file__).resolve().parents[2] / "deploy"
KUBERNETES = DEPLOY / "kubernetes"


def test_each_pod_has_a_configuration_without_notices() -> None:
    (broker,) = [
        each for each in yaml.safe_load_all((KUBERNETES / "broker.yaml").read_text()) if each["kind"] == "StatefulSet"
    ]
    peers = set()
    for number in range(broker["spec"]["replicas"]):
        pod = f"{broker['metadata']['name']}-{number}"
        loaded = load_config(KUBERNETES / f"{pod}.conf", defaults={}, environment={})
        assert not loaded.notices
        config = loaded.config
        config.check()
        assert config.own_peer is not None
        assert config.own_peer.host == f"{pod}.{broker['spec']['serviceName']}"
        peers.add(config.peers)
    assert len(peers) == 1


def test_compose_names_what_the_configurations_name() -> None:
    services = yaml.safe_load((DEPLOY / "compose.yaml").read_text())["services"].values()
    names = {alias for each in services for alias in each["networks"]["default"]["aliases"]}
    config = load_config(KUBERNETES / "trimq-0.conf", defaults={}, environment={}).config
    reported = {address.partition(":")[0] for address in config.namesrv} | {peer.host for peer in config.peers}
    assert names == reported


def test_the_image_can_use_a_bucket() -> None:
    installs = re.findall(r"pip (?:wheel|install) .*", (DEPLOY / "Dockerfile").read_text())
    assert [("[s3]" in each) for each in installs] == [True, True]


@pytest.mark.parametrize("unit", ["systemd/trimq-broker@.service", "../trimq/deploy/trimq.service"])
def test_a_broker_under_systemd_can_write_to_a_tier_directory(unit: str) -> None:
    settings = dict(re.findall(r"(?m)^(\w+)=(.*)", (DEPLOY / unit).read_text()))
    assert settings["ProtectSystem"] != "strict"
    assert "DynamicUser" not in settings  # implies "strict", and a user id that may change
    assert settings["User"] == "trimq"
