"""Keeps the names of the cluster's other replica groups in the log.

A name server forgets a replica group that is down when it restarts. Leaders name these groups in their registrations,
so that tools, and a group that has been recovered, still know that the cluster is incomplete.
"""

from __future__ import annotations

from contextlib import suppress

from broker.config import BrokerConfig
from broker.log.admission import Admission
from broker.metadata.row_kinds import OTHER_GROUPS
from broker.replication.base import NotLeading, Overloaded
from trimq.wire.body.route import ClusterInfo

__all__ = ["forget_other", "remember_groups"]


def forget_other(admission: Admission, name: str) -> None:
    """Drop a group now, if this replica leads. A name server that starts before the next poll would expect it."""
    with suppress(NotLeading, Overloaded):
        if name in (known := admission.view.tables.rows.single(OTHER_GROUPS) or {}):
            admission.put_ops([OTHER_GROUPS.put({each: known[each] for each in known if each != name})])


def remember_groups(config: BrokerConfig, admission: Admission, info: ClusterInfo) -> None:
    """Add the groups that a name server lists, and drop the removed ones. Raises `NotLeading`."""
    if not isinstance(info.removedGroups, list):
        return  # this name server could never make us forget one
    known = admission.view.tables.rows.single(OTHER_GROUPS) or {}
    wanted = {name: address for name, address in known.items() if name not in info.removedGroups}
    for name, broker in sorted((info.missing | info.brokerAddrTable).items()):
        if broker.cluster != config.cluster_name or name == config.broker_name:
            wanted.pop(name, None)
        elif broker.brokerAddrs and wanted.get(name) not in broker.brokerAddrs.values():
            wanted[name] = min(broker.brokerAddrs.values())
    if wanted != known:
        with suppress(Overloaded):  # the next poll tries again
            admission.put_ops([OTHER_GROUPS.put(wanted)])
