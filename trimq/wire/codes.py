"""Constants of the remoting protocol: request codes, response codes, languages, versions and serialize types.

Codes from 9000 to 9999 are trimq extensions. The others are Apache RocketMQ's (its classes RequestCode and
ResponseCode, releases 4.9 to 5.3). RocketMQ's servers respond to an extension with REQUEST_CODE_NOT_SUPPORTED, and a
client never receives one unless it has sent HELLO. `docs/internals/protocol.md` describes how trimq handles each code.
"""

from __future__ import annotations

from enum import IntEnum
from typing import Final

__all__ = [
    "STORED_CODES",
    "VERSION",
    "VERSION_5",
    "LanguageCode",
    "RequestCode",
    "ResponseCode",
    "SerializeType",
    "code_name",
    "language_name",
    "language_of",
]

VERSION: Final = 479
"""The version ordinal that trimq's servers and clients report: RocketMQ 5.3.3.

Java clients read the broker's version from heartbeat responses, and reject SQL filters below 232. A name server returns
standard JSON for requests from version 401 on.
"""

VERSION_5: Final = 413
"""RocketMQ 5.0.0, the first version with timer messages. Older brokers ignore the timer properties."""


class SerializeType(IntEnum):
    """The encoding of a header, stored in the high byte of a frame's second word."""

    JSON = 0
    ROCKETMQ = 1
    CBOR = 2
    """A trimq extension, sent only to a peer that announced it in HELLO."""


class RequestCode(IntEnum):
    SEND_MESSAGE = 10
    PULL_MESSAGE = 11
    QUERY_MESSAGE = 12
    QUERY_CONSUMER_OFFSET = 14
    UPDATE_CONSUMER_OFFSET = 15
    UPDATE_AND_CREATE_TOPIC = 17
    UPDATE_AND_CREATE_TOPIC_LIST = 18
    GET_ALL_TOPIC_CONFIG = 21
    UPDATE_BROKER_CONFIG = 25
    GET_BROKER_CONFIG = 26
    GET_BROKER_RUNTIME_INFO = 28
    SEARCH_OFFSET_BY_TIMESTAMP = 29
    GET_MAX_OFFSET = 30
    GET_MIN_OFFSET = 31
    GET_EARLIEST_MSG_STORETIME = 32
    VIEW_MESSAGE_BY_ID = 33
    HEART_BEAT = 34
    UNREGISTER_CLIENT = 35
    CONSUMER_SEND_MSG_BACK = 36
    END_TRANSACTION = 37
    GET_CONSUMER_LIST_BY_GROUP = 38
    CHECK_TRANSACTION_STATE = 39
    NOTIFY_CONSUMER_IDS_CHANGED = 40
    LOCK_BATCH_MQ = 41
    UNLOCK_BATCH_MQ = 42
    GET_ALL_CONSUMER_OFFSET = 43
    GET_ALL_DELAY_OFFSET = 45
    CHECK_CLIENT_CONFIG = 46
    UPDATE_AND_CREATE_ACL_CONFIG = 50
    DELETE_ACL_CONFIG = 51
    GET_BROKER_CLUSTER_ACL_INFO = 52
    UPDATE_GLOBAL_WHITE_ADDRS_CONFIG = 53
    GET_TIMER_CHECK_POINT = 60
    GET_TIMER_METRICS = 61
    PUT_KV_CONFIG = 100
    GET_KV_CONFIG = 101
    DELETE_KV_CONFIG = 102
    REGISTER_BROKER = 103
    UNREGISTER_BROKER = 104
    GET_ROUTEINFO_BY_TOPIC = 105
    GET_BROKER_CLUSTER_INFO = 106
    UPDATE_AND_CREATE_SUBSCRIPTIONGROUP = 200
    GET_ALL_SUBSCRIPTIONGROUP_CONFIG = 201
    GET_TOPIC_STATS_INFO = 202
    GET_CONSUMER_CONNECTION_LIST = 203
    GET_PRODUCER_CONNECTION_LIST = 204
    WIPE_WRITE_PERM_OF_BROKER = 205
    GET_ALL_TOPIC_LIST_FROM_NAMESERVER = 206
    DELETE_SUBSCRIPTIONGROUP = 207
    GET_CONSUME_STATS = 208
    DELETE_TOPIC_IN_BROKER = 215
    DELETE_TOPIC_IN_NAMESRV = 216
    REGISTER_TOPIC_IN_NAMESRV = 217
    GET_KVLIST_BY_NAMESPACE = 219
    RESET_CONSUMER_CLIENT_OFFSET = 220
    GET_CONSUMER_STATUS_FROM_CLIENT = 221
    INVOKE_BROKER_TO_RESET_OFFSET = 222
    INVOKE_BROKER_TO_GET_CONSUMER_STATUS = 223
    GET_TOPICS_BY_CLUSTER = 224
    UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST = 225
    QUERY_TOPIC_CONSUME_BY_WHO = 300
    QUERY_CONSUME_TIME_SPAN = 303
    GET_SYSTEM_TOPIC_LIST_FROM_NS = 304
    GET_SYSTEM_TOPIC_LIST_FROM_BROKER = 305
    CLEAN_EXPIRED_CONSUMEQUEUE = 306
    GET_CONSUMER_RUNNING_INFO = 307
    QUERY_CORRECTION_OFFSET = 308
    CONSUME_MESSAGE_DIRECTLY = 309
    SEND_MESSAGE_V2 = 310
    GET_UNIT_TOPIC_LIST = 311
    GET_HAS_UNIT_SUB_TOPIC_LIST = 312
    GET_HAS_UNIT_SUB_UNUNIT_TOPIC_LIST = 313
    CLONE_GROUP_OFFSET = 314
    VIEW_BROKER_STATS_DATA = 315
    CLEAN_UNUSED_TOPIC = 316
    GET_BROKER_CONSUME_STATS = 317
    UPDATE_NAMESRV_CONFIG = 318
    GET_NAMESRV_CONFIG = 319
    SEND_BATCH_MESSAGE = 320
    QUERY_CONSUME_QUEUE = 321
    QUERY_DATA_VERSION = 322
    RESUME_CHECK_HALF_MESSAGE = 323
    SEND_REPLY_MESSAGE = 324
    SEND_REPLY_MESSAGE_V2 = 325
    PUSH_REPLY_MESSAGE_TO_CLIENT = 326
    ADD_WRITE_PERM_OF_BROKER = 327
    GET_ALL_PRODUCER_INFO = 328
    DELETE_EXPIRED_COMMITLOG = 329
    QUERY_TOPICS_BY_CONSUMER = 343
    QUERY_SUBSCRIPTION_BY_CONSUMER = 345
    GET_TOPIC_CONFIG = 351
    GET_SUBSCRIPTIONGROUP_CONFIG = 352
    UPDATE_AND_GET_GROUP_FORBIDDEN = 353
    LITE_PULL_MESSAGE = 361
    RECALL_MESSAGE = 370
    QUERY_ASSIGNMENT = 400
    SET_MESSAGE_REQUEST_MODE = 401
    GET_ALL_MESSAGE_REQUEST_MODE = 402
    UPDATE_AND_CREATE_STATIC_TOPIC = 513
    GET_BROKER_MEMBER_GROUP = 901
    BROKER_HEARTBEAT = 904
    NOTIFY_MIN_BROKER_ID_CHANGE = 905
    GET_BROKER_HA_STATUS = 907
    GET_BROKER_EPOCH_CACHE = 1007
    AUTH_CREATE_USER = 3001
    AUTH_UPDATE_USER = 3002
    AUTH_DELETE_USER = 3003
    AUTH_GET_USER = 3004
    AUTH_LIST_USER = 3005
    AUTH_CREATE_ACL = 3006
    AUTH_UPDATE_ACL = 3007
    AUTH_DELETE_ACL = 3008
    AUTH_GET_ACL = 3009
    AUTH_LIST_ACL = 3010
    HELLO = 9000
    """trimq extension: exchange capabilities. Body: `trimq.wire.body.group.Hello`."""
    GROUP_STATUS = 9001
    """trimq extension: get the roles and log positions of a replica group. Body: `trimq.wire.body.group.GroupStatus`.
    """
    CHANGE_GROUP_MEMBERS = 9002
    TRANSFER_GROUP_LEADER = 9003
    CREATE_GROUP = 9004
    SET_GROUP_STRATEGY = 9005
    PROMOTE_MASTER = 9006
    """trimq extensions (9002 to 9006): manage replica groups. Headers: `trimq.wire.headers.group`."""
    JOIN_GROUP = 9007
    """trimq extension: a slave requests to join its master's replica group."""
    TRUST_LOG = 9008
    """trimq extension: accept a suspect replica's log as it is."""
    LIST_AUDIT = 9009
    """trimq extension: list the audit trail. Body: a list of `trimq.wire.body.account.AuditLine`."""
    LIST_TIMERS = 9020
    """trimq extension: list pending timed messages. Body: `trimq.wire.body.timers.TimerList`."""
    SEND_ATOMIC = 9021
    """trimq extension: store messages of several topics as one entry. Body: `trimq.wire.body.atomic`."""
    LIST_TRANSACTIONS = 9022
    """trimq extension: list open transactions. Body: `trimq.wire.body.transactions.TransactionList`."""
    PURGE_TOPIC = 9023
    """Delete the messages of a topic."""
    MOVE_QUEUES = 9030
    """trimq extension: move logical queues to another replica group. Body: `trimq.wire.body.topic_config.MoveQueues`.
    """
    HAND_OVER_QUEUES = 9031
    """trimq extension: transfer logical queues from their old owner to the new one."""
    RELEASE_ITEMS = 9032
    """trimq extension: release the mapping items that a replica group holds, once they have been consumed."""
    LIST_LEFTOVERS = 9033
    """trimq extension: list the data that removing a replica group would lose."""
    REMOVE_GROUP = 9034
    """trimq extension: make a process close its replica of a drained replica group."""
    FORGET_GROUP = 9035
    """Make a name server stop reporting a replica group as missing."""
    PUT_SCHEDULE = 9050
    """Create or replace a cron schedule."""
    DELETE_SCHEDULE = 9051
    LIST_SCHEDULES = 9052
    MATCH_TOPICS = 9053
    """List the topics that match a wildcard subscription."""
    CREATE_CUT = 9054
    """Create a savepoint from the current end offsets of all queues."""
    DELETE_CUT = 9055
    LIST_CUTS = 9056
    READ_CUT = 9057
    QUERY_PAST_OFFSETS = 9058
    """Get a consumer group's offsets at a past time."""
    GET_CATALOG = 9070
    """trimq extension: read the catalog. Body: `trimq.wire.body.catalog.CatalogPage`."""
    MERGE_CATALOG = 9071
    POLL_TOPIC_KINDS = 9072
    """Sent by the brokers of release 0.4 and earlier, and no longer served, like 9075 and 9083."""
    GET_SCHEDULE = 9073
    """Get one cron schedule with its message."""
    RESTORE_CUT = 9074
    """Create a savepoint with given end offsets."""
    GET_CATALOG_CHANGES = 9075
    GET_CATALOG_PROBLEMS = 9076
    """List the replica groups whose changes a leader cannot follow."""
    SET_QUOTAS = 9077
    GET_QUOTAS = 9078
    """Get an account's quotas with their use. Body: a list of `trimq.wire.body.quotas.QuotaRow`."""
    LIST_DELETED_GROUPS = 9079
    """List the deleted consumer groups that have kept their offsets. Body: their names."""
    MARK_REDRIVEN = 9080
    """Mark dead letters as individually redriven, and list all that are marked."""
    LIST_TOPIC_TOTALS = 9081
    """Get the message counts of all topics. Body: `trimq.wire.body.stats.TopicTotals`."""
    ADOPT_KEYS = 9082
    """Fetch the idempotency keys of a replica group that is being drained, and succeed once that is done."""
    CHECK_LITE_BINDING = 9083
    RELAY_LITE_REQUEST = 9090
    RELAY_GRPC_REQUEST = 9091
    """Serve a request for a gRPC client of another server (`trimq.grpc.relay`)."""
    SPREAD_LITE_SUBSCRIPTION = 9092
    """Pass a change of lite subscriptions to the other replica groups of the parent topic."""
    CANCEL_POP = 9093
    HOLD_QUEUES = 9094
    """trimq extension: take, keep or release the queues of a push consumer. Body: `trimq.wire.body.holds`."""
    LIST_DELETED_RETRIES = 9095
    """List the popped messages that may still be retried although their topic has deleted them."""
    GET_QUEUE_CHAINS = 9096
    """trimq extension: list a topic's logical queues for a replica group that has lost the end of its log."""
    SHORTEN_ITEMS = 9097
    """trimq extension: make a logical queue's owner skip the messages that such a replica group has lost."""
    HAND_OVER_KEYS = 9098
    """trimq extension: list a topic's idempotency keys for a replica group that changes their placement."""
    SEND_ONCE = 9099
    """trimq extension: store messages unless their idempotency key is known. Body: `trimq.wire.body.once`."""
    GET_JOBS = 9110
    """trimq extension, like the next three: get what has become of messages. Body: `trimq.wire.body.jobs`."""
    LIST_JOBS = 9111
    COUNT_JOBS = 9112
    CHANGE_JOB = 9113
    POLL_DIRECTORY = 9120
    """trimq extension: ask another replica group for its news (`broker.directory.messages`)."""
    BECOME_HOME = 9121
    """trimq extension: make a replica group the home of the directory."""
    NOTIFY_ROUTES_CHANGED = 9122
    """trimq extension, broker to client: refresh the routes of some topics."""
    CLAIM_SCHEDULE = 9123
    """trimq extension: ask whether a worker is the last to have started of those that decide on a task's schedule."""
    IMPORT_POSITION = 9124
    """trimq extension: store what a consumer group has finished and tried after its offset in a queue."""
    PAUSE_KEYS = 9125
    """trimq extension: make a strict topic's keyed sends wait for a limited time, while its queues change."""
    POP_MESSAGE = 200050
    ACK_MESSAGE = 200051
    PEEK_MESSAGE = 200052
    CHANGE_MESSAGE_INVISIBLETIME = 200053
    NOTIFICATION = 200054
    POLLING_INFO = 200055
    POP_LITE_MESSAGE = 200070
    LITE_SUBSCRIPTION_CTL = 200071
    GET_BROKER_LITE_INFO = 200074
    GET_PARENT_TOPIC_INFO = 200075
    GET_LITE_TOPIC_INFO = 200076
    GET_LITE_CLIENT_INFO = 200077
    GET_LITE_GROUP_INFO = 200078
    TRIGGER_LITE_DISPATCH = 200079
    BATCH_ACK_MESSAGE = 200151


class ResponseCode(IntEnum):
    SUCCESS = 0
    SYSTEM_ERROR = 1
    SYSTEM_BUSY = 2
    REQUEST_CODE_NOT_SUPPORTED = 3
    TRANSACTION_FAILED = 4
    FLUSH_DISK_TIMEOUT = 10
    SLAVE_NOT_AVAILABLE = 11
    FLUSH_SLAVE_TIMEOUT = 12
    MESSAGE_ILLEGAL = 13
    SERVICE_NOT_AVAILABLE = 14
    VERSION_NOT_SUPPORTED = 15
    NO_PERMISSION = 16
    TOPIC_NOT_EXIST = 17
    TOPIC_EXIST_ALREADY = 18
    PULL_NOT_FOUND = 19
    PULL_RETRY_IMMEDIATELY = 20
    PULL_OFFSET_MOVED = 21
    QUERY_NOT_FOUND = 22
    SUBSCRIPTION_PARSE_FAILED = 23
    SUBSCRIPTION_NOT_EXIST = 24
    SUBSCRIPTION_NOT_LATEST = 25
    SUBSCRIPTION_GROUP_NOT_EXIST = 26
    FILTER_DATA_NOT_EXIST = 27
    FILTER_DATA_NOT_LATEST = 28
    INVALID_PARAMETER = 29
    TRANSACTION_SHOULD_COMMIT = 200
    TRANSACTION_SHOULD_ROLLBACK = 201
    TRANSACTION_STATE_UNKNOW = 202
    TRANSACTION_STATE_GROUP_WRONG = 203
    NO_BUYER_ID = 204
    NOT_IN_CURRENT_UNIT = 205
    CONSUMER_NOT_ONLINE = 206
    CONSUME_MSG_TIMEOUT = 207
    NO_MESSAGE = 208
    POLLING_FULL = 209
    POLLING_TIMEOUT = 210
    LITE_SUBSCRIPTION_QUOTA_EXCEEDED = 2018
    BROKER_NOT_EXIST = 211
    BROKER_DISPATCH_NOT_COMPLETE = 212
    BROADCAST_CONSUMPTION = 213
    FLOW_CONTROL = 215
    NOT_LEADER_FOR_QUEUE = 501
    ILLEGAL_OPERATION = 604
    GO_AWAY = 1500
    OUTCOME_UNKNOWN = 9101
    """trimq extension: the write may or may not have been stored. Includes a leader hint."""
    NOT_STORED = 9102
    """trimq extension: the write was definitely not stored. Includes a leader hint."""
    OUT_OF_SEQUENCE = 9103
    """trimq extension: not stored, because an earlier sequence number of this producer is missing. Includes `next`."""
    STALE_SEQUENCE = 9104
    """trimq extension: not stored, because the producer has declared this sequence number settled. Includes `next`."""


STORED_CODES: Final = frozenset(
    {
        ResponseCode.SUCCESS,
        ResponseCode.FLUSH_DISK_TIMEOUT,
        ResponseCode.SLAVE_NOT_AVAILABLE,
        ResponseCode.FLUSH_SLAVE_TIMEOUT,
    }
)
"""The responses to a send that was stored. Only SUCCESS says that it is as durable as configured."""


class LanguageCode(IntEnum):
    JAVA = 0
    CPP = 1
    DOTNET = 2
    PYTHON = 3
    DELPHI = 4
    ERLANG = 5
    RUBY = 6
    OTHER = 7
    HTTP = 8
    GO = 9
    PHP = 10
    OMS = 11
    RUST = 12
    NODE_JS = 13


_LANGUAGE_NAMES: Final[dict[int, str]] = {int(code): code.name for code in LanguageCode}
_LANGUAGES: Final[dict[str, int]] = {code.name: int(code) for code in LanguageCode}
_REQUEST_NAMES: Final[dict[int, str]] = {int(code): code.name for code in RequestCode}


def language_name(code: int) -> str:
    """Return the name of a language ordinal. An unknown one is `OTHER`, which every client accepts."""
    return _LANGUAGE_NAMES.get(code, "OTHER")


def language_of(value: str | int | None) -> int:
    """Return the ordinal for a received language name or ordinal. An unknown one is OTHER, which Java can read."""
    if isinstance(value, str):
        return _LANGUAGES.get(value, int(LanguageCode.OTHER))
    return value if value in _LANGUAGE_NAMES and value is not None else int(LanguageCode.OTHER)


def code_name(code: int) -> str:
    """Return the name of a request code for logs, such as `SEND_MESSAGE_V2`, or its number if it is unknown."""
    return _REQUEST_NAMES.get(code, str(code))
