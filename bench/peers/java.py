"""The Kafka and RocketMQ servers and RocketMQ's clients, in the newest releases that are complete on Maven Central.

`python -m bench.peers.java` downloads them. Only that step needs a network.
"""

from __future__ import annotations

import shutil
import subprocess
import sys
from collections.abc import Mapping, Sequence
from pathlib import Path

from bench.peers.base import Unavailable

__all__ = ["VERSIONS", "java"]

VERSIONS = {
    "kafka": "4.4.0",
    "rocketmq": "5.5.0",
    "rocketmq-proxy": "5.5.0",
    "rocketmq-client": "5.5.0",
    "rocketmq-client-java": "5.2.2",
}
_ARTIFACTS: Mapping[str, Sequence[str]] = {
    "kafka": ["kafka_2.13"],
    "rocketmq": ["rocketmq-broker", "rocketmq-namesrv"],
    "rocketmq-proxy": ["rocketmq-proxy"],
    "rocketmq-client": ["rocketmq-client"],
    "rocketmq-client-java": ["rocketmq-client-java"],
}
_HOME = Path(__file__).resolve().parents[2] / ".bench" / "java"
_PLUGIN = "org.apache.maven.plugins:maven-dependency-plugin:3.8.1:build-classpath"
_FETCH_S = 900


def java(name: str, options: Sequence[str], *words: object) -> list[str]:
    """Return a `java` command line with the class path of `name`. Raise Unavailable if it cannot be downloaded."""
    return ["java", *options, "-cp", _classpath(name), *map(str, words)]


def _classpath(name: str) -> str:
    directory = _HOME / f"{name}-{VERSIONS[name]}"
    path = directory / "classpath.txt"
    if not path.exists():
        if shutil.which("mvn") is None or shutil.which("java") is None:
            raise Unavailable("java or mvn is not installed")
        directory.mkdir(parents=True, exist_ok=True)
        (directory / "pom.xml").write_text(_project(name))
        done = subprocess.run(
            ["mvn", "-B", "-q", _PLUGIN, "-Dmdep.outputFile=found.txt"],
            cwd=directory, capture_output=True, text=True, timeout=_FETCH_S,
        )  # fmt: skip
        if done.returncode != 0:
            raise Unavailable(f"Maven cannot download {name}: {' '.join(done.stdout.split())[:300]}")
        (directory / "found.txt").replace(path)
    return path.read_text().strip()


def _project(name: str) -> str:
    needs = "".join(
        f"<dependency><groupId>org.apache.{name.partition('-')[0]}</groupId><artifactId>{each}</artifactId>"
        f"<version>{VERSIONS[name]}</version></dependency>"
        for each in _ARTIFACTS[name]
    )
    return (
        '<project xmlns="http://maven.apache.org/POM/4.0.0"><modelVersion>4.0.0</modelVersion><groupId>bench</groupId>'
        f"<artifactId>{name}</artifactId><version>1</version><packaging>pom</packaging>"
        f"<dependencies>{needs}</dependencies></project>\n"
    )


if __name__ == "__main__":
    for each in VERSIONS:
        try:
            _classpath(each)
        except (Unavailable, subprocess.TimeoutExpired) as why:
            print(why, file=sys.stderr)
