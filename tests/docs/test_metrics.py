"""Every metric is documented, and alert rules use only metrics that exist."""

from __future__ import annotations

import re
from pathlib import Path

import pytest

from broker.server.metrics import Counters, counted

ROOT = Path(__file__).resolve().parents[2]
NAME = re.compile(r"\b(?:trimq|rocketmq)_\w+")


def exported() -> set[str]:
    source = "".join(path.read_text(encoding="utf-8") for path in (ROOT / "broker").rglob("*.py"))
    measured = re.findall(r'(?:Family|gauge|histogram)\(\s*"(\w+)"', source)
    assert len(measured) > 12
    return {family.name for family in counted(Counters())} | set(measured)


def asked_for(text: str) -> set[str]:
    """Rules refer to a histogram by its series' names."""
    known = exported()
    parts = {part: found for part in set(NAME.findall(text)) for found in [re.sub("_(bucket|sum|count)$", "", part)]}
    return {found if found in known else part for part, found in parts.items()}


def test_every_metric_is_explained() -> None:
    manual = (ROOT / "docs/reference/monitoring.md").read_text(encoding="utf-8")
    assert not [name for name in sorted(exported()) if f"`{name}`" not in manual]


@pytest.mark.parametrize("name", ["alerts.yml", "dashboard.json"])
def test_monitoring_rules_use_only_exported_metrics(name: str) -> None:
    rules = (ROOT / "deploy" / "monitoring" / name).read_text(encoding="utf-8")
    requested = asked_for(rules)
    assert len(requested) > 8
    assert requested <= exported()
