"""The settings of a whole replica group, its feature level and its in-sync set, derived from ops 12, 14 and 15.

Settings are checked against an allowlist and a type when they are *written* (`check_setting`), and the table stores
them as strings. Request code 25 writes them, and `broker.cluster.live_config` puts them into effect.
"""

from __future__ import annotations

from collections.abc import Callable, Mapping, MutableMapping
from typing import Any

from broker.metadata.ops import InSyncPut

__all__ = ["ALLOWED", "SettingsTable", "check_setting"]


def _flag(text: str) -> bool:
    return text in ("true", "false")


def _percent(text: str) -> bool:
    return text.isascii() and text.isdigit() and 1 <= int(text) <= 100


def _count(text: str) -> bool:
    return text.isascii() and text.isdigit() and len(text) <= 18 and int(text) >= 1


def _word(text: str) -> bool:
    return len(text) <= 4_096 and text.isprintable()


ALLOWED: Mapping[str, Callable[[str], bool]] = {
    "autoCreateTopicEnable": _flag,
    "autoCreateSubscriptionGroup": _flag,
    "defaultTopicQueueNums": _count,
    "fileReservedTime": _count,
    "diskMaxUsedSpaceRatio": _percent,
    "clusterNamesrvAddr": _word,
    "maintenanceNode": _word,
}
"""The keys that can be changed at runtime, each with the validator for its values."""


def check_setting(key: str, value: str) -> None:
    """Raise `ValueError` unless the key can be changed at runtime and the value is valid."""
    test = ALLOWED.get(key)
    if test is None:
        raise ValueError(f"{key!r} cannot be changed at runtime; the keys that can are {', '.join(ALLOWED)}")
    if value and not test(value):
        raise ValueError(f"invalid value {value!r} for {key}")


class SettingsTable:
    """The settings by key, the feature level and the in-sync set."""

    __slots__ = ("values",)

    def __init__(self, values: MutableMapping[str, Any] | None = None) -> None:
        # Any: the settings are strings. The feature level and in-sync set have reserved keys, so one overlay serves
        # all.
        self.values: MutableMapping[str, Any] = {} if values is None else values

    def get(self, key: str) -> str | None:
        value: str | None = self.values.get("set " + key)
        return value

    def all(self) -> dict[str, str]:
        return {key[4:]: value for key, value in self.values.items() if key.startswith("set ")}

    @property
    def feature_level(self) -> int:
        """The current feature level. Ops above it may not be written yet."""
        level: int = self.values.get("feature", 1)
        return level

    @property
    def in_sync(self) -> InSyncPut | None:
        found: InSyncPut | None = self.values.get("in sync")
        return found

    def put(self, key: str, value: str) -> None:
        if value:
            self.values["set " + key] = value
        else:
            self.values.pop("set " + key, None)

    def raise_feature(self, level: int) -> None:
        self.values["feature"] = max(level, self.feature_level)

    def put_in_sync(self, in_sync: InSyncPut) -> None:
        self.values["in sync"] = in_sync

    def flat(self) -> dict[str, Any]:
        return {"values": self.all(), "feature": self.feature_level, "in_sync": self.in_sync}

    @staticmethod
    def encode(flat: Mapping[str, Any]) -> dict[str, Any]:
        in_sync = flat["in_sync"]
        return {**flat, "in_sync": None if in_sync is None else in_sync.fields()}

    def restore(self, data: Mapping[str, Any]) -> None:
        self.values.clear()
        for key, value in data["values"].items():
            self.put(key, value)
        self.raise_feature(data["feature"])
        if data["in_sync"] is not None:
            self.put_in_sync(InSyncPut.read(data["in_sync"]))
