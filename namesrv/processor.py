"""The name server's request handlers, each a short function from a request to a response.

All handlers are synchronous, so a change is visible to the next query on any connection. Only key-value changes wait
for the disk, and the server's writer task responds to them. A bad request affects only itself: an invalid header or
body gets code 1 with the reason, and an unknown request code gets code 3. No request can change the name server's own
configuration. In RocketMQ such requests twice allowed remote code execution, so code 318 is refused.

**Requests.** This module defines the headers that only a name server reads; the others are in
`trimq.wire.headers.route`. Data from brokers is validated here, before it reaches the route table. A name that cannot
be encoded as UTF-8 or contains control characters is refused, because it would appear in every client's topic list.
Addresses are not validated further, because a name server cannot judge which addresses clients can reach.

**Responses.** `trimq.wire.body` writes the tables as compact JSON with quoted keys. The Go client splits `brokerAddrs`
as text, other clients parse strictly, and Java accepts this as well as its own unquoted form.
"""

from __future__ import annotations

import logging
import math
from collections.abc import Callable, Iterable, Mapping
from dataclasses import dataclass, field

from msgspec import structs

from namesrv.cluster_alias import is_aliased, resolve, with_alias
from namesrv.config import NamesrvConfig, to_properties
from namesrv.kv_config import ORDER_TOPIC_CONFIG, KVConfig
from namesrv.recoveries import Recoveries
from namesrv.route_info import (
    HEARTBEAT_LIMIT_S,
    BrokerGroup,
    BrokerRegistration,
    DataVersion,
    MissingGroup,
    RouteTable,
    TableFull,
    TopicQueues,
    TopicRoute,
)
from trimq.errors import ProtocolError
from trimq.message.keys import KEYED_S, keys_wait, takes_keys
from trimq.message.names import LOGICAL_GROUP
from trimq.message.permissions import PERM_WRITE
from trimq.remoting.listening import host_of, is_local, remote_advice
from trimq.wire.body.base import UNSET, decode_body
from trimq.wire.body.registration import RegisterBrokerBody
from trimq.wire.body.route import (
    BrokerData,
    BrokerMemberGroup,
    BrokerMemberGroupResponse,
    ClusterInfo,
    KVTable,
    MissingQueues,
    QueueData,
    TopicList,
    TopicRouteData,
)
from trimq.wire.codes import RequestCode, ResponseCode, code_name
from trimq.wire.command import Command, response_to
from trimq.wire.headers.base import I64, Header
from trimq.wire.headers.route import (
    ClusterInfoHeader,
    DeleteKVHeader,
    GetKVHeader,
    GetKVListHeader,
    GetKVResponse,
    GetRouteHeader,
    PutKVHeader,
    QueryDataVersionHeader,
    QueryDataVersionResponse,
    Recovery,
    RegisterBrokerHeader,
    RegisterBrokerResponse,
    UnregisterBrokerHeader,
)
from trimq.wire.paging import Page
from trimq.wire.reasons import Reason
from trimq.wire.signature import ACCESS_KEY, is_signed

__all__ = [
    "BrokerHeartbeatHeader",
    "BrokerNameHeader",
    "ClusterHeader",
    "CountAdded",
    "CountWiped",
    "DeleteTopicHeader",
    "KVChange",
    "MemberGroupHeader",
    "NamesrvRequest",
    "Processor",
    "TopicHeader",
    "checked",
    "cluster_info",
    "member_group",
    "read_data_version",
    "read_registration",
    "read_topic_queues",
    "route",
]


log = logging.getLogger(__name__)

_NAMESPACE_V2 = (
    "a remoting client's namespaceV2 does not keep its topics and consumer groups apart:"
    " set its namespace instead, which prefixes their names"
)

NAME_MAX = 255
BROKER_ID_MAX = 2**31
QUEUES_MAX = 65_536
START_S = 2.0
"""Running brokers register within this time, since they try every second."""
HEARTBEAT_MAX_S = 86_400.0


class BrokerHeartbeatHeader(Header, frozen=True, kw_only=True):
    """Code 904."""

    cluster_name: str = ""
    broker_name: str
    broker_addr: str
    heartbeat_timeout_mills: I64 | None = None
    """The misspelling is part of the wire format."""


class MemberGroupHeader(Header, frozen=True, kw_only=True):
    """Code 901."""

    cluster_name: str = ""
    broker_name: str


class BrokerNameHeader(Header, frozen=True, kw_only=True):
    """Codes 205, 327 and 9035."""

    broker_name: str


class CountWiped(Header, frozen=True, kw_only=True):
    wipe_topic_count: int


class CountAdded(Header, frozen=True, kw_only=True):
    add_topic_count: int


class DeleteTopicHeader(Header, frozen=True, kw_only=True):
    """Code 216. Without a cluster, the topic is deleted from all clusters."""

    topic: str
    cluster_name: str = ""


class ClusterHeader(Header, frozen=True, kw_only=True):
    """Code 224."""

    cluster: str


class TopicHeader(Header, frozen=True, kw_only=True):
    """Code 217."""

    topic: str
    data_version: str = ""
    """trimq extension: the version of the broker's topic table that includes this change."""
    key_map: str = ""
    """trimq extension: `TopicConfig.keyMap`, as JSON."""
    spreads_by_sends: bool = False
    """trimq extension: `TopicConfig.spreadsBySends`."""


def _group(group: BrokerGroup) -> BrokerData:
    return BrokerData(
        brokerAddrs=group.addrs(),
        brokerName=group.name,
        cluster=group.cluster,
        enableActingMaster=UNSET if group.acting_master is None else group.acting_master,
        zoneName=group.zone or UNSET,
    )


def route(
    found: TopicRoute, order_conf: str | None = None, *, as_plain: RouteTable | None = None, lists_down: bool = False
) -> bytes:
    """Return the response body for code 105. Pass the table as `as_plain` if the client lacks logical queues."""
    mappings = {name: queues.mapping for name, queues in found.queues if queues.mapping is not None}
    data = TopicRouteData(
        brokerDatas=[_group(group) for group in found.groups],
        isRecorded=any(queues.key_map for _, queues in found.queues) or UNSET,
        listsDown=lists_down or UNSET,
        queueDatas=[
            QueueData(
                brokerName=name,
                perm=queues.perm,
                readQueueNums=queues.read_queues,
                topicSysFlag=queues.sys_flag,
                writeQueueNums=queues.write_queues,
            )
            for name, queues in found.queues
        ],
        orderTopicConf=UNSET if order_conf is None or mappings else order_conf,
        topicQueueMappingByBroker=mappings or UNSET,
    )
    return (_as_plain(data, as_plain.logical_topics()) if mappings and as_plain is not None else data).to_json()


def _with_down_groups(data: TopicRouteData, table: RouteTable, topic: str, now: float) -> TopicRouteData:
    if any(each.brokerName == LOGICAL_GROUP for each in data.queueDatas):
        return data  # `_as_plain` has listed all its queues
    missing, running = _missing_queues(table, topic, now), table.route(topic)
    is_given = running is not None and any(each.key_map and not each.spreads_by_sends for _, each in running.queues)
    return structs.replace(
        data,
        downGroups=[group.name for group in table.missing(topic)] or UNSET,
        fromDirectory=bool(missing and is_given) or UNSET,
        missingQueues=[each for each in missing if each.waitMs] or UNSET,
        vacatedQueues=[each for each in missing if not each.waitMs] or UNSET,
    )


def _missing_queues(table: RouteTable, topic: str, now: float) -> list[MissingQueues]:
    """Return the queues that have left a topic's route, but not its key map, each with the time that its keys wait."""
    running = table.route(topic)
    is_pinned = running is not None and any(keys_wait(queues.sys_flag) for _, queues in running.queues)
    found, recorded = [], table.key_map(topic)
    retired = [group for group in table.retired(topic) if now < group.since + KEYED_S]  # `expire` may be late
    for group in (*table.missing(topic), *retired):
        wait_ms = max(0, round((KEYED_S + (0 if is_pinned else group.since - now)) * 1000))
        queues, count = group.topics.get(topic), recorded.pop(group.name, None)
        if queues is not None:
            perm = queues.perm & ~(PERM_WRITE if group.wiped else 0)
            count = (queues.write_queues if count is None else count) if takes_keys(perm, queues.sys_flag) else 0
        if count or (count is None and wait_ms):
            found.append(MissingQueues(brokerName=group.name, writeQueueNums=count or 0, waitMs=wait_ms))
    routed = dict(running.queues) if running is not None else {}
    # These are about to register the topic.
    return found + [
        MissingQueues(brokerName=name, writeQueueNums=count, waitMs=round(KEYED_S * 1000))
        for name, count in recorded.items()
        if count and name not in routed
    ]


def _as_plain(data: TopicRouteData, topics: Mapping[str, int]) -> TopicRouteData:
    """Present logical queues as the plain queues of one broker name, served by a group that forwards requests.

    A client keeps one address per broker name for all topics, so the group with the most logical `topics` is chosen.

    These clients retry a send only on another broker name. So producers see the same queues under two more names, which
    point to the group's other replicas. A key still maps to the same queue, because `hash % (3 * count) % count` equals
    `hash % count`.
    """
    mappings = data.topicQueueMappingByBroker or {}
    front = max(
        (each for each in data.brokerDatas if each.brokerName in mappings),
        key=lambda each: (
            topics[each.brokerName],
            0 in each.brokerAddrs,
            len(mappings[each.brokerName].currIdMap),
        ),
    )
    perm = next(each.perm for each in data.queueDatas if each.brokerName == front.brokerName)
    count = data.logical_queues
    replicas = [address for _, address in sorted(front.brokerAddrs.items())]
    brokers = [
        BrokerData(brokerAddrs={0: replicas[0], **front.brokerAddrs}, brokerName=LOGICAL_GROUP, cluster=front.cluster)
    ]
    queues = [QueueData(brokerName=LOGICAL_GROUP, perm=perm, readQueueNums=count, writeQueueNums=count)]
    for number in (1, 2):
        name, address = f"{LOGICAL_GROUP}{number}", replicas[number % len(replicas)]
        brokers.append(BrokerData(brokerAddrs={0: address}, brokerName=name, cluster=front.cluster))
        queues.append(QueueData(brokerName=name, perm=perm & PERM_WRITE, readQueueNums=0, writeQueueNums=count))
    return TopicRouteData(brokerDatas=[*brokers, *data.brokerDatas], queueDatas=queues)


def cluster_info(
    groups: Iterable[BrokerGroup],
    missing: Iterable[MissingGroup] = (),
    removed: list[str] | None = None,
    *,
    lost_log: Callable[[str], bool] | None = None,
    is_starting: bool = False,
    now: float = 0.0,
) -> bytes:
    """Return the response body for code 106. With `lost_log`, it has trimq's details of each group."""
    brokers: dict[str, BrokerData] = {}
    clusters: dict[str, list[str]] = {}
    for group in groups:
        brokers[group.name] = _group(group)
        if lost_log is not None:
            brokers[group.name] = structs.replace(
                brokers[group.name], rivalAddrs=sorted(group.rivals) or UNSET, lostLog=lost_log(group.name) or UNSET
            )
        clusters.setdefault(group.cluster, []).append(group.name)
    gone = [
        BrokerData(
            brokerAddrs=dict(each.addrs),
            brokerName=each.name,
            cluster=each.cluster,
            rivalAddrs=sorted(each.refused) or UNSET,
            downMs=round(1000 * (now - each.since)),
        )
        for each in missing
    ]
    return ClusterInfo(
        brokerAddrTable=brokers,
        clusterAddrTable=clusters,
        isStarting=is_starting or UNSET,
        missingGroups=gone or UNSET,
        removedGroups=UNSET if removed is None else removed,
    ).to_json()


def member_group(cluster: str, name: str, group: BrokerGroup | None) -> bytes:
    """Return the response body for code 901, which lists no members if the name is unknown."""
    members = BrokerMemberGroup(brokerAddrs=group.addrs() if group else {}, brokerName=name, cluster=cluster)
    return BrokerMemberGroupResponse(brokerMemberGroup=members).to_json()


def checked(text: str, what: str, longest: int = NAME_MAX) -> str:
    """Return `text` if it is non-empty, printable and not too long. Otherwise raise `ProtocolError`, naming `what`."""
    if not text or len(text) > longest or not text.isprintable():
        raise ProtocolError(f"{what} must be 1 to {longest} printable characters, got {text[:80]!r}")
    return text


def _other_groups(command: Command) -> dict[str, str]:
    """Return the other replica groups that a registration names, with their addresses. Raises `ProtocolError`."""
    named = decode_body(command.ext.get("otherGroups", "{}").encode(), dict[str, str])
    return {checked(name, "brokerName"): checked(addr, "brokerAddr") for name, addr in named.items()}


def _key_map(shares: Mapping[str, int]) -> tuple[tuple[str, int], ...]:
    return tuple((checked(name, "brokerName"), min(max(0, count), QUEUES_MAX)) for name, count in shares.items())


def read_registration(header: RegisterBrokerHeader, command: Command, *, whole: bool) -> BrokerRegistration:
    """Decode a REGISTER_BROKER request. Raises `ProtocolError`.

    With `whole`, every topic table counts as complete. Otherwise the sender must mark it with the ext field
    `full=true`, a trimq extension.
    """
    if not 0 <= header.broker_id <= BROKER_ID_MAX:
        raise ProtocolError(f"brokerId must be between 0 and {BROKER_ID_MAX}, got {header.broker_id}")
    body = RegisterBrokerBody.read(command.body, compressed=header.compressed, crc32=header.body_crc32)
    table = body.topicConfigSerializeWrapper
    mappings = table.topicQueueMappingInfoMap or {}
    topics = {
        checked(name, "topic"): TopicQueues(
            max(0, config.readQueueNums),
            max(0, config.writeQueueNums),
            config.perm,
            config.topicSysFlag,
            mappings.get(name),
            _key_map(config.keyMap or {}),
            config.spreadsBySends is True,
        )
        for name, config in table.topicConfigTable.items()
    }
    millis, page = header.heartbeat_timeout_millis, command.ext.get("page")
    full = whole or command.ext.get("full") in ("1", "true")
    return BrokerRegistration(
        cluster=checked(header.cluster_name, "clusterName"),
        broker_name=checked(header.broker_name, "brokerName"),
        addr=checked(header.broker_addr, "brokerAddr"),
        broker_id=header.broker_id,
        ha_addr=checked(header.ha_server_addr, "haServerAddr") if header.ha_server_addr else "",
        version=table.dataVersion,
        topics=topics if command.body.strip() else None,
        full=full if page is None else page == "table",
        paged=page is not None,
        after=command.ext.get("after", ""),
        through=command.ext.get("through", ""),
        deleted=body.deletedTopics or (),
        heartbeat_s=min(millis / 1000, HEARTBEAT_MAX_S) if millis is not None and millis > 0 else HEARTBEAT_LIMIT_S,
        acting_master=header.enable_acting_master,
        lineage=Recovery.from_ext(command.ext).lineage,
        zone=checked(zone, "__ZONE_NAME") if (zone := command.ext.get("__ZONE_NAME", "")) else "",
    )


def read_data_version(body: bytes) -> DataVersion:
    """Decode the body of QUERY_DATA_VERSION. Raises `ProtocolError`."""
    return DataVersion.from_json(body) if body.strip() else DataVersion()


def read_topic_queues(header: TopicHeader, body: bytes) -> list[tuple[str, TopicQueues]]:
    """Decode the body of REGISTER_TOPIC_IN_NAMESRV. Raises `ProtocolError`."""
    keys = _key_map(decode_body(header.key_map.encode(), dict[str, int])) if header.key_map else ()
    return [
        (
            each.brokerName,
            TopicQueues(
                max(0, each.readQueueNums),
                max(0, each.writeQueueNums),
                each.perm,
                each.topicSysFlag,
                key_map=keys,
                spreads_by_sends=header.spreads_by_sends,
            ),
        )
        for each in TopicRouteData.from_json(body).queueDatas
    ]


@dataclass(frozen=True, slots=True)
class NamesrvRequest:
    """A decoded request and its origin."""

    command: Command
    conn_id: int
    peer: str
    now: float
    """The current time in seconds, on the clock that is used for expiry."""
    local: str = ""
    """The local address to which the peer connected."""


@dataclass(frozen=True, slots=True)
class KVChange:
    """A key-value change that must be durable before the response is sent. A `value` of None removes the key."""

    namespace: str
    key: str
    value: str | None


Response = bytes | KVChange


@dataclass(slots=True)
class Processor:
    """The name server's state and request handlers."""

    config: NamesrvConfig
    table: RouteTable = field(default_factory=RouteTable)
    kv: KVConfig = field(default_factory=KVConfig)
    """Replaced as a whole by `change_kv`."""
    _routes: dict[tuple[str, bool, bool], bytes] = field(default_factory=dict)
    """Cache of encoded routes, valid while the table's generation equals `_routes_of`."""
    _routes_of: int = -1
    _recoveries: Recoveries = field(default_factory=Recoveries)
    _with_accounts: dict[tuple[str, str], str] = field(default_factory=dict)
    """(Broker name, address) → cluster, of the replicas that registered as having accounts."""
    _warned_of_namespace: bool = False
    _first_request_at: float = math.inf

    def change_kv(self, kv: KVConfig) -> None:
        self.kv = kv
        self._routes.clear()

    def process(self, request: NamesrvRequest) -> Response:
        """Handle one request. Invalid content gets an error response and never raises."""
        self._first_request_at = min(self._first_request_at, request.now)
        command = request.command
        handler = _HANDLERS.get(command.code)
        if handler is None:
            return response_to(
                command, ResponseCode.REQUEST_CODE_NOT_SUPPORTED, remark=f" request type {command.code} not supported"
            )
        if command.code in _OF_BROKERS and not self._is_authenticated(command):
            log.warning(
                "broker authentication failed", extra={"peer": request.peer, "request": code_name(command.code)}
            )
            remark = "the request is not signed with this name server's innerClientAuthenticationCredentials"
            return response_to(command, ResponseCode.NO_PERMISSION, remark=remark)
        if command.code in _LOCAL_ONLY and not self._may_change(request):
            return self._refuse_remote(request)
        try:
            return handler(self, request)
        except ProtocolError as error:
            log.warning("bad request", extra={"peer": request.peer, "code": command.code, "error": error.message})
            return response_to(command, ResponseCode.SYSTEM_ERROR, remark=error.message)
        except TableFull as error:
            log.warning("registration refused", extra={"peer": request.peer, "error": str(error)})
            return response_to(command, ResponseCode.SYSTEM_ERROR, remark=str(error))
        except Exception:
            log.exception("request failed", extra={"peer": request.peer, "code": command.code})
            return response_to(
                command, ResponseCode.SYSTEM_ERROR, remark="internal error in the name server: see its log"
            )

    def _is_authenticated(self, command: Command) -> bool:
        """Return whether the request is signed with the brokers' credentials, or True if none are configured."""
        known = self.config.inner_client_authentication_credentials
        if known is None:
            return True
        return command.ext.get(ACCESS_KEY) == known.user and is_signed(known.secret, command.ext, command.body)

    def _may_change(self, request: NamesrvRequest) -> bool:
        is_forgetting = request.command.code == RequestCode.FORGET_GROUP  # a broker passes it on for an admin
        if (
            is_forgetting
            and self.config.inner_client_authentication_credentials
            and self._is_authenticated(request.command)
        ):
            return True
        allowed = self.config.admin_allow_from
        return is_local(request.peer, request.local, allowed.split(";") if allowed else ())

    @staticmethod
    def _refuse_remote(request: NamesrvRequest) -> bytes:
        name = code_name(request.command.code)
        log.warning("administration refused", extra={"peer": request.peer, "request": name})
        remark = (
            f"{name} from {host_of(request.peer)} is refused: it changes routes or settings, which is allowed "
            f"only from the name server's host; {remote_advice(request.local)}, or add your address to adminAllowFrom"
        )
        return response_to(request.command, ResponseCode.NO_PERMISSION, ext=Reason.HOST_NOT_ALLOWED.ext, remark=remark)

    # -- brokers -------------------------------------------------------------------------------------------------

    def register(self, request: NamesrvRequest) -> bytes:
        command = request.command
        header = RegisterBrokerHeader.from_ext(command.ext)
        whole = self.config.delete_topic_with_broker_registration
        registration = read_registration(header, command, whole=whole)
        others = _other_groups(command)
        members = decode_body(command.ext.get("members", "[]").encode(), set[str])
        before, own = self.table.group(header.broker_name), Recovery.from_ext(command.ext)
        if self._recoveries.predates(header.broker_name, own):
            remark = f"{header.broker_name} was recovered without the store of {header.broker_addr}"
            return response_to(command, ResponseCode.SYSTEM_ERROR, ext=self._news_for(command), remark=remark)
        addrs_before = before.addrs() if before else {}
        result = self.table.register(registration, conn_id=request.conn_id, now=request.now)
        who = {"broker": header.broker_name, "id": header.broker_id, "addr": header.broker_addr}
        if not result.accepted:
            log.warning("registration refused", extra={**who, "peer": request.peer, "reason": result.reason})
            ext = {"outranked": "true"} if result.is_outranked else {}
            return response_to(command, ResponseCode.SYSTEM_ERROR, ext=ext, remark=result.reason)
        self._recoveries.note(header.broker_name, own)
        for name, addr in others.items():
            self.table.expect(name, header.cluster_name, addr, now=request.now, is_member=name in members)
        group = self.table.group(header.broker_name)
        if group is not None and group.addrs() != addrs_before:
            log.info("broker registered", extra={**who, "state_version": registration.version.stateVersion})
        self._with_accounts.pop((header.broker_name, header.broker_addr), None)
        if command.ext.get("accounts") == "true":
            self._with_accounts[header.broker_name, header.broker_addr] = header.cluster_name
        response = RegisterBrokerResponse(ha_server_addr=result.ha_addr, master_addr=result.master_addr)
        body = b""
        if self.config.return_order_topic_config_to_broker:
            order = self.kv.namespace(ORDER_TOPIC_CONFIG)
            body = KVTable(table=order).to_json() if order else b""
        return response_to(command, ResponseCode.SUCCESS, ext=response.to_ext() | self._news_for(command), body=body)

    def _news_for(self, command: Command) -> dict[str, str]:
        """Return the response fields that tell a broker about its cluster and its replica group."""
        return self._accounts_of(command) | self._recoveries.ext_of(command.ext.get("brokerName", ""))

    def _accounts_of(self, command: Command) -> dict[str, str]:
        """Return the response field that shows whether any registered replica of the broker's cluster has accounts."""
        for (name, addr), cluster in list(self._with_accounts.items()):
            group = self.table.group(name)
            if group is None or addr not in group.addrs().values():
                del self._with_accounts[name, addr]
            elif cluster == command.ext.get("clusterName"):
                return {"accounts": "true"}
        return {}

    def unregister(self, request: NamesrvRequest) -> bytes:
        header = UnregisterBrokerHeader.from_ext(request.command.ext)
        work = request.command.ext.get("work", "none")  # for brokers that cannot check, read-only means drained
        group = self.table.group(header.broker_name)
        if work == "unchecked" and group and group.last_leader == header.broker_addr and self.table.is_closed(group):
            return response_to(request.command, ResponseCode.SUCCESS, ext={"checkWork": "true"})
        if self.table.unregister(header.broker_name, header.broker_addr, now=request.now, has_work=work != "none"):
            log.info("broker unregistered", extra={"broker": header.broker_name, "addr": header.broker_addr})
        return response_to(request.command, ResponseCode.SUCCESS, ext=self._accounts_of(request.command))

    def query_data_version(self, request: NamesrvRequest) -> bytes:
        header = QueryDataVersionHeader.from_ext(request.command.ext)
        reported = read_data_version(request.command.body)
        held = self.table.refresh(header.broker_name, header.broker_addr, conn_id=request.conn_id, now=request.now)
        ext = QueryDataVersionResponse(changed=held is None or held != reported).to_ext() | self._news_for(
            request.command
        )
        if "pages" in request.command.ext:
            ext["pages"] = "true"
        body = held.to_json() if held is not None else b""
        return response_to(request.command, ResponseCode.SUCCESS, ext=ext, body=body)

    def heartbeat(self, request: NamesrvRequest) -> bytes:
        header = BrokerHeartbeatHeader.from_ext(request.command.ext)
        millis = header.heartbeat_timeout_mills
        self.table.refresh(
            header.broker_name,
            header.broker_addr,
            conn_id=request.conn_id,
            now=request.now,
            heartbeat_s=millis / 1000 if millis is not None and millis > 0 else None,
        )
        return response_to(request.command, ResponseCode.SUCCESS)

    def member_group(self, request: NamesrvRequest) -> bytes:
        header = MemberGroupHeader.from_ext(request.command.ext)
        group = self.table.group(header.broker_name)
        body = member_group(header.cluster_name, header.broker_name, group)
        return response_to(request.command, ResponseCode.SUCCESS, body=body)

    # -- clients -------------------------------------------------------------------------------------------------

    def route(self, request: NamesrvRequest) -> bytes:
        header = GetRouteHeader.from_ext(request.command.ext)
        topic, logical = header.topic, header.logical or request.command.is_from_java_5
        if namespace := request.command.ext.get("ns"):
            if self.config.namespace_isolation_enable:
                return response_to(request.command, ResponseCode.NO_PERMISSION, remark=_NAMESPACE_V2)
            if not self._warned_of_namespace:
                self._warned_of_namespace = True
                log.warning("%s", _NAMESPACE_V2, extra={"peer": request.peer, "namespace": namespace[:64]})
        if self._routes_of != self.table.generation:
            self._routes.clear()
            self._routes_of = self.table.generation
        wants_down = bool(header.logical or header.key_map)
        lists_down = wants_down and request.now >= self._first_request_at + KEYED_S  # until then, a group may be unseen
        body = self._routes.get((topic, logical, lists_down))
        if body is None:
            found = self.table.route(topic) or self.table.route(resolve(self.table, topic))
            if found is None:
                groups = [group for group in self.table.missing(topic) if header.logical and topic in group.topics]
                down = ",".join(group.name for group in groups if request.now < group.since + KEYED_S)
                return response_to(
                    request.command,
                    ResponseCode.TOPIC_NOT_EXIST,
                    ext={"down": down} if down else {},
                    remark=f"No topic route info in name server for the topic: {topic}",
                )
            order = self.kv.get(ORDER_TOPIC_CONFIG, topic) if self.config.order_message_enable else None
            body = route(found, order, as_plain=None if logical else self.table, lists_down=lists_down)
            self._routes[topic, logical, lists_down] = body
        if wants_down and (self.table.missing(topic) or _missing_queues(self.table, topic, request.now)):
            body = _with_down_groups(TopicRouteData.from_json(body), self.table, topic, request.now).to_json()
        return response_to(request.command, ResponseCode.SUCCESS, body=body)

    def cluster_info(self, request: NamesrvRequest) -> bytes:
        header = ClusterInfoHeader.from_ext(request.command.ext)
        missing = self.table.missing(header.topic) if header.missing else ()
        lost_log = self.table.has_lost_log if header.missing else None
        removed = self.table.removed() if header.removed else None
        is_starting = (
            header.missing and not self.table.has_had_leader and request.now < self._first_request_at + START_S
        )
        body = cluster_info(
            self.table.groups(), missing, removed, lost_log=lost_log, is_starting=bool(is_starting), now=request.now
        )
        if is_aliased(self.table):
            body = with_alias(body, request.command, header.cluster)
        return response_to(request.command, ResponseCode.SUCCESS, body=body)

    def all_topics(self, request: NamesrvRequest) -> bytes:
        if not self.config.enable_all_topic_list:
            return response_to(request.command, ResponseCode.SYSTEM_ERROR, remark="disable")
        return self._topic_page(request, self.table.topics(request.command.ext.get("after", "")))

    def topics_of_cluster(self, request: NamesrvRequest) -> bytes:
        cluster = ClusterHeader.from_ext(request.command.ext).cluster
        after = request.command.ext.get("after", "")
        return self._topics(request, lambda: self.table.topics(after, resolve(self.table, cluster)))

    def system_topics(self, request: NamesrvRequest) -> bytes:
        if not self.config.enable_topic_list:
            return response_to(request.command, ResponseCode.SYSTEM_ERROR, remark="disable")
        groups = self.table.groups()
        names = [*sorted({group.cluster for group in groups}), *(group.name for group in groups)]
        addr = next(iter(groups[0].addrs().values())) if groups else UNSET
        body = TopicList(topicList=names, brokerAddr=addr).to_json()
        return response_to(request.command, ResponseCode.SUCCESS, body=body)

    def unit_topics(self, request: NamesrvRequest) -> bytes:
        return self._topics(request, lambda: self.table.topics_with_flag(1))

    def unit_sub_topics(self, request: NamesrvRequest) -> bytes:
        return self._topics(request, lambda: self.table.topics_with_flag(2))

    def unit_sub_ununit_topics(self, request: NamesrvRequest) -> bytes:
        return self._topics(request, lambda: self.table.topics_with_flag(2, forbidden=1))

    def _topics(self, request: NamesrvRequest, find: Callable[[], Iterable[str]]) -> bytes:
        if not self.config.enable_topic_list:
            return response_to(request.command, ResponseCode.SYSTEM_ERROR, remark="disable")
        return self._topic_page(request, find())

    @staticmethod
    def _topic_page(request: NamesrvRequest, topics: Iterable[str]) -> bytes:
        page = Page(request.command.ext)
        body = TopicList(topicList=page.sorted_names(topics)).to_json()
        return response_to(request.command, ResponseCode.SUCCESS, ext=page.ext, body=body)

    # -- administrators ------------------------------------------------------------------------------------------

    def _known_broker(self, request: NamesrvRequest) -> str:
        name = BrokerNameHeader.from_ext(request.command.ext).broker_name
        if self.table.group(name) is None:
            raise ProtocolError(f"nothing was changed: broker {name[:80]!r} is not registered here")
        return name

    def forget_group(self, request: NamesrvRequest) -> bytes:
        name = BrokerNameHeader.from_ext(request.command.ext).broker_name
        if self.table.forget(checked(name, "brokerName")):
            log.info("missing group forgotten", extra={"broker": name, "peer": request.peer})
        return response_to(request.command, ResponseCode.SUCCESS)

    def wipe_write_permission(self, request: NamesrvRequest) -> bytes:
        name = self._known_broker(request)
        count = self.table.wipe_write_permission(name)
        log.info("write permission wiped", extra={"broker": name, "topics": count, "peer": request.peer})
        return response_to(request.command, ResponseCode.SUCCESS, ext=CountWiped(wipe_topic_count=count).to_ext())

    def add_write_permission(self, request: NamesrvRequest) -> bytes:
        name = self._known_broker(request)
        count = self.table.add_write_permission(name)
        log.info("write permission added", extra={"broker": name, "topics": count, "peer": request.peer})
        return response_to(request.command, ResponseCode.SUCCESS, ext=CountAdded(add_topic_count=count).to_ext())

    def delete_topic(self, request: NamesrvRequest) -> bytes:
        header = DeleteTopicHeader.from_ext(request.command.ext)
        if self.table.delete_topic(header.topic, resolve(self.table, header.cluster_name)):
            log.info("topic deleted", extra={"topic": header.topic, "peer": request.peer})
        return response_to(request.command, ResponseCode.SUCCESS)

    def register_topic(self, request: NamesrvRequest) -> bytes:
        """Handle code 217, which is accepted from a local operator and from the leader that hosts the topic."""
        header = TopicHeader.from_ext(request.command.ext)
        queues = read_topic_queues(header, request.command.body)
        led = [name for name, _ in queues if self.table.leads_through(name, request.conn_id)]
        if len(led) < len(queues) and not self._may_change(request):
            return self._refuse_remote(request)
        unknown = [name for name, _ in queues if self.table.group(name) is None]
        if unknown or not queues:
            what = f"broker {', '.join(unknown)} is not registered here" if unknown else "the body names no broker"
            raise ProtocolError(f"topic {header.topic[:80]!r} was not registered: {what}")
        self.table.put_topic(checked(header.topic, "topic"), queues)
        if header.data_version and len(led) == 1:
            self.table.moved_on(led[0], read_data_version(header.data_version.encode()))
        return response_to(request.command, ResponseCode.SUCCESS)

    def put_kv(self, request: NamesrvRequest) -> KVChange:
        header = PutKVHeader.from_ext(request.command.ext)
        return KVChange(
            checked(header.namespace, "namespace"), checked(header.key, "key"), checked(header.value, "value", 65536)
        )

    def delete_kv(self, request: NamesrvRequest) -> KVChange:
        header = DeleteKVHeader.from_ext(request.command.ext)
        return KVChange(header.namespace, header.key, None)

    def get_kv(self, request: NamesrvRequest) -> bytes:
        header = GetKVHeader.from_ext(request.command.ext)
        value = self.kv.get(header.namespace, header.key)
        if value is None:
            remark = f"No config item, Namespace: {header.namespace} Key: {header.key}"
            return response_to(request.command, ResponseCode.QUERY_NOT_FOUND, remark=remark)
        return response_to(request.command, ResponseCode.SUCCESS, ext=GetKVResponse(value=value).to_ext())

    def list_kv(self, request: NamesrvRequest) -> bytes:
        namespace = GetKVListHeader.from_ext(request.command.ext).namespace
        table = self.kv.namespace(namespace)
        if table is None:
            remark = f"No config item, Namespace: {namespace}"
            return response_to(request.command, ResponseCode.QUERY_NOT_FOUND, remark=remark)
        return response_to(request.command, ResponseCode.SUCCESS, body=KVTable(table=table).to_json())

    def get_config(self, request: NamesrvRequest) -> bytes:
        return response_to(request.command, ResponseCode.SUCCESS, body=to_properties(self.config).encode())

    def update_config(self, request: NamesrvRequest) -> bytes:
        log.warning("configuration change refused", extra={"peer": request.peer})
        remark = "the name server's configuration cannot be changed by request: edit its file and restart it"
        return response_to(request.command, ResponseCode.NO_PERMISSION, remark=remark)


_LOCAL_ONLY = frozenset(
    {
        RequestCode.PUT_KV_CONFIG,
        RequestCode.DELETE_KV_CONFIG,
        RequestCode.WIPE_WRITE_PERM_OF_BROKER,
        RequestCode.ADD_WRITE_PERM_OF_BROKER,
        RequestCode.DELETE_TOPIC_IN_NAMESRV,
        RequestCode.FORGET_GROUP,
    }
)
"""Requests that are accepted only from this machine and `adminAllowFrom`. See also `register_topic`."""

_OF_BROKERS = frozenset(
    {
        RequestCode.REGISTER_BROKER,
        RequestCode.UNREGISTER_BROKER,
        RequestCode.REGISTER_TOPIC_IN_NAMESRV,
        RequestCode.QUERY_DATA_VERSION,
        RequestCode.BROKER_HEARTBEAT,
    }
)

_HANDLERS: dict[int, Callable[[Processor, NamesrvRequest], Response]] = {
    RequestCode.PUT_KV_CONFIG: Processor.put_kv,
    RequestCode.GET_KV_CONFIG: Processor.get_kv,
    RequestCode.DELETE_KV_CONFIG: Processor.delete_kv,
    RequestCode.REGISTER_BROKER: Processor.register,
    RequestCode.UNREGISTER_BROKER: Processor.unregister,
    RequestCode.GET_ROUTEINFO_BY_TOPIC: Processor.route,
    RequestCode.GET_BROKER_CLUSTER_INFO: Processor.cluster_info,
    RequestCode.WIPE_WRITE_PERM_OF_BROKER: Processor.wipe_write_permission,
    RequestCode.ADD_WRITE_PERM_OF_BROKER: Processor.add_write_permission,
    RequestCode.GET_ALL_TOPIC_LIST_FROM_NAMESERVER: Processor.all_topics,
    RequestCode.DELETE_TOPIC_IN_NAMESRV: Processor.delete_topic,
    RequestCode.REGISTER_TOPIC_IN_NAMESRV: Processor.register_topic,
    RequestCode.GET_KVLIST_BY_NAMESPACE: Processor.list_kv,
    RequestCode.GET_TOPICS_BY_CLUSTER: Processor.topics_of_cluster,
    RequestCode.GET_SYSTEM_TOPIC_LIST_FROM_NS: Processor.system_topics,
    RequestCode.GET_UNIT_TOPIC_LIST: Processor.unit_topics,
    RequestCode.GET_HAS_UNIT_SUB_TOPIC_LIST: Processor.unit_sub_topics,
    RequestCode.GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST: Processor.unit_sub_ununit_topics,
    RequestCode.UPDATE_NAMESRV_CONFIG: Processor.update_config,
    RequestCode.GET_NAMESRV_CONFIG: Processor.get_config,
    RequestCode.QUERY_DATA_VERSION: Processor.query_data_version,
    RequestCode.GET_BROKER_MEMBER_GROUP: Processor.member_group,
    RequestCode.BROKER_HEARTBEAT: Processor.heartbeat,
    RequestCode.FORGET_GROUP: Processor.forget_group,
}
