"""The container files in `deploy/` are consistent with each other and with the program."""

from __future__ import annotations

import os
import re
import subprocess
import sys
from pathlib import Path

import pytest
import yaml

from broker.config import load_config
from trimq.cli import main, run
from trimq.cli.workers.pages import PAGES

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


def test_the_worker_files_use_valid_options_and_outwait_the_shutdown() -> None:
    unit = dict(re.findall(r"(?m)^(\w+)=(.*)", (DEPLOY / "workers/trimq-worker.service").read_text()))
    pod = yaml.safe_load((DEPLOY / "workers/deployment.yaml").read_text())["spec"]["template"]["spec"]
    (container,) = pod["containers"]
    for words, patience in (
        (unit["ExecStart"].split(), int(unit["TimeoutStopSec"])),
        (container["command"], pod["terminationGracePeriodSeconds"]),
    ):
        options = run.command.make_context("run", words[2:], **main.context_settings).params
        assert options["shutdown_timeout"] + 10 <= patience
    assert options["http"][1] == container["ports"][0]["containerPort"]
    assert {container[probe]["httpGet"]["path"] for probe in ("livenessProbe", "readinessProbe")} <= PAGES.keys()


@pytest.mark.parametrize("name", ["broker.yaml", "namesrv.yaml"])
def test_updates_and_evictions_take_one_pod_at_a_time(name: str) -> None:
    found = {each["kind"]: each["spec"] for each in yaml.safe_load_all((KUBERNETES / name).read_text())}
    assert found["StatefulSet"]["updateStrategy"] == {"type": "RollingUpdate", "rollingUpdate": {"maxUnavailable": 1}}
    assert found["PodDisruptionBudget"]["maxUnavailable"] == 1
    assert found["PodDisruptionBudget"]["selector"] == found["StatefulSet"]["selector"]


@pytest.mark.parametrize("name", ["trimq", "trimq-namesrv"])
def test_the_component_leaves_restarts_to_its_script(name: str) -> None:
    component = yaml.safe_load((KUBERNETES / "on-delete/kustomization.yaml").read_text())
    assert component["kind"] == "Component"
    (patch,) = component["patches"]
    assert patch["target"]["kind"] == "StatefulSet"
    assert re.fullmatch(patch["target"]["name"], name)
    strategy = {"type": "OnDelete", "rollingUpdate": None}
    assert yaml.safe_load(patch["patch"]) == [{"op": "replace", "path": "/spec/updateStrategy", "value": strategy}]


KUBECTL = """#!/bin/sh
case "$*" in
  *eviction*) pod=$(sed 's/.*"name":"\\([^"]*\\)".*/\\1/')
              if [ -s down ]; then echo "refused $pod" >>log; exit 1; fi
              echo "$pod" >down; rm "old/$pod"; echo "evicted $pod" >>log ;;
  *"get pods"*app=trimq,*) ls old ;;
  *"get pods"*) ;;
  *readyReplicas*) if [ -s down ]; then echo 2; else echo 3; fi ;;
  *"get statefulset"*) echo 3 ;;
  *) exit 2 ;;
esac
"""


@pytest.mark.skipif(sys.platform == "win32", reason="needs a POSIX shell")
def test_the_rollout_repeats_refused_evictions_until_every_pod_is_new_and_ready(tmp_path: Path) -> None:
    for name, text in {"kubectl": KUBECTL, "sleep": "#!/bin/sh\n: >down; echo ready >>log\n"}.items():
        (tmp_path / name).write_text(text)
        (tmp_path / name).chmod(0o700)
    (tmp_path / "old").mkdir()
    for pod in "ab":
        (tmp_path / "old" / pod).touch()
    environment = {"PATH": f"{tmp_path}{os.pathsep}{os.defpath}"}
    subprocess.run([KUBERNETES / "on-delete/rollout.sh", "mq"], cwd=tmp_path, env=environment, check=True)
    assert (tmp_path / "log").read_text().splitlines() == ["evicted a", "refused b", "ready", "evicted b", "ready"]
