"""Bodies of routes and clusters: a topic's route (105), all brokers (106), topics (206), key-value tables (219, 28)."""

# ruff: noqa: RUF012  (msgspec gives each value a default list or dict of its own)
from __future__ import annotations

from trimq.message.names import LOGICAL_GROUP
from trimq.wire.body.base import I32, I64, UNSET, Body, Optional

__all__ = [
    "GLOBAL_SCOPE",
    "BrokerData",
    "BrokerMemberGroup",
    "BrokerMemberGroupResponse",
    "ClusterInfo",
    "DataVersion",
    "KVTable",
    "MappingDetail",
    "MappingInfo",
    "MappingItem",
    "MissingQueues",
    "QueueData",
    "TopicList",
    "TopicRouteData",
]

GLOBAL_SCOPE = "__global__"


class DataVersion(Body, frozen=True, kw_only=True):
    """The version of a broker's tables. Versions are equal only if all three fields are. 4.9 has no `stateVersion`."""

    counter: I64 = 0
    stateVersion: I64 = 0
    """A trimq extension: the term (epoch) of the replica group."""
    timestamp: I64 = 0


class BrokerData(Body, frozen=True, kw_only=True):
    """The addresses of one replica group, as `ip:port` by broker id. Id 0 is the leader."""

    brokerAddrs: dict[int, str] = {}
    brokerName: str
    cluster: str = ""
    enableActingMaster: Optional[bool] = UNSET
    zoneName: Optional[str] = UNSET
    rivalAddrs: Optional[list[str]] = UNSET
    """trimq extension, for code 106 with `missing`: the connected brokers whose broker id another one has taken."""
    lostLog: Optional[bool] = UNSET
    """trimq extension, for the same request: whether its log has replaced an earlier, unrelated one."""
    downMs: Optional[int] = UNSET
    """trimq extension, in `missingGroups`: for how long the name server has known that it is down."""


class QueueData(Body, frozen=True, kw_only=True):
    """The queues that one replica group has for a topic."""

    brokerName: str
    perm: I32
    readQueueNums: I32
    topicSysFlag: I32 = 0
    writeQueueNums: I32


class MissingQueues(Body, frozen=True, kw_only=True):
    """The writable queues of a replica group that is down. Their order keys wait for it, for at most `waitMs`."""

    brokerName: str
    writeQueueNums: I32
    """0 if the name server does not know the group's topics, because it has restarted since."""
    waitMs: I32


class MappingInfo(Body, frozen=True, kw_only=True):
    """The logical queues of a topic that one replica group owns (Java: TopicQueueMappingInfo)."""

    bname: str
    currIdMap: dict[int, int] = {}
    """Maps each logical queue to the physical queue that receives its new messages."""
    dirty: bool = False
    epoch: I64 = 0
    scope: str = GLOBAL_SCOPE
    topic: str
    totalQueues: I32


class MappingItem(Body, frozen=True, kw_only=True):
    """One physical queue in the chain of a logical queue (Java: LogicQueueMappingItem)."""

    bname: str
    endOffset: I64 = -1
    gen: I32 = 0
    logicOffset: I64 = 0
    queueId: I32 = 0
    startOffset: I64 = 0
    timeOfEnd: I64 = -1
    timeOfStart: I64 = -1


class MappingDetail(MappingInfo, frozen=True, kw_only=True):
    """The request of 513: `MappingInfo` plus the mapping items of each queue, oldest first."""

    hostedQueues: dict[int, list[MappingItem]] = {}


class TopicRouteData(Body, frozen=True, kw_only=True):
    brokerDatas: list[BrokerData] = []
    downGroups: Optional[list[str]] = UNSET
    """A trimq extension: the replica groups that are down and may have the topic."""
    filterServerTable: dict[str, list[str]] = {}
    fromDirectory: Optional[bool] = UNSET
    """A trimq extension: the replica groups with missing queues get the topic from the directory, not from a send."""
    isRecorded: Optional[bool] = UNSET
    """A trimq extension: the directory has named the topic's replica groups, so none is still to appear."""
    listsDown: Optional[bool] = UNSET
    """A trimq extension: the name server has run for long enough to name every group that has just gone down."""
    missingQueues: Optional[list[MissingQueues]] = UNSET
    """A trimq extension, sent only to trimq's clients and brokers."""
    orderTopicConf: Optional[str] = UNSET
    queueDatas: list[QueueData] = []
    topicQueueMappingByBroker: Optional[dict[str, MappingInfo]] = UNSET
    vacatedQueues: Optional[list[MissingQueues]] = UNSET
    """Like `missingQueues`, once their keys have stopped waiting. They stay in the key map."""

    @property
    def logical_queues(self) -> int:
        """The number of logical queues, or 0 for a plain topic."""
        return max((info.totalQueues for info in (self.topicQueueMappingByBroker or {}).values()), default=0)

    def disguised_groups(self) -> list[str]:
        """Return the replica groups that have the topic, if this route presents logical queues as plain ones."""
        disguised = any(each.brokerName == LOGICAL_GROUP for each in self.queueDatas)
        names = {each.brokerName for each in self.brokerDatas} - {each.brokerName for each in self.queueDatas}
        return sorted(names) if disguised else []

    def owners(self) -> dict[int, str]:
        """Return the owner of each logical queue. Queues that are moving, or whose owner is down, are omitted."""
        infos = sorted((self.topicQueueMappingByBroker or {}).values(), key=lambda info: info.epoch)
        return {queue: info.bname for info in infos for queue in info.currIdMap}


class ClusterInfo(Body, frozen=True, kw_only=True):
    brokerAddrTable: dict[str, BrokerData] = {}
    clusterAddrTable: dict[str, list[str]] = {}
    """The broker names of each cluster."""
    isStarting: Optional[bool] = UNSET
    """A trimq extension, with the next: the name server has just started, and no leader has registered yet."""
    missingGroups: Optional[list[BrokerData]] = UNSET
    """A trimq extension, sent on request: replica groups that were registered but have no live replica."""
    removedGroups: Optional[list[str]] = UNSET
    """Also sent on request: replica groups that have been removed for good since the name server started."""

    @property
    def missing(self) -> dict[str, BrokerData]:
        """`missingGroups` by name."""
        return {group.brokerName: group for group in self.missingGroups or ()}

    @property
    def leader_count(self) -> int:
        """The number of replica groups with a leader. Of two name servers, the one that knows more is preferred."""
        return sum(0 in group.brokerAddrs for group in self.brokerAddrTable.values())

    @property
    def is_complete(self) -> bool:
        """Whether every known replica group has a leader. If not, the name server may be cut off from some brokers."""
        return 0 < self.leader_count == len(self.brokerAddrTable) + len(self.missing)

    @property
    def knows_outages(self) -> bool:
        """Whether the name server lists the groups that are down. After a restart, it learns them from a leader."""
        return self.leader_count > 0 and isinstance(self.removedGroups, list)

    def is_gone(self, group: str) -> bool:
        """Return whether a replica group is known to be neither running nor down."""
        return self.knows_outages and group not in self.brokerAddrTable and group not in self.missing


class TopicList(Body, frozen=True, kw_only=True):
    brokerAddr: Optional[str] = UNSET
    topicList: list[str] = []


class KVTable(Body, frozen=True, kw_only=True):
    table: dict[str, str] = {}


class BrokerMemberGroup(Body, frozen=True, kw_only=True):
    brokerAddrs: dict[int, str] = {}
    brokerName: str
    cluster: str = ""


class BrokerMemberGroupResponse(Body, frozen=True, kw_only=True):
    brokerMemberGroup: BrokerMemberGroup
