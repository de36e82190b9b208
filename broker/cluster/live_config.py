"""The effective configuration: this replica's file, overridden by the settings of the replica group (op 12).

A few settings can be changed at run time (`updateBrokerConfig`). They are stored in the log, so they apply to all
replicas and survive failovers and restarts. Components that cache such a setting are updated here as soon as the entry
is applied.
"""

from __future__ import annotations

from dataclasses import replace

from broker.config import BrokerConfig, ConfigError, parse_settings
from broker.log.admission import Admission
from broker.log.metadata_ops import CreationRules
from broker.metadata.state import GroupState
from broker.replication.replicator import RaftReplicator
from broker.store.message_store import MessageStore

__all__ = ["LiveConfig", "creation_rules", "in_force"]

_FIELDS = {
    "autoCreateTopicEnable": "auto_create_topic",
    "autoCreateSubscriptionGroup": "auto_create_group",
    "defaultTopicQueueNums": "default_topic_queues",
    "fileReservedTime": "reserved_hours",
    "diskMaxUsedSpaceRatio": "disk_used_ratio",
    "clusterNamesrvAddr": "cluster_namesrv",
    "maintenanceNode": "maintenance_node",
}
"""Maps the keys of `metadata.settings.ALLOWED` to the fields of the configuration."""


def creation_rules(config: BrokerConfig) -> CreationRules:
    """Return the rules for auto-creating topics and consumer groups."""
    return CreationRules(
        auto_create_topic=config.auto_create_topic,
        auto_create_group=config.auto_create_group,
        default_queues=config.default_topic_queues,
    )


def in_force(config: BrokerConfig, state: GroupState) -> BrokerConfig:
    """Return this replica's configuration, overridden by the settings of its replica group."""
    held = state.settings.all()
    found = {field: check(key, held[key]) for key, field in _FIELDS.items() if key in held}
    changed = replace(config, **found)  # type: ignore[arg-type]  # each value comes from its key's parser
    # As in a file, the disk usage that deletes unexpired messages is never below the one that deletes expired ones.
    return replace(changed, disk_clean_ratio=max(changed.disk_clean_ratio, changed.disk_used_ratio))


class LiveConfig:
    """Applies the replica group's settings to the components of one replica."""

    def __init__(
        self,
        config: BrokerConfig,
        state: GroupState,
        store: MessageStore,
        admission: Admission,
        replicator: RaftReplicator,
    ) -> None:
        self._replicator = replicator
        self._config = config
        self._state = state
        self._store = store
        self._admission = admission
        self.now = self._config
        """The effective configuration."""
        self._state.on_settings.append(self.changed)
        self.changed()

    def value(self, key: str) -> object:
        """Return the effective value of a setting that can be changed at run time."""
        return getattr(self.now, _FIELDS[key])

    def changed(self) -> None:
        """Apply the replica group's settings after they have changed or been recovered."""
        self.now = in_force(self._config, self._state)
        self._admission.leader_term.config = replace(
            self._admission.leader_term.config, creation=creation_rules(self.now)
        )
        self._store.config = replace(self._store.config, retention=self.now.retention)
        self._replicator.avoided = self.now.maintenance_node


def check(key: str, value: str) -> object:
    """Parse the value of a setting. Raises `ConfigError` with the key, the value and the allowed range."""
    if key not in _FIELDS:
        raise ConfigError(
            f"{key} cannot be changed at run time: edit the configuration file and restart (changeable at run "
            f"time: {', '.join(_FIELDS)})"
        )
    return getattr(parse_settings({key: value}).config, _FIELDS[key])
