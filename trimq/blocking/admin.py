"""The blocking `Admin`, which `Client.admin` loads on first use.

Generated from `trimq.Admin` by `python -m tests.client.generate_blocking`.
"""

from __future__ import annotations

from functools import partial

from trimq.blocking.portal import Portal

# isort: split
from collections.abc import Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import datetime
from typing import Literal

from trimq.admin.accounts import Access, Account, AccountChange, AuditEntry, Rights
from trimq.admin.api import Admin as AsyncAdmin
from trimq.admin.consumers import GroupInfo, Lag, Member, Members, OffsetChange, ProducerClient, Settings, Summary
from trimq.admin.dead_letters import Buried, DeadLetterPage, DeadLetterQueue, Edit, Reasons, Redriven
from trimq.admin.dead_letters import DeadLetters as AsyncDeadLetters
from trimq.admin.doctor import Finding
from trimq.admin.history import Cut, Schedule
from trimq.admin.messages import MessagePage, QueueIndex, Track, Transactions
from trimq.admin.replica_groups import Cluster, GroupReport, Membership, Node, Replication
from trimq.admin.session import Outcome, ReplicaAddress
from trimq.admin.topics import READ_WRITE, QueueRange, Rate, Topic, TopicDetails, TopicInfo, TopicTotal
from trimq.client.model import Message, Position, Queue, Start, Timed
from trimq.client.model import Received as AsyncReceived
from trimq.client.routes import Route
from trimq.message.retry import RetryPolicy
from trimq.message.trace import TRACE_TOPIC, Step
from trimq.wire.body.group import GroupStatus, ReplicaStatus
from trimq.wire.body.running import ConsumeDirectlyResult, ConsumerRunningInfo
from trimq.wire.command import Command


class Admin:
    """The blocking form of `trimq.admin.api.Admin`."""

    def __init__(self, inner: AsyncAdmin, portal: Portal) -> None:
        self._inner = inner
        self._portal = portal

    def diagnose(self, *, timeout: float | None = None) -> list[Finding]:
        """The findings of `trimq doctor`; none if the cluster is healthy."""
        return self._portal.call(self._inner.diagnose, timeout)

    def invoke(self, addr: str, command: Command, *, timeout: float | None = None) -> Command:
        """Send any request to any address and return its response, whatever its code. Raises `Disconnected`."""
        return self._portal.call(partial(self._inner.invoke, addr, command), timeout)

    def create_topic(
        self,
        name: str,
        *,
        queues: int = 8,
        groups: Sequence[str] | None = None,
        priority: bool = False,
        compacted: bool = False,
        lite: bool = False,
        timeout: float | None = None,
    ) -> Topic:
        """Create a topic with `queues` queues on each replica group, or change it to that; `groups`: only on these.

        `priority`: its queues hold the priorities 0 to `queues` - 1, and pop consumers get the highest first.
        `compacted`: it keeps the newest message of each key for good (`Client.table`). Its queues never change: once
        it has messages, it stays in its replica groups.
        `lite`: it is the parent of lite topics (`Client.lite`), and keeps its number of queues.

        Returns once every group has it; the name server shows it within a moment. Raises the error of the first group
        that refused; calling again is harmless.
        """
        return self._portal.call(
            partial(
                self._inner.create_topic,
                name,
                queues=queues,
                groups=groups,
                priority=priority,
                compacted=compacted,
                lite=lite,
            ),
            timeout,
        )

    def topics(self, *, system: bool = False, timeout: float | None = None) -> Sequence[Topic]:
        """All topics, sorted by name; `system`: the system's own and the groups' retry topics too."""
        return self._portal.call(partial(self._inner.topics, system=system), timeout)

    def route(self, topic: str, *, timeout: float | None = None) -> Route:
        """Where a topic lives, asked now. Raises `NoRoute` when no broker has it."""
        return self._portal.call(partial(self._inner.route, topic), timeout)

    def list_topics(self, *, system: bool = False, timeout: float | None = None) -> list[TopicInfo]:
        """All topics with their settings, by name. `system` adds the brokers' own, and retry and dead-letter topics."""
        return self._portal.call(partial(self._inner.list_topics, system=system), timeout)

    def topic_totals(self, *, timeout: float | None = None) -> dict[str, TopicTotal]:
        """The offsets of every topic, summed over its queues. Topics that have never had a message may be absent."""
        return self._portal.call(self._inner.topic_totals, timeout)

    def topic_info(
        self, name: str, *, cluster: str | None = None, broker: str | None = None, timeout: float | None = None
    ) -> TopicInfo:
        """One topic's settings. Raises `NoRoute` if it does not exist."""
        return self._portal.call(partial(self._inner.topic_info, name, cluster=cluster, broker=broker), timeout)

    def topic_queues(
        self, name: str, *, cluster: str | None = None, broker: str | None = None, timeout: float | None = None
    ) -> list[QueueRange]:
        """The offsets in each queue of a topic; empty if it does not exist."""
        return self._portal.call(partial(self._inner.topic_queues, name, cluster=cluster, broker=broker), timeout)

    def topic_readers(
        self, name: str, *, cluster: str | None = None, broker: str | None = None, timeout: float | None = None
    ) -> list[str]:
        """The consumer groups that subscribe to a topic or have offsets in it."""
        return self._portal.call(partial(self._inner.topic_readers, name, cluster=cluster, broker=broker), timeout)

    def topic_rate(self, name: str, group: str = "", *, timeout: float | None = None) -> Rate:
        """Messages sent to a topic or, with `group`, delivered from it to that consumer group."""
        return self._portal.call(partial(self._inner.topic_rate, name, group), timeout)

    def describe_topic(self, name: str, *, timeout: float | None = None) -> TopicDetails:
        """A topic's settings, queues, consumer groups and rate. Raises `NoRoute` if it does not exist."""
        return self._portal.call(partial(self._inner.describe_topic, name), timeout)

    def put_topic(
        self,
        name: str,
        *,
        read_queues: int = 8,
        write_queues: int = 8,
        perm: int = READ_WRITE,
        ordered: bool = False,
        attributes: str = "",
        force: bool = False,
        cluster: str | None = None,
        broker: str | None = None,
        timeout: float | None = None,
    ) -> list[Outcome]:
        """Create a topic or replace its queues and permission, as mqadmin's `updateTopic` does.

        `attributes` are changes: `+name=value,-name`. `force` removes queues even if they have unread messages.
        """
        return self._portal.call(
            partial(
                self._inner.put_topic,
                name,
                read_queues=read_queues,
                write_queues=write_queues,
                perm=perm,
                ordered=ordered,
                attributes=attributes,
                force=force,
                cluster=cluster,
                broker=broker,
            ),
            timeout,
        )

    def update_topic(
        self,
        name: str,
        *,
        queues: int | None = None,
        write_queues: int | None = None,
        perm: int | None = None,
        attributes: str = "",
        cluster: str | None = None,
        broker: str | None = None,
        timeout: float | None = None,
    ) -> list[Outcome]:
        """Change the given settings of an existing topic. `queues` is the number in each replica group.

        A lower `write_queues` lets consumers empty the other queues before they are removed.
        """
        return self._portal.call(
            partial(
                self._inner.update_topic,
                name,
                queues=queues,
                write_queues=write_queues,
                perm=perm,
                attributes=attributes,
                cluster=cluster,
                broker=broker,
            ),
            timeout,
        )

    def set_retention(
        self,
        name: str,
        *,
        age: str | None = None,
        queue_size: str | None = None,
        cluster: str | None = None,
        broker: str | None = None,
        timeout: float | None = None,
    ) -> list[Outcome]:
        """Limit the age of a topic's messages (`2d`) or the size of each queue (`500MiB`); `off` removes a limit."""
        return self._portal.call(
            partial(self._inner.set_retention, name, age=age, queue_size=queue_size, cluster=cluster, broker=broker),
            timeout,
        )

    def purge_topic(
        self,
        name: str,
        *,
        before: datetime | None = None,
        cluster: str | None = None,
        broker: str | None = None,
        timeout: float | None = None,
    ) -> list[Outcome]:
        """Delete a topic's messages, or those stored before a time, whether they were read or not."""
        return self._portal.call(
            partial(self._inner.purge_topic, name, before=before, cluster=cluster, broker=broker), timeout
        )

    def delete_topic(
        self, name: str, *, cluster: str | None = None, broker: str | None = None, timeout: float | None = None
    ) -> list[Outcome]:
        """Delete a topic with its messages and its consumers' offsets. Raises `NoRoute` if it does not exist."""
        return self._portal.call(partial(self._inner.delete_topic, name, cluster=cluster, broker=broker), timeout)

    def list_groups(self, *, system: bool = False, timeout: float | None = None) -> list[GroupInfo]:
        """All consumer groups, by name. `system` adds those of RocketMQ's and trimq's tools."""
        return self._portal.call(partial(self._inner.list_groups, system=system), timeout)

    def group_info(self, name: str, *, timeout: float | None = None) -> GroupInfo:
        """One consumer group's main settings. Raises `NoRoute` if it does not exist."""
        return self._portal.call(partial(self._inner.group_info, name), timeout)

    def group_settings(
        self, name: str, *, cluster: str | None = None, broker: str | None = None, timeout: float | None = None
    ) -> dict[str, Settings]:
        """A consumer group's whole configuration in each replica group that knows it. Raises `NoRoute` if none does."""
        return self._portal.call(partial(self._inner.group_settings, name, cluster=cluster, broker=broker), timeout)

    def group_summaries(self, topic: str | None = None, *, timeout: float | None = None) -> list[Summary]:
        """Each consumer group's members and lag; with a topic, its lag in that topic."""
        return self._portal.call(partial(self._inner.group_summaries, topic), timeout)

    def update_group(
        self,
        name: str,
        *,
        enabled: bool | None = None,
        max_retries: int | None = None,
        ordered: bool | None = None,
        broadcast: bool | None = None,
        settings: Settings | None = None,
        create: bool = True,
        cluster: str | None = None,
        broker: str | None = None,
        timeout: float | None = None,
    ) -> list[Outcome]:
        """Change the given settings of a consumer group, creating it unless `create` is false.

        `settings` are further ones, under the names that `group_settings` returns.
        """
        return self._portal.call(
            partial(
                self._inner.update_group,
                name,
                enabled=enabled,
                max_retries=max_retries,
                ordered=ordered,
                broadcast=broadcast,
                settings=settings,
                create=create,
                cluster=cluster,
                broker=broker,
            ),
            timeout,
        )

    def delete_group(
        self,
        name: str,
        *,
        offsets: bool = True,
        cluster: str | None = None,
        broker: str | None = None,
        timeout: float | None = None,
    ) -> list[Outcome]:
        """Delete a consumer group with its retries and dead letters. Raises `NoRoute` if it does not exist.

        With `offsets=False`, a new group of the same name resumes where this one stopped.
        """
        return self._portal.call(
            partial(self._inner.delete_group, name, offsets=offsets, cluster=cluster, broker=broker), timeout
        )

    def lag(self, group: str, topic: str = "", *, timeout: float | None = None) -> Lag:
        """A consumer group's position in every queue of its topics, or of one, and of their retry topics."""
        return self._portal.call(partial(self._inner.lag, group, topic), timeout)

    def all_lags(self, *, timeout: float | None = None) -> dict[str, Lag]:
        """The lag of every consumer group that has any progress, with one request per replica group."""
        return self._portal.call(self._inner.all_lags, timeout)

    def group_members(self, group: str, *, broker: str | None = None, timeout: float | None = None) -> Members:
        """The members of a consumer group that are connected, to any replica group or to one."""
        return self._portal.call(partial(self._inner.group_members, group, broker=broker), timeout)

    def running_info(
        self, group: str, client_id: str, *, stacks: bool = False, timeout: float | None = None
    ) -> ConsumerRunningInfo:
        """A member's own report of its queues and rates; with `stacks`, also of what its threads are doing."""
        return self._portal.call(partial(self._inner.running_info, group, client_id, stacks=stacks), timeout)

    def producers(
        self, *, cluster: str | None = None, broker: str | None = None, timeout: float | None = None
    ) -> list[ProducerClient]:
        """The connected members of all producer groups."""
        return self._portal.call(partial(self._inner.producers, cluster=cluster, broker=broker), timeout)

    def producer_members(self, group: str, topic: str | None = None, *, timeout: float | None = None) -> list[Member]:
        """The members of a producer group that are connected, to any replica group or to those of a topic."""
        return self._portal.call(partial(self._inner.producer_members, group, topic), timeout)

    def retry_policy(self, group: str, *, timeout: float | None = None) -> RetryPolicy:
        """A consumer group's retry policy. Raises `NoRoute` for an unknown group, `BadRequest` if copies differ."""
        return self._portal.call(partial(self._inner.retry_policy, group), timeout)

    def set_retry_policy(self, group: str, policy: RetryPolicy, *, timeout: float | None = None) -> None:
        """Give a consumer group this policy in every replica group, creating the group if necessary.

        Raises the error of the first replica group that refuses; calling again is harmless.
        """
        self._portal.call(partial(self._inner.set_retry_policy, group, policy), timeout)

    def preview_reset(
        self, group: str, topic: str, to: datetime | Start, *, timeout: float | None = None
    ) -> list[OffsetChange]:
        """What `reset` would do to each queue of a topic."""
        return self._portal.call(partial(self._inner.preview_reset, group, topic, to), timeout)

    def reset(
        self,
        group: str,
        topic: str,
        *,
        to: Position,
        queue: Queue | None = None,
        force: bool = True,
        timeout: float | None = None,
    ) -> Mapping[Queue, int]:
        """Move a consumer group's offsets; running members follow at once. Returns the offsets that were set.

        `to` is a time, a `Start`, or with `queue` an offset of that queue. `force=False` only moves backwards. Raises
        `BrokerError` if no replica group knows the consumer group.
        """
        return self._portal.call(partial(self._inner.reset, group, topic, to=to, queue=queue, force=force), timeout)

    def skip(self, group: str, topic: str, *, timeout: float | None = None) -> Mapping[Queue, int]:
        """Skip what a consumer group has not consumed in a topic. Its retry topics are not affected."""
        return self._portal.call(partial(self._inner.skip, group, topic), timeout)

    def clone(self, source: str, destination: str, topic: str = "", *, timeout: float | None = None) -> None:
        """Copy one consumer group's offsets to another, in one topic or in all of the source's."""
        self._portal.call(partial(self._inner.clone, source, destination, topic), timeout)

    def positions(self, group: str, topic: str, *, timeout: float | None = None) -> Mapping[str, Mapping[Queue, int]]:
        """Client id → the offsets that this member reports to have reached, for the members that report them."""
        return self._portal.call(partial(self._inner.positions, group, topic), timeout)

    def browse(
        self,
        topic: str,
        *,
        queue: Queue | None = None,
        limit: int = 50,
        contains: bytes = b"",
        since: datetime | None = None,
        cursor: str = "",
        newer_than: Mapping[Queue, int] | None = None,
        timeout: float | None = None,
    ) -> MessagePage:
        """A page of a topic or of one queue: the newest first or, with `since`, the oldest from that time on.

        `contains` selects by body. For the next page, repeat the call with the page's `cursor`. Nothing is consumed.
        """
        return self._portal.call(
            partial(
                self._inner.browse,
                topic,
                queue=queue,
                limit=limit,
                contains=contains,
                since=since,
                cursor=cursor,
                newer_than=newer_than,
            ),
            timeout,
        )

    def message_at(self, queue: Queue, offset: int, *, timeout: float | None = None) -> AsyncReceived:
        """The message at an offset. Raises `NoRoute` if there is none."""
        return self._portal.call(partial(self._inner.message_at, queue, offset), timeout)

    def message(self, id: str, topic: str = "", *, timeout: float | None = None) -> AsyncReceived | None:
        """A message by its offset id, or with its topic by its unique id; None when it is not (or no longer) there.

        An offset id works also when the broker whose address is in it is gone: its replica group has the message.
        """
        return self._portal.call(partial(self._inner.message, id, topic), timeout)

    def find(
        self,
        topic: str,
        key: str,
        *,
        since: datetime | None = None,
        until: datetime | None = None,
        limit: int = 32,
        timeout: float | None = None,
    ) -> Sequence[AsyncReceived]:
        """Messages with a business key (or this unique id), newest first, at most 64."""
        return self._portal.call(partial(self._inner.find, topic, key, since=since, until=until, limit=limit), timeout)

    def track(self, message: AsyncReceived, *, timeout: float | None = None) -> Sequence[Track]:
        """Who has consumed a message: one result per consumer group of its topic, as in `mqadmin queryMsgById`."""
        return self._portal.call(partial(self._inner.track, message), timeout)

    def trace(self, id: str, trace_topic: str = TRACE_TOPIC, *, timeout: float | None = None) -> Sequence[Step]:
        """What the traces say of a message (by its unique id or a business key), in order of time; at most 64 trace
        messages are looked at. Clients write them where they were told to (`trimq.connect(trace=True)`).
        """
        return self._portal.call(partial(self._inner.trace, id, trace_topic), timeout)

    def consume_directly(
        self, group: str, client_id: str, message: AsyncReceived, *, timeout: float | None = None
    ) -> ConsumeDirectlyResult:
        """Have one member of a consumer group process a message now, outside its queues and offsets.

        Raises `BrokerError` when that member is not connected (1) or does not answer in time (207).
        """
        return self._portal.call(partial(self._inner.consume_directly, group, client_id, message), timeout)

    def timers(self, topic: str | None = None, *, limit: int = 1000, timeout: float | None = None) -> Sequence[Timed]:
        """Messages that wait for their time, of one topic or of all, by due time; at most about `limit` per group."""
        return self._portal.call(partial(self._inner.timers, topic, limit=limit), timeout)

    def cancel_timer(self, timed: Timed, *, timeout: float | None = None) -> bool:
        """Cancel one of them; False when it does not wait any more."""
        return self._portal.call(partial(self._inner.cancel_timer, timed), timeout)

    def cancel_timers(self, topic: str, ids: Sequence[str], *, timeout: float | None = None) -> Sequence[bool]:
        """Cancel messages by their ids, many at a time; False for each that does not wait (any more)."""
        return self._portal.call(partial(self._inner.cancel_timers, topic, ids), timeout)

    def transactions(self, *, timeout: float | None = None) -> Transactions:
        """The undecided transactions. Apache's brokers do not list them."""
        return self._portal.call(self._inner.transactions, timeout)

    def queue_index(
        self, queue: Queue, offset: int, count: int = 10, *, group: str = "", timeout: float | None = None
    ) -> QueueIndex:
        """The index entries of a queue from an offset on. `group` is the consumer group for `IndexEntry.taken`."""
        return self._portal.call(partial(self._inner.queue_index, queue, offset, count, group=group), timeout)

    def dead_letters(self, group: str, *, timeout: float | None = None) -> AbstractContextManager[DeadLetters]:
        """A consumer group's dead letters, to read and to redrive, for the length of the block."""
        return self._portal.open(self._inner.dead_letters(group), DeadLetters, timeout, "dead_letters")

    def dead_letter_queues(self, group: str = "", *, timeout: float | None = None) -> list[DeadLetterQueue]:
        """The counts of all consumer groups that have dead letters, or of one; the most recent first."""
        return self._portal.call(partial(self._inner.dead_letter_queues, group), timeout)

    def browse_dead_letters(
        self,
        group: str,
        *,
        limit: int = 50,
        contains: bytes = b"",
        only_open: bool = False,
        reason: tuple[str, str] | None = None,
        cursor: str = "",
        timeout: float | None = None,
    ) -> DeadLetterPage:
        """A page of a consumer group's dead letters, the newest first. `reason` is an error type and a reason."""
        return self._portal.call(
            partial(
                self._inner.browse_dead_letters,
                group,
                limit=limit,
                contains=contains,
                only_open=only_open,
                reason=reason,
                cursor=cursor,
            ),
            timeout,
        )

    def dead_letter_reasons(self, group: str, *, limit: int = 10000, timeout: float | None = None) -> Reasons:
        """Group a consumer group's dead letters by cause. Only the newest `limit` are counted."""
        return self._portal.call(partial(self._inner.dead_letter_reasons, group, limit=limit), timeout)

    def set_schedule(
        self, message: Message, name: str, cron: str, zone: str = "UTC", *, timeout: float | None = None
    ) -> Schedule:
        """Create or replace a schedule; see `Client.repeat`."""
        return self._portal.call(partial(self._inner.set_schedule, message, name, cron, zone), timeout)

    def schedules(self, topic: str | None = None, *, timeout: float | None = None) -> Sequence[Schedule]:
        """The cron schedules (`Client.repeat`) of one topic, or of all."""
        return self._portal.call(partial(self._inner.schedules, topic), timeout)

    def cancel_schedule(self, topic: str, name: str, *, timeout: float | None = None) -> bool:
        """End a schedule; False if the topic has none of this name."""
        return self._portal.call(partial(self._inner.cancel_schedule, topic, name), timeout)

    def create_cut(self, name: str, *, timeout: float | None = None) -> Cut:
        """Give a name to the present ends of all queues: in each replica group, to one place of its log."""
        return self._portal.call(partial(self._inner.create_cut, name), timeout)

    def cuts(self, *, timeout: float | None = None) -> Sequence[Cut]:
        """All cuts, the oldest first."""
        return self._portal.call(self._inner.cuts, timeout)

    def delete_cut(self, name: str, *, timeout: float | None = None) -> bool:
        """Forget a cut; False when there is none of this name."""
        return self._portal.call(partial(self._inner.delete_cut, name), timeout)

    def cut_offsets(self, name: str, *topics: str, timeout: float | None = None) -> Mapping[Queue, int]:
        """The first offset after a cut in each queue of these topics, or of all."""
        return self._portal.call(partial(self._inner.cut_offsets, name, *topics), timeout)

    def offsets_at(self, group: str, at: datetime, *topics: str, timeout: float | None = None) -> Mapping[Queue, int]:
        """What a consumer group had committed at a time, in these topics or in all that it reads.

        0 for a queue that it had not begun. Raises `BadRequest` when the log does not reach back far enough.
        """
        return self._portal.call(partial(self._inner.offsets_at, group, at, *topics), timeout)

    def replay(self, group: str, offsets: Mapping[Queue, int], *, timeout: float | None = None) -> None:
        """Have a new consumer group begin at what `cut_offsets` or `offsets_at` gave.

        Raises `BadRequest` and sets nothing when messages from there on are deleted, or the group stands elsewhere in
        one of the queues. A call that was broken off may be repeated.
        """
        self._portal.call(partial(self._inner.replay, group, offsets), timeout)

    def cluster(self, *, timeout: float | None = None) -> Cluster:
        """All replica groups and their addresses, as the name server has them now."""
        return self._portal.call(self._inner.cluster, timeout)

    def replica_groups(self, name: str | None = None, *, timeout: float | None = None) -> list[GroupReport]:
        """The status of all replica groups or of one, as each replica reports it; unreachable ones are in `errors`."""
        return self._portal.call(partial(self._inner.replica_groups, name), timeout)

    def nodes(self, *, timeout: float | None = None) -> list[Node]:
        """The same by broker process, with the statistics of each replica."""
        return self._portal.call(self._inner.nodes, timeout)

    def replicas(
        self, *, cluster: str | None = None, broker: str | None = None, timeout: float | None = None
    ) -> list[ReplicaAddress]:
        """The addresses of all registered replicas."""
        return self._portal.call(partial(self._inner.replicas, cluster=cluster, broker=broker), timeout)

    def replica_status(self, address: str, *, timeout: float | None = None) -> tuple[GroupStatus, ReplicaStatus]:
        """One replica's view of its group, and its own role and log."""
        return self._portal.call(partial(self._inner.replica_status, address), timeout)

    def replica_stats(self, address: str, *, timeout: float | None = None) -> Mapping[str, str]:
        """One replica's rates, disk use and version, under the names of mqadmin's `brokerStatus`."""
        return self._portal.call(partial(self._inner.replica_stats, address), timeout)

    def replica_config(self, address: str, *, timeout: float | None = None) -> Mapping[str, str]:
        """The configuration in force at one replica."""
        return self._portal.call(partial(self._inner.replica_config, address), timeout)

    def replica_terms(self, address: str, *, timeout: float | None = None) -> Mapping[int, range]:
        """Term → the bytes of one replica's log that were written in it."""
        return self._portal.call(partial(self._inner.replica_terms, address), timeout)

    def replication(self, address: str, *, timeout: float | None = None) -> Replication:
        """How far the followers of the replica at this address are."""
        return self._portal.call(partial(self._inner.replication, address), timeout)

    def namesrv_config(self, *, timeout: float | None = None) -> Mapping[str, str]:
        """The configuration of the first name server that responds."""
        return self._portal.call(self._inner.namesrv_config, timeout)

    def set_broker_config(
        self,
        key: str,
        value: str,
        *,
        cluster: str | None = None,
        broker: str | None = None,
        timeout: float | None = None,
    ) -> list[Outcome]:
        """Change a key of running replica groups. An empty value restores that of the configuration file."""
        return self._portal.call(
            partial(self._inner.set_broker_config, key, value, cluster=cluster, broker=broker), timeout
        )

    def clean_up(
        self,
        what: Literal["log", "queues", "topics"] = "log",
        *,
        cluster: str | None = None,
        broker: str | None = None,
        timeout: float | None = None,
    ) -> list[Outcome]:
        """Delete expired log segments now; or, on Apache's brokers, the files of expired queues or deleted topics."""
        return self._portal.call(partial(self._inner.clean_up, what, cluster=cluster, broker=broker), timeout)

    def set_writable(self, broker: str, writable: bool, *, timeout: float | None = None) -> list[Outcome]:
        """Have every name server show a replica group's topics to producers as writable, or as read-only."""
        return self._portal.call(partial(self._inner.set_writable, broker, writable), timeout)

    def create_replica_group(
        self, name: str, hosts: Sequence[str], *, preferred: str = "", timeout: float | None = None
    ) -> dict[str, str]:
        """Create a replica group in the broker processes at these client addresses. Returns node id → address."""
        return self._portal.call(partial(self._inner.create_replica_group, name, hosts, preferred=preferred), timeout)

    def remove_replica_group(
        self, name: str, *, force: bool = False, preview: bool = False, timeout: float | None = None
    ) -> list[str]:
        """Close a drained replica group; with `force`, any. Returns where each replica's files stay."""
        return self._portal.call(partial(self._inner.remove_replica_group, name, force=force, preview=preview), timeout)

    def transfer_leader(self, broker: str, node: str = "", *, timeout: float | None = None) -> None:
        """Hand a replica group's leadership to a node, by default to the one that is best placed."""
        self._portal.call(partial(self._inner.transfer_leader, broker, node), timeout)

    def add_replica(
        self, broker: str, address: str, *, rank: int = -1, wait: float = 30.0, timeout: float | None = None
    ) -> Membership:
        """Add the waiting replica at a client address as a learner. `wait`: seconds to retry, as in an election."""
        return self._portal.call(partial(self._inner.add_replica, broker, address, rank=rank, wait=wait), timeout)

    def promote_learner(
        self, broker: str, node: str, *, wait: float = 30.0, timeout: float | None = None
    ) -> Membership:
        """Make a learner a voter, waiting up to `wait` seconds for it to catch up."""
        return self._portal.call(partial(self._inner.promote_learner, broker, node, wait=wait), timeout)

    def remove_replica(
        self, broker: str, node: str, *, maintenance: bool = False, wait: float = 30.0, timeout: float | None = None
    ) -> Membership:
        """Remove a voter or a learner. `maintenance` allows fewer than three voters to remain."""
        return self._portal.call(
            partial(self._inner.remove_replica, broker, node, maintenance=maintenance, wait=wait), timeout
        )

    def set_strategy(self, broker: str, strategy: str, *, required: int = 0, timeout: float | None = None) -> None:
        """Switch a replica group to `raft`, `sync` or `async`. `required`: for `sync`, the replicas per write."""
        self._portal.call(partial(self._inner.set_strategy, broker, strategy, required=required), timeout)

    def promote_master(self, broker: str, node: str, *, force: bool = False, timeout: float | None = None) -> str:
        """Make a slave the master; with `force`, even if it may lack messages. Returns what may be lost."""
        return self._portal.call(partial(self._inner.promote_master, broker, node, force=force), timeout)

    def trust_log(
        self, broker: str, node: str, *, address: str = "", accept_loss: bool = False, timeout: float | None = None
    ) -> str:
        """Let a suspect replica vote and lead. Returns what may be lost; without `accept_loss`, the error says it."""
        return self._portal.call(
            partial(self._inner.trust_log, broker, node, address=address, accept_loss=accept_loss), timeout
        )

    def accounts(self, *, broker: str | None = None, timeout: float | None = None) -> list[Account]:
        """All accounts, by name; with `broker`, as that replica group has them."""
        return self._portal.call(partial(self._inner.accounts, broker=broker), timeout)

    def account(self, name: str, *, broker: str | None = None, timeout: float | None = None) -> Account | None:
        """One account; None if it does not exist."""
        return self._portal.call(partial(self._inner.account, name, broker=broker), timeout)

    def create_account(
        self,
        name: str,
        *,
        rights: Rights | None = None,
        admin: bool = False,
        secret: str | None = None,
        broker: str | None = None,
        log_in: bool = True,
        timeout: float | None = None,
    ) -> str:
        """Create an account and return its secret. The first must be an admin, and turns authentication on.

        A client without a login then continues as that admin, unless `log_in` is false.
        """
        return self._portal.call(
            partial(
                self._inner.create_account,
                name,
                rights=rights,
                admin=admin,
                secret=secret,
                broker=broker,
                log_in=log_in,
            ),
            timeout,
        )

    def delete_account(self, name: str, *, timeout: float | None = None) -> list[Outcome]:
        """Delete an account with its rights."""
        return self._portal.call(partial(self._inner.delete_account, name), timeout)

    def grant(self, name: str, rights: Rights, *, timeout: float | None = None) -> list[Outcome]:
        """Give an account rights; `rights_of` builds them."""
        return self._portal.call(partial(self._inner.grant, name, rights), timeout)

    def revoke(self, name: str, rights: Rights, *, timeout: float | None = None) -> list[Outcome]:
        """Take rights away. What another pattern allows stays allowed. `changes` has the rights that it had."""
        return self._portal.call(partial(self._inner.revoke, name, rights), timeout)

    def delete_rule(
        self, name: str, resource: str, *, default: bool = False, timeout: float | None = None
    ) -> list[Outcome]:
        """Delete an account's rules for a resource, whether they allow or deny."""
        return self._portal.call(partial(self._inner.delete_rule, name, resource, default=default), timeout)

    def enable_account(self, name: str, enabled: bool = True, *, timeout: float | None = None) -> list[Outcome]:
        """Admit an account, or refuse it, on open connections too."""
        return self._portal.call(partial(self._inner.enable_account, name, enabled), timeout)

    def rotate_secret(self, name: str, secret: str | None = None, *, timeout: float | None = None) -> str:
        """Give an account a second secret and return it. The older one is valid until `finish_rotation`."""
        return self._portal.call(partial(self._inner.rotate_secret, name, secret), timeout)

    def finish_rotation(self, name: str, *, force: bool = False, timeout: float | None = None) -> list[Outcome]:
        """Invalidate the older secret. Without `force`, brokers refuse if it was used within the last hour."""
        return self._portal.call(partial(self._inner.finish_rotation, name, force=force), timeout)

    def check_access(
        self, name: str, action: str, resource: str = "*", *, address: str = "", timeout: float | None = None
    ) -> list[Access]:
        """Whether an account may `send`, `read`, `use` or `look`, from `address` or from this machine."""
        return self._portal.call(partial(self._inner.check_access, name, action, resource, address=address), timeout)

    def audit(self, account: str = "", *, timeout: float | None = None) -> list[AuditEntry]:
        """Recent administrative changes, by anyone or by one account; the newest first."""
        return self._portal.call(partial(self._inner.audit, account), timeout)

    def plan_accounts(
        self, wanted: Mapping[str, tuple[bool, Rights]], *, timeout: float | None = None
    ) -> list[AccountChange]:
        """The steps that give these accounts exactly this admin flag and these rights; see `change_account`."""
        return self._portal.call(partial(self._inner.plan_accounts, wanted), timeout)

    def change_account(self, step: AccountChange, secret: str, *, timeout: float | None = None) -> None:
        """Apply one step of a plan. `secret` is for an account that it creates: the same in every replica group."""
        self._portal.call(partial(self._inner.change_account, step, secret), timeout)

    def import_accounts(self, accounts: Sequence[Mapping[str, str]], *, timeout: float | None = None) -> list[str]:
        """Create or replace accounts from `trimq.plain_acl.read_accounts`. Returns the names of all others."""
        return self._portal.call(partial(self._inner.import_accounts, accounts), timeout)


class DeadLetters:
    """The blocking form of `trimq.admin.dead_letters.DeadLetters`."""

    def __init__(self, inner: AsyncDeadLetters, portal: Portal) -> None:
        self._inner = inner
        self._portal = portal

    @property
    def group(self) -> str:
        return self._inner.group

    def read(self, *, again: bool = True, timeout: float | None = None) -> Iterator[Buried]:
        """All dead letters, oldest first in each replica group; `again=False` leaves out those that were redriven."""
        return self._portal.iterate(partial(self._inner.read, again=again), timeout)

    def find(self, id: str, *, timeout: float | None = None) -> Buried | None:
        """The newest dead letter with this unique id."""
        return self._portal.call(partial(self._inner.find, id), timeout)

    def find_all(self, ids: Sequence[str], *, timeout: float | None = None) -> list[Buried]:
        """The newest dead letter with each of these ids, once each. Raises `NoRoute` if one is missing."""
        return self._portal.call(partial(self._inner.find_all, ids), timeout)

    def at(self, queue: Queue, offset: int, *, timeout: float | None = None) -> Buried | None:
        """The dead letter at an offset of one of the group's dead-letter queues."""
        return self._portal.call(partial(self._inner.at, queue, offset), timeout)

    def redrive(
        self,
        letters: Sequence[Buried] | None = None,
        *,
        to: Literal["group", "topic"] = "group",
        edit: Edit | None = None,
        mark: bool = False,
        timeout: float | None = None,
    ) -> Iterator[Redriven]:
        """Send dead letters again: these, or all that were not redriven before. One result each, as they come.

        Letters that are named count as redriven afterwards only with `mark`.
        A letter that cannot be sent gets its error and holds back the remembered progress, so that it is tried again.
        Quarantined messages always go to their topic, since their group has no consumers.
        """
        return self._portal.iterate(partial(self._inner.redrive, letters, to=to, edit=edit, mark=mark), timeout)
