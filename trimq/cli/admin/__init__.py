"""`trimq admin`: inspect and change a cluster.

Command and option names match mqadmin's, for operators who already know it. Each module is imported only when one of
its commands runs.
"""

from __future__ import annotations

from itertools import takewhile

import click

from trimq.cli import CommandEntry, LazyGroup

__all__ = ["command"]


class _Admin(LazyGroup):
    """A group that also accepts positional arguments: `topicStatus orders` means `topicStatus -t orders`."""

    def resolve_command(
        self, ctx: click.Context, args: list[str]
    ) -> tuple[str | None, click.Command | None, list[str]]:
        name, found, rest = super().resolve_command(ctx, args)
        return name, found, _with_options(ctx, found, rest)


def _with_options(ctx: click.Context, found: click.Command | None, words: list[str]) -> list[str]:
    """Assign leading positional arguments to the required options that were not given, in order.

    If a command has no required options, they are assigned to its group and topic options.
    """
    if found is None or not words:
        return words
    if isinstance(found, click.Group):
        return [words[0], *_with_options(ctx, found.get_command(ctx, words[0]), words[1:])]
    options = [each for each in found.params if isinstance(each, click.Option)]
    wanted = [each for each in options if each.required]
    wanted = wanted or [each for each in options if each.name in ("group", "topic")]
    flags = [each.opts[0] for each in wanted if not {word.partition("=")[0] for word in words} & set(each.opts)]
    pairs = list(zip(flags, takewhile(lambda word: not word.startswith("-"), words), strict=False))
    return [word for pair in pairs for word in pair] + _with_bare_flags(found, words[len(pairs) :])


def _with_bare_flags(found: click.Command, words: list[str]) -> list[str]:
    """Translate mqadmin's boolean values: `-o true` becomes `-o`, and `-o false` is dropped."""
    if any(isinstance(each, click.Argument) for each in found.params):
        return words  # "true" may be a positional argument
    is_flag = {name: each.is_flag for each in found.params if isinstance(each, click.Option) for name in each.opts}
    kept: list[str] = []
    left = words[::-1]
    while left:
        kept.append(word := left.pop())
        if word not in is_flag or not left:
            continue
        if not is_flag[word]:
            kept.append(left.pop())  # the option's value, even if it resembles a flag
        elif left[-1] in ("true", "false") and left.pop() == "false":
            kept.pop()
    return kept


command = _Admin(
    name="admin",
    help="Commands and options compatible with RocketMQ's mqadmin. Each also accepts --json.",
    sections={
        "mqadmin: topics": {
            "topicList": CommandEntry("trimq.cli.admin.topic:topic_list", "List all topics."),
            "topicStatus": CommandEntry("trimq.cli.admin.topic:topic_status", "Show the offsets of each queue."),
            "topicRoute": CommandEntry("trimq.cli.admin.topic:topic_route", "Show a topic's brokers and queues."),
            "topicClusterList": CommandEntry(
                "trimq.cli.admin.topic:topic_clusters", "List the clusters that have a topic."
            ),
            "statsAll": CommandEntry("trimq.cli.admin.consumer:stats_all", "Show rates by topic and consumer group."),
            "updateTopic": CommandEntry("trimq.cli.admin.topic:update_topic", "Create a topic or change its queues."),
            "updateTopicPerm": CommandEntry(
                "trimq.cli.admin.topic:update_perm", "Set a topic's read and write permission."
            ),
            "deleteTopic": CommandEntry("trimq.cli.admin.topic:delete_topic", "Delete a topic and its messages."),
            "allocateMQ": CommandEntry(
                "trimq.cli.admin.topic:allocate", "Show how queues would be assigned to consumers."
            ),
        },
        "mqadmin: consumers and producers": {
            "consumerProgress": CommandEntry(
                "trimq.cli.admin.consumer:consumer_progress", "Show the lag of consumer groups."
            ),
            "brokerConsumeStats": CommandEntry(
                "trimq.cli.admin.consumer:broker_consume_stats", "Show the lag in each queue of a broker."
            ),
            "consumerConnection": CommandEntry(
                "trimq.cli.admin.connections:consumer_connection", "List a consumer group's members."
            ),
            "consumerStatus": CommandEntry(
                "trimq.cli.admin.connections:consumer_status", "Show the state that each member reports."
            ),
            "getConsumerConfig": CommandEntry(
                "trimq.cli.admin.consumer:group_config", "Show a consumer group's settings."
            ),
            "updateSubGroup": CommandEntry(
                "trimq.cli.admin.consumer:update_group", "Create or change a consumer group."
            ),
            "deleteSubGroup": CommandEntry("trimq.cli.admin.consumer:delete_group", "Delete a consumer group."),
            "resetOffsetByTime": CommandEntry(
                "trimq.cli.admin.consumer:reset_by_time", "Reset a consumer group's offsets to a time."
            ),
            "skipAccumulatedMessage": CommandEntry("trimq.cli.admin.consumer:skip", "Skip a consumer group's backlog."),
            "cloneGroupOffset": CommandEntry(
                "trimq.cli.admin.consumer:clone", "Copy offsets to another consumer group."
            ),
            "producer": CommandEntry(
                "trimq.cli.admin.connections:producers", "List producer groups and their members."
            ),
            "producerConnection": CommandEntry(
                "trimq.cli.admin.connections:producer_connection", "List a producer group's members."
            ),
        },
        "mqadmin: messages": {
            "sendMessage": CommandEntry("trimq.cli.admin.message:send_message", "Send one message."),
            "queryMsgById": CommandEntry(
                "trimq.cli.admin.message:query_by_id", "Show a message and its consumption status."
            ),
            "queryMsgByUniqueKey": CommandEntry(
                "trimq.cli.admin.message:query_by_unique_key", "Show a message by its unique id."
            ),
            "queryMsgByKey": CommandEntry("trimq.cli.admin.message:query_by_key", "Find messages by key."),
            "queryMsgByOffset": CommandEntry(
                "trimq.cli.admin.message:query_by_offset", "Show the message at an offset."
            ),
            "queryMsgTraceById": CommandEntry("trimq.cli.admin.message:trace", "Show a message's trace."),
            "printMsg": CommandEntry("trimq.cli.admin.browse:print_topic", "Print a topic's messages in time order."),
            "printMsgByQueue": CommandEntry("trimq.cli.admin.browse:print_queue", "Print one queue's messages."),
            "consumeMessage": CommandEntry(
                "trimq.cli.admin.browse:read_some", "Print messages starting at a time or offset."
            ),
            "queryCq": CommandEntry("trimq.cli.admin.browse:index", "Show a queue's index."),
        },
        "mqadmin: lite topics": {
            "getBrokerLiteInfo": CommandEntry("trimq.cli.admin.lite:broker_info", "Count each broker's lite topics."),
            "getParentTopicInfo": CommandEntry("trimq.cli.admin.lite:parent_info", "Show a parent topic."),
            "getLiteTopicInfo": CommandEntry("trimq.cli.admin.lite:topic_info", "Show one lite topic."),
            "getLiteClientInfo": CommandEntry("trimq.cli.admin.lite:client_info", "List a client's lite topics."),
            "getLiteGroupInfo": CommandEntry("trimq.cli.admin.lite:group_info", "Show a group's lag by lite topic."),
            "triggerLiteDispatch": CommandEntry(
                "trimq.cli.admin.lite:dispatch", "Check a group's lite topics for messages now."
            ),
        },
        "mqadmin: brokers": {
            "clusterList": CommandEntry(
                "trimq.cli.admin.broker:cluster_list", "List replicas with their roles and progress."
            ),
            "brokerStatus": CommandEntry("trimq.cli.admin.broker:broker_status", "Show each replica's statistics."),
            "haStatus": CommandEntry("trimq.cli.admin.broker:ha_status", "Show replication lag."),
            "getBrokerEpoch": CommandEntry("trimq.cli.admin.broker:epochs", "Show the terms of each replica's log."),
            "getBrokerConfig": CommandEntry("trimq.cli.admin.broker:get_config", "Show each replica's configuration."),
            "updateBrokerConfig": CommandEntry(
                "trimq.cli.admin.broker:update_config", "Change a setting of running brokers."
            ),
            "getNamesrvConfig": CommandEntry(
                "trimq.cli.admin.broker:get_namesrv_config", "Show a name server's configuration."
            ),
            "wipeWritePerm": CommandEntry(
                "trimq.cli.admin.broker:wipe_write", "Make a broker read-only for producers."
            ),
            "addWritePerm": CommandEntry("trimq.cli.admin.broker:add_write", "Make a broker writable again."),
            "checkMsgSendRT": CommandEntry("trimq.cli.admin.browse:send_time", "Measure send latency for a topic."),
            "clusterRT": CommandEntry("trimq.cli.admin.browse:cluster_time", "Measure send latency for each broker."),
            "deleteExpiredCommitLog": CommandEntry(
                "trimq.cli.admin.broker:delete_expired", "Delete expired log segments now."
            ),
            "cleanExpiredCQ": CommandEntry(
                "trimq.cli.admin.broker:clean_queues", "Delete expired queue files and mapping items."
            ),
            "cleanUnusedTopic": CommandEntry(
                "trimq.cli.admin.broker:clean_topics", "Delete files of unused topics (RocketMQ only)."
            ),
        },
        "Not in mqadmin": {
            "consumerGroupList": CommandEntry("trimq.cli.admin.consumer:list_groups", "List all consumer groups."),
            "purgeTopic": CommandEntry(
                "trimq.cli.admin.topic:purge_topic", "Delete a topic's messages but keep the topic."
            ),
            "topicRetention": CommandEntry("trimq.cli.admin.topic:topic_retention", "Show or set a topic's retention."),
            "topic": CommandEntry("trimq.cli.admin.spread:topic", "Logical queues: spread, move."),
            "consumer": CommandEntry(
                "trimq.cli.admin.consumer:consumer", "Offsets: reset, skip, clone, history, replay."
            ),
            "message": CommandEntry("trimq.cli.admin.message:message", "Messages: show, find, track, trace, consume."),
            "dlq": CommandEntry("trimq.cli.admin.dlq:dlq", "Dead letters: list, show, redrive, edit."),
            "timer": CommandEntry("trimq.cli.admin.message:timer", "Delayed messages: list, cancel."),
            "schedule": CommandEntry("trimq.cli.admin.message:schedule", "Cron schedules: set, list, cancel."),
            "savepoint": CommandEntry(
                "trimq.cli.admin.consumer:savepoint", "Savepoints: create, list, show, replay, delete."
            ),
            "cut": CommandEntry("trimq.cli.admin.consumer:cut", "An alias of savepoint.", hidden=True),
            "group": CommandEntry("trimq.cli.admin.group:command", "Replica groups: members, leaders, strategy."),
            "diverged": CommandEntry(
                "trimq.cli.admin.diverged:diverged", "Messages lost by a replica group: list, resend."
            ),
        },
    },
)
