"""The audit log in words. A record of a request is stored under the name of its code, which never changes."""

from __future__ import annotations

from typing import Final

from trimq.wire.codes import RequestCode as Code

__all__ = ["in_words"]

_WORDS: Final = {
    Code.UPDATE_AND_CREATE_TOPIC: "created or changed topic",
    Code.UPDATE_AND_CREATE_TOPIC_LIST: "created or changed topics",
    Code.UPDATE_AND_CREATE_STATIC_TOPIC: "set the logical queues of topic",
    Code.DELETE_TOPIC_IN_BROKER: "deleted topic",
    Code.PAUSE_KEYS: "guarded the keys of topic",
    Code.PURGE_TOPIC: "purged topic",
    Code.MOVE_QUEUES: "moved logical queues",
    Code.HAND_OVER_QUEUES: "handed over logical queues",
    Code.GET_QUEUE_CHAINS: "checked the owners of logical queues",
    Code.SHORTEN_ITEMS: "skipped lost messages of logical queues",
    Code.RELEASE_ITEMS: "released old parts of logical queues",
    Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP: "created or changed consumer group",
    Code.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP_LIST: "created or changed consumer groups",
    Code.DELETE_SUBSCRIPTIONGROUP: "deleted consumer group",
    Code.INVOKE_BROKER_TO_RESET_OFFSET: "reset offsets",
    Code.CLONE_GROUP_OFFSET: "cloned offsets",
    Code.SET_MESSAGE_REQUEST_MODE: "switched between pull and pop",
    Code.CONSUME_MESSAGE_DIRECTLY: "redelivered a message",
    Code.RESUME_CHECK_HALF_MESSAGE: "resumed the checks of a transaction",
    Code.TRIGGER_LITE_DISPATCH: "dispatched lite topics",
    Code.CREATE_CUT: "created a savepoint",
    Code.RESTORE_CUT: "restored a savepoint",
    Code.DELETE_CUT: "deleted a savepoint",
    Code.UPDATE_BROKER_CONFIG: "changed settings",
    Code.DELETE_EXPIRED_COMMITLOG: "deleted expired segments",
    Code.CLEAN_EXPIRED_CONSUMEQUEUE: "cleaned up expired queues",
    Code.CLEAN_UNUSED_TOPIC: "cleaned up unused topics",
    Code.BECOME_HOME: "moved the home of the directory",
    Code.MERGE_CATALOG: "synchronized the catalog",
    Code.CREATE_GROUP: "created replica group",
    Code.REMOVE_GROUP: "removed replica group",
    Code.JOIN_GROUP: "joined replica group",
    Code.CHANGE_GROUP_MEMBERS: "changed the members of replica group",
    Code.TRANSFER_GROUP_LEADER: "transferred the leadership of",
    Code.SET_GROUP_STRATEGY: "changed the replication of",
    Code.PROMOTE_MASTER: "promoted a master of",
    Code.TRUST_LOG: "trusted a log of",
}


def in_words(what: str) -> str:
    """Replace the name of a request code at the start of an audit record. Other records are in words already."""
    name, space, rest = what.partition(" ")
    if name not in Code.__members__:
        return what
    return _WORDS.get(Code[name], name.lower().replace("_", " ")) + space + rest
