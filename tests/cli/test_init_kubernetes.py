"""`trimq init --kubernetes`: the manifests agree with the configuration files that their pods get."""

import shutil
from contextlib import chdir
from pathlib import Path

import pytest
import yaml

import namesrv.config
from broker.config import load_config
from tests.cli.helpers.init import handshake, run
from trimq.deploy.files import metrics_address

IMAGE = "registry.example:5000/trimq@sha256:0123"


@pytest.fixture(scope="module")
def directory(tmp_path_factory):
    directory = tmp_path_factory.mktemp("pods") / "cluster"
    result = run("init", "--kubernetes", "2027", "--image", IMAGE, "--groups", 2, "--dir", directory)
    assert result.exit_code == 0, result.output
    return directory


def kustomization(directory):
    return yaml.safe_load((directory / "kustomization.yaml").read_text())


def objects(directory):
    files = kustomization(directory)["resources"]
    return {each["kind"]: each for name in files for each in yaml.safe_load_all((directory / name).read_text())}


def pod_specs(directory):
    found = objects(directory)
    templates = found["StatefulSet"], found["Deployment"], found["CronJob"]["spec"]["jobTemplate"]
    return [each["spec"]["template"]["spec"] for each in templates]


@pytest.mark.parametrize("pod", ["trimq-0", "trimq-1", "trimq-2"])
def test_every_container_of_a_node_starts_from_the_secret_and_is_probed(directory, pod, tmp_path):
    for entry in kustomization(directory)["secretGenerator"][0]["files"]:
        key, _, source = entry.rpartition("=")
        shutil.copy(directory / source, tmp_path / (key or Path(source).name))
    assert not (tmp_path / "ca.key").exists()
    host = f"{pod}.{objects(directory)['Service']['metadata']['name']}.{kustomization(directory)['namespace']}.svc"
    *brokers, name_server = pod_specs(directory)[0]["containers"]
    assert [each["name"] for each in brokers] == ["broker-a", "broker-b"]

    def file(container):
        return Path(container["command"][-1].replace("$(POD_NAME)", pod))

    def volume(container):
        return {each["name"]: each["mountPath"] for each in container["volumeMounts"]}["data"]

    with chdir(tmp_path):
        for container in brokers:
            loaded = load_config(file(container), environment={})
            broker = loaded.config
            assert not loaded.notices
            assert (broker.broker_name, broker.own_peer.host) == (container["name"], host)
            assert (broker.accounts_required, broker.peers_proven, broker.tls.required) == (True, True, True)
            assert Path(broker.store_dir).parent == Path(volume(container))
            probed = {container[f"{each}Probe"]["httpGet"]["port"] for each in ("startup", "liveness", "readiness")}
            assert [f"{host}:{port}" for port in probed] == [metrics_address(f"{host}:{broker.listen_port}")]
            handshake(broker.tls_trusted, broker.tls_certificate, broker.tls_key, host)
        names, notices = namesrv.config.read(file(name_server))
    assert not notices
    assert Path(names.kv_config_path).parent == Path(volume(name_server))
    client = dict(each.split("=") for each in kustomization(directory)["configMapGenerator"][0]["literals"])
    assert f"{host}:{names.listen_port}" in client["NAMESRV_ADDR"].split(";")


def test_every_container_has_the_image_and_a_memory_limit_and_no_privileges(directory):
    for spec in pod_specs(directory):
        assert spec["securityContext"]["runAsNonRoot"]
        for container in spec["containers"]:
            assert container["image"] == IMAGE
            assert container["resources"]["limits"]["memory"]
            assert container["securityContext"]["capabilities"] == {"drop": ["ALL"]}


def test_commands_log_in_as_the_admin_and_the_console_does_not(directory):
    admin = load_config(next(directory.glob("trimq-0.*/broker.conf")), environment={}).config.first_account
    assert (directory / "admin.env").read_text() == f"TRIMQ_USER={admin.user}\nTRIMQ_SECRET={admin.secret}\n"
    containers = [container for spec in pod_specs(directory) for container in spec["containers"]]
    login = {"secretRef": {"name": "trimq-admin"}}
    assert [each["name"] for each in containers if login in each.get("envFrom", ())] == ["admin", "backup"]


@pytest.mark.parametrize(
    "arguments",
    [
        [],
        ["--kubernetes", "mq"],
        ["a", "b", "c", "--image", "trimq"],
        ["a", "b", "c", "--kubernetes", "mq", "--image", "trimq"],
        ["--kubernetes", "mq", "--image", "trimq", "--processes", 1],
        *(["--kubernetes", name, "--image", "trimq"] for name in ("", "MQ", "a.b", "mq\n", "x" * 64)),
        *(["--kubernetes", "mq", "--image", name] for name in ("", "a b", "trimq\nhostNetwork: true")),
    ],
)
def test_invalid_arguments_are_refused_before_anything_is_written(arguments, tmp_path):
    assert run("init", *arguments, "--dir", tmp_path / "new").exit_code == 2
    assert not (tmp_path / "new").exists()
