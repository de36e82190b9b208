"""The blocking `Admin`, which `Client.admin` loads on first use.

Generated from `trimq.Admin` by `python -m tests.client.generate_blocking`.
"""

from __future__ import annotations

from functools import partial

from trimq.blocking.portal import Portal

# isort: split
from collections.abc import Callable, Iterator, Mapping, Sequence
from contextlib import AbstractContextManager
from datetime import datetime
from typing import Literal

from trimq.admin.accounts import Access, Account, AccountChange, AuditEntry, Rights
from trimq.admin.api import Admin as AsyncAdmin
from trimq.admin.consumers import GroupInfo, Lag, Member, Members, OffsetChange, ProducerClient, Settings, Summary
from trimq.admin.dead_letters import DeadLetterMessage, DeadLetterPage, DeadLetterQueue, Edit, Reasons, Redriven
from trimq.admin.dead_letters import DeadLetters as AsyncDeadLetters
from trimq.admin.findings import Finding
from trimq.admin.history import Savepoint, Schedule
from trimq.admin.jobs import JobPage, TaskSummary
from trimq.admin.messages import MessagePage, QueueIndex, Track, Transactions
from trimq.admin.quotas import QuotaUse
from trimq.admin.replica_groups import Cluster, Drained, GroupReport, Membership, Node, Replication
from trimq.admin.session import Outcome, ReplicaAddress
from trimq.admin.topic_requests import READ_WRITE
from trimq.admin.topics import QueueRange, Rate, Topic, TopicDetails, TopicInfo, TopicTotal
from trimq.client.job_status import JobStatus
from trimq.client.model import Message, Position, Queue, Timed
from trimq.client.model import Received as AsyncReceived
from trimq.client.routes import Route
from trimq.message.retry import RetryPolicy
from trimq.message.trace import TRACE_TOPIC, Step
from trimq.wire.body.group import GroupStatus, ReplicaStatus
from trimq.wire.body.jobs import JobState
from trimq.wire.body.running import ConsumeDirectlyResult, ConsumerRunningInfo
from trimq.wire.command import Command


class Admin:
    """The blocking form of `trimq.admin.api.Admin`."""

    def __init__(self, inner: AsyncAdmin, portal: Portal) -> None:
        self._inner = inner
        self._portal = portal

    def diagnose(self, *, timeout: float | None = None) -> list[Finding]:
        """Run the checks of `trimq doctor` and return the findings, which are empty for a healthy cluster.

        For example:

            findings = mq.admin.diagnose()
            print([finding.seen for finding in findings])
        """
        return self._portal.call(self._inner.diagnose, timeout)

    def invoke(self, addr: str, command: Command, *, timeout: float | None = None) -> Command:
        """Send a raw request to an address and return the response, whatever its code. May raise `Disconnected`."""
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
        until_done: bool = False,
        timeout: float | None = None,
    ) -> Topic:
        """Create or update a topic with `queues` queues in each undrained replica group, or in `groups`.

            mq.admin.create_topic("bills", queues=4)

        - `priority`: the queues hold the priorities 0 to `queues` - 1, and pop consumers receive the highest first.
        - `compacted`: the newest message of each key is kept indefinitely (see `Client.table`). The queues never
          change, so once the topic has messages it stays in its replica groups.
        - `lite`: the topic is a parent of lite topics (see `Client.lite`), and its number of queues is fixed.
        - `until_done`: unfinished messages and open dead letters are kept, whatever their age and the disk's usage.

        Returns once the running replica groups have the topic. One that is down gets it when it returns. Raises the
        error of the first replica group that rejects it. The call is safe to retry. Changing the queues of a topic with
        strict order needs all replica groups.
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
                until_done=until_done,
            ),
            timeout,
        )

    def topics(self, *, system: bool = False, timeout: float | None = None) -> Sequence[Topic]:
        """Return all topics, sorted by name. `system` includes system, retry and dead-letter topics."""
        return self._portal.call(partial(self._inner.topics, system=system), timeout)

    def route(self, topic: str, *, timeout: float | None = None) -> Route:
        """Fetch a topic's current route from the name server. Raises `NoRoute` if no broker has the topic."""
        return self._portal.call(partial(self._inner.route, topic), timeout)

    def list_topics(self, *, system: bool = False, timeout: float | None = None) -> list[TopicInfo]:
        """Return all topics with their settings, sorted by name.

            for topic in mq.admin.list_topics():
                print(topic.name, topic.queues)

        `system` includes system, retry and dead-letter topics.
        """
        return self._portal.call(partial(self._inner.list_topics, system=system), timeout)

    def topic_totals(self, *, timeout: float | None = None) -> dict[str, TopicTotal]:
        """Return the message totals of every topic. Topics that have never had a message may be absent."""
        return self._portal.call(self._inner.topic_totals, timeout)

    def topic_sizes(self, names: Sequence[str], *, timeout: float | None = None) -> dict[str, int]:
        """Return the bytes of the messages that these topics hold, counting one replica.

        A topic is absent if a replica group could not tell its size within a second, or is too old to tell.
        """
        return self._portal.call(partial(self._inner.topic_sizes, names), timeout)

    def topic_info(
        self, name: str, *, cluster: str | None = None, broker: str | None = None, timeout: float | None = None
    ) -> TopicInfo:
        """Return a topic's settings. Raises `NoRoute` if it does not exist."""
        return self._portal.call(partial(self._inner.topic_info, name, cluster=cluster, broker=broker), timeout)

    def topic_queues(
        self, name: str, *, cluster: str | None = None, broker: str | None = None, timeout: float | None = None
    ) -> list[QueueRange]:
        """Return the offset range of each queue of a topic, or an empty list if the topic does not exist."""
        return self._portal.call(partial(self._inner.topic_queues, name, cluster=cluster, broker=broker), timeout)

    def topic_readers(
        self, name: str, *, cluster: str | None = None, broker: str | None = None, timeout: float | None = None
    ) -> list[str]:
        """Return the consumer groups that subscribe to a topic or have offsets in it."""
        return self._portal.call(partial(self._inner.topic_readers, name, cluster=cluster, broker=broker), timeout)

    def topic_rate(self, name: str, group: str = "", *, timeout: float | None = None) -> Rate:
        """Return the rate of messages sent to a topic or, with `group`, delivered from it to that consumer group."""
        return self._portal.call(partial(self._inner.topic_rate, name, group), timeout)

    def describe_topic(self, name: str, *, timeout: float | None = None) -> TopicDetails:
        """Return a topic's settings, queues, consumer groups and rate. Raises `NoRoute` if it does not exist.

        For example:

            topic = mq.admin.describe_topic("orders")
            print(topic.messages, "messages, read by", topic.readers)
        """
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
        groups: Sequence[str] = (),
        timeout: float | None = None,
    ) -> list[Outcome]:
        """Create a topic or replace its queue counts and permission, like mqadmin's `updateTopic`.

        `attributes` is a list of edits: `+name=value,-name`. `force` removes queues even if they have unread messages.
        `groups` limits the change to these replica groups. Unlike with `broker`, the topic cannot get a second kind.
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
                groups=groups,
            ),
            timeout,
        )

    def extend_topic(
        self, name: str, groups: Sequence[str] = (), *, force: bool = False, timeout: float | None = None
    ) -> list[Outcome]:
        """Add a topic to these replica groups, by default to all of its cluster that are not drained.

        They get the queue counts, permission and attributes that it has in its first replica group that is not drained.
        Order keys then map to different queues. Those that have the topic are left unchanged, and have no outcome.
        `force` is as for `update_topic`.
        """
        return self._portal.call(partial(self._inner.extend_topic, name, groups, force=force), timeout)

    def update_topic(
        self,
        name: str,
        *,
        queues: int | None = None,
        write_queues: int | None = None,
        perm: int | None = None,
        attributes: str = "",
        force: bool = False,
        cluster: str | None = None,
        broker: str | None = None,
        timeout: float | None = None,
    ) -> list[Outcome]:
        """Change the given settings of an existing topic. `queues` is the number per replica group.

            mq.admin.update_topic("orders", queues=16)

        Lowering `write_queues` first lets consumers drain the other queues before they are removed. A topic with
        strict order gets other queues only when all its messages are finished, or with `force`.
        """
        return self._portal.call(
            partial(
                self._inner.update_topic,
                name,
                queues=queues,
                write_queues=write_queues,
                perm=perm,
                attributes=attributes,
                force=force,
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
        until_done: bool | None = None,
        cluster: str | None = None,
        broker: str | None = None,
        timeout: float | None = None,
    ) -> list[Outcome]:
        """Limit the age of a topic's messages (`2d`) or the size of each queue (`500MiB`); `off` removes a limit.

            mq.admin.set_retention("orders", age="2d", queue_size="500MiB")

        `until_done` turns keeping unfinished messages on or off.
        """
        return self._portal.call(
            partial(
                self._inner.set_retention,
                name,
                age=age,
                queue_size=queue_size,
                until_done=until_done,
                cluster=cluster,
                broker=broker,
            ),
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
        """Delete all of a topic's messages, or those stored before a time, whether or not they were consumed.

        For example:

            mq.admin.purge_topic("orders", before=datetime.now(UTC) - timedelta(days=1))
        """
        return self._portal.call(
            partial(self._inner.purge_topic, name, before=before, cluster=cluster, broker=broker), timeout
        )

    def delete_topic(
        self, name: str, *, cluster: str | None = None, broker: str | None = None, timeout: float | None = None
    ) -> list[Outcome]:
        """Delete a topic with its messages and its consumers' offsets. Raises `NoRoute` if it does not exist."""
        return self._portal.call(partial(self._inner.delete_topic, name, cluster=cluster, broker=broker), timeout)

    def list_groups(self, *, system: bool = False, timeout: float | None = None) -> list[GroupInfo]:
        """Return all consumer groups, sorted by name. `system` includes those used by RocketMQ's and trimq's tools."""
        return self._portal.call(partial(self._inner.list_groups, system=system), timeout)

    def deleted_groups(self, *, timeout: float | None = None) -> list[str]:
        """Return the deleted consumer groups that have kept their offsets. `delete_group` deletes those too."""
        return self._portal.call(self._inner.deleted_groups, timeout)

    def group_info(self, name: str, *, timeout: float | None = None) -> GroupInfo:
        """Return a consumer group's main settings. Raises `NoRoute` if it does not exist."""
        return self._portal.call(partial(self._inner.group_info, name), timeout)

    def group_settings(
        self, name: str, *, cluster: str | None = None, broker: str | None = None, timeout: float | None = None
    ) -> dict[str, Settings]:
        """Return a consumer group's full configuration by replica group. Raises `NoRoute` if it does not exist."""
        return self._portal.call(partial(self._inner.group_settings, name, cluster=cluster, broker=broker), timeout)

    def group_summaries(self, topic: str | None = None, *, timeout: float | None = None) -> list[Summary]:
        """Return each consumer group's members and lag. With `topic`, count only the lag in that topic."""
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

            mq.admin.update_group("billing", enabled=False)  # its members get no messages until it is enabled

        `settings` holds additional settings, under the names that `group_settings` returns.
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

        With `offsets=False`, a new group of the same name resumes at its oldest unfinished messages. Until then, the
        offsets count as a group for quotas and limits, and another call deletes them.
        """
        return self._portal.call(
            partial(self._inner.delete_group, name, offsets=offsets, cluster=cluster, broker=broker), timeout
        )

    def lag(self, group: str, topic: str = "", *, timeout: float | None = None) -> Lag:
        """Return a consumer group's lag in every queue of its topics (or of `topic`) and their retry topics.

        For example:

            lag = mq.admin.lag("billing")
            print(lag.messages, "messages are waiting, of which", lag.retries, "are retries")
        """
        return self._portal.call(partial(self._inner.lag, group, topic), timeout)

    def all_lags(self, *, timeout: float | None = None) -> dict[str, Lag]:
        """Return the lag of every consumer group that has offsets, using one request per replica group.

        For example:

            for group, lag in mq.admin.all_lags().items():
                print(group, lag.messages)
        """
        return self._portal.call(self._inner.all_lags, timeout)

    def group_members(self, group: str, *, broker: str | None = None, timeout: float | None = None) -> Members:
        """Return the connected members of a consumer group. With `broker`, query only that replica group."""
        return self._portal.call(partial(self._inner.group_members, group, broker=broker), timeout)

    def running_info(
        self, group: str, client_id: str, *, stacks: bool = False, timeout: float | None = None
    ) -> ConsumerRunningInfo:
        """Return a member's own report of its queues and rates. `stacks` adds its stack traces."""
        return self._portal.call(partial(self._inner.running_info, group, client_id, stacks=stacks), timeout)

    def producers(
        self, *, cluster: str | None = None, broker: str | None = None, timeout: float | None = None
    ) -> list[ProducerClient]:
        """Return the connected members of all producer groups."""
        return self._portal.call(partial(self._inner.producers, cluster=cluster, broker=broker), timeout)

    def producer_members(self, group: str, topic: str | None = None, *, timeout: float | None = None) -> list[Member]:
        """Return the connected members of a producer group. With `topic`, query only that topic's replica groups."""
        return self._portal.call(partial(self._inner.producer_members, group, topic), timeout)

    def retry_policy(self, group: str, *, timeout: float | None = None) -> RetryPolicy:
        """Return a consumer group's retry policy.

        Raises `NoRoute` if the group does not exist, and `BadRequest` if the policy differs between replica groups.
        """
        return self._portal.call(partial(self._inner.retry_policy, group), timeout)

    def set_retry_policy(self, group: str, policy: RetryPolicy, *, timeout: float | None = None) -> None:
        """Set a consumer group's retry policy in every replica group, creating the consumer group if necessary.

            mq.admin.set_retry_policy("billing", trimq.RetryPolicy(max_attempts=5, delays=[1, 10, 60]))

        Raises the error of the first replica group that rejects it. The call is safe to retry.
        """
        self._portal.call(partial(self._inner.set_retry_policy, group, policy), timeout)

    def preview_reset(
        self, group: str, topic: str, to: Position, *, timeout: float | None = None
    ) -> list[OffsetChange]:
        """Return the effect that `reset` would have on each queue of a topic, without changing anything.

        For example:

            for change in mq.admin.preview_reset("billing", "orders", trimq.Start.LAST):
                print(change.queue, "would skip", change.moves)
        """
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
        """Reset a consumer group's offsets and return the new ones. Running members follow immediately.

            mq.admin.reset("billing", "orders", to=datetime.now(UTC) - timedelta(hours=1))

        `to` is a time, a `Start` or, together with `queue`, an offset in that queue. With `force=False`, offsets only
        move backwards. Raises `BrokerError` if the consumer group does not exist in any replica group.
        """
        return self._portal.call(partial(self._inner.reset, group, topic, to=to, queue=queue, force=force), timeout)

    def skip(self, group: str, topic: str, *, timeout: float | None = None) -> Mapping[Queue, int]:
        """Skip a consumer group's backlog in a topic. Its retry topics are not affected."""
        return self._portal.call(partial(self._inner.skip, group, topic), timeout)

    def clone(self, source: str, destination: str, topic: str = "", *, timeout: float | None = None) -> None:
        """Copy one consumer group's offsets to another, for one topic or for all but the source's retry topics."""
        self._portal.call(partial(self._inner.clone, source, destination, topic), timeout)

    def positions(self, group: str, topic: str, *, timeout: float | None = None) -> Mapping[str, Mapping[Queue, int]]:
        """Return each member's self-reported offsets, by client id. Members that do not report are omitted."""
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
        """Return a page of messages from a topic or one queue, without consuming them.

            page = mq.admin.browse("orders", limit=10)
            for message in page.messages:
                print(message.stored_at, message.text)

        Messages are ordered newest first or, with `since`, oldest first from that time. `contains` filters by a
        substring of the body. To get the next page, repeat the call with the page's `cursor`.

        Raises `NoRoute` if some of the messages are in a queue that is down or write-only. A page that skips
        those within `partial_results` is marked `is_partial`, and so are later pages, which may lack them too.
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
        """Return the message at an offset. Raises `NoRoute` if there is none."""
        return self._portal.call(partial(self._inner.message_at, queue, offset), timeout)

    def message(self, id: str, topic: str = "", *, timeout: float | None = None) -> AsyncReceived | None:
        """Return a message by its offset id or, given `topic`, its unique id. Returns None if it is not found.

        An offset id works even if the broker whose address it contains no longer exists, because the replica group
        still has the message. Raises `NoRoute` if it may be in a replica group that is down or has no leader.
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
        """Return the messages with this business key or unique id, newest first. `limit` is at most 64.

        For example:

            for message in mq.admin.find("orders", "42"):  # sent with keys=["42"]
                print(message.stored_at, message.text)
        """
        return self._portal.call(partial(self._inner.find, topic, key, since=since, until=until, limit=limit), timeout)

    def track(self, message: AsyncReceived, *, timeout: float | None = None) -> Sequence[Track]:
        """Return the state of a message in each consumer group of its topic, like `mqadmin queryMsgById`."""
        return self._portal.call(partial(self._inner.track, message), timeout)

    def trace(self, id: str, trace_topic: str = TRACE_TOPIC, *, timeout: float | None = None) -> Sequence[Step]:
        """Return the trace of a message, by unique id or business key, in chronological order.

        At most 64 trace messages are read. Clients write them only if tracing is enabled (`trimq.connect(trace=True)`).
        """
        return self._portal.call(partial(self._inner.trace, id, trace_topic), timeout)

    def consume_directly(
        self, group: str, client_id: str, message: AsyncReceived, *, timeout: float | None = None
    ) -> ConsumeDirectlyResult:
        """Make one member of a consumer group process a message now, regardless of its queues and offsets.

        Raises `BrokerError` if the member is not connected (code 1) or does not respond in time (code 207).
        """
        return self._portal.call(partial(self._inner.consume_directly, group, client_id, message), timeout)

    def timers(self, topic: str | None = None, *, limit: int = 1000, timeout: float | None = None) -> Sequence[Timed]:
        """Return the pending delayed messages of one topic or of all, sorted by due time.

            for timed in mq.admin.timers("reminders"):
                print(timed.id, timed.due)

        At most about `limit` are returned per replica group.
        """
        return self._portal.call(partial(self._inner.timers, topic, limit=limit), timeout)

    def cancel_timer(self, timed: Timed, *, timeout: float | None = None) -> bool:
        """Cancel a message returned by `timers`. Returns False if it is no longer pending."""
        return self._portal.call(partial(self._inner.cancel_timer, timed), timeout)

    def cancel_timers(self, topic: str, ids: Sequence[str], *, timeout: float | None = None) -> Sequence[bool]:
        """Cancel delayed messages by id, concurrently. The result is False for each one that is not pending."""
        return self._portal.call(partial(self._inner.cancel_timers, topic, ids), timeout)

    def transactions(self, *, timeout: float | None = None) -> Transactions:
        """Return the open transactions. Apache RocketMQ brokers do not list them."""
        return self._portal.call(self._inner.transactions, timeout)

    def queue_index(
        self, queue: Queue, offset: int, count: int = 10, *, group: str = "", timeout: float | None = None
    ) -> QueueIndex:
        """Return a queue's index entries from `offset` on. `group` is the consumer group for `IndexEntry.taken`."""
        return self._portal.call(partial(self._inner.queue_index, queue, offset, count, group=group), timeout)

    def job(self, topic: str, id: str, *, group: str = "", timeout: float | None = None) -> JobStatus:
        """Return what has become of a job. Raises `NoRoute` if that may depend on a replica group that is down.

        For example:

            status = mq.admin.job("shop-bill", job_id)
            print(status.state, status.error)
        """
        return self._portal.call(partial(self._inner.job, topic, id, group=group), timeout)

    def find_jobs(self, topic: str, key: str, *, group: str = "", timeout: float | None = None) -> Sequence[JobStatus]:
        """Return the newest jobs with this id, idempotency key or message key, newest first.

        For example:

            for status in mq.admin.find_jobs("shop-bill", "order-43"):
                print(status.id, status.state)
        """
        return self._portal.call(partial(self._inner.find_jobs, topic, key, group=group), timeout)

    def cancel_job(self, topic: str, id: str, *, group: str = "", timeout: float | None = None) -> bool:
        """Remove a job that is not running, also a dead one. Return whether it is cancelled now.

            mq.admin.cancel_job("shop-bill", job_id)

        A scheduled job is recalled, so no other consumer group gets it either.
        """
        return self._portal.call(partial(self._inner.cancel_job, topic, id, group=group), timeout)

    def retry_job(
        self, topic: str, id: str, *, group: str = "", again: bool = False, timeout: float | None = None
    ) -> bool:
        """Run a retrying or dead job now, and with `again` also one that is done. Return False for any other.

        For example:

            for status in mq.admin.find_jobs("shop-bill", "order-43"):
                mq.admin.retry_job("shop-bill", status.id)
        """
        return self._portal.call(partial(self._inner.retry_job, topic, id, group=group, again=again), timeout)

    def jobs(
        self,
        topic: str,
        state: JobState | str,
        *,
        group: str = "",
        limit: int = 50,
        cursor: str = "",
        timeout: float | None = None,
    ) -> JobPage:
        """Return a page of the jobs in one state: unfinished ones oldest first, and the others newest first.

            page = mq.admin.jobs("shop-bill", "dead", limit=10)
            for status in page.jobs:
                print(status.id, status.error)

        With several replica groups, each fills an equal share of the page. Raises `NoRoute` if one is down.
        """
        return self._portal.call(
            partial(self._inner.jobs, topic, state, group=group, limit=limit, cursor=cursor), timeout
        )

    def tasks(self, topic: str = "", *, timeout: float | None = None) -> list[TaskSummary]:
        """Return the counts of all tasks that the account may see, or of those with one topic.

        For example:

            for task in mq.admin.tasks():
                print(task.topic, task.waiting, task.running, task.dead)
        """
        return self._portal.call(partial(self._inner.tasks, topic), timeout)

    def task(self, topic: str, *, group: str = "", timeout: float | None = None) -> TaskSummary:
        """Return the counts of one task. Without `group`, that is the topic's only one, or the one with its name."""
        return self._portal.call(partial(self._inner.task, topic, group=group), timeout)

    def dead_letters(self, group: str, *, timeout: float | None = None) -> AbstractContextManager[DeadLetters]:
        """Open a consumer group's dead letters for reading and redriving.

        For example:

            with mq.admin.dead_letters("billing") as letters:
                for letter in letters.read():
                    print(letter.id, letter.reason, letter.attempts)
        """
        return self._portal.open(self._inner.dead_letters(group), DeadLetters, timeout, "dead_letters")

    def dead_letter_queues(self, group: str = "", *, timeout: float | None = None) -> list[DeadLetterQueue]:
        """Return the dead-letter counts of one consumer group, or of all that have any, most recent first.

        For example:

            for counts in mq.admin.dead_letter_queues():
                print(counts.group, counts.open, "of", counts.total)
        """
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
        """Return a page of a consumer group's dead letters, newest first.

        `reason` filters by an (error type, reason) pair, and `only_open` omits letters that were redriven. Later
        pages report an earlier page's gap within `partial_results`, and otherwise log a warning.
        """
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
        """Group a consumer group's dead letters by cause. Only the newest `limit` are counted.

        For example:

            for cause in mq.admin.dead_letter_reasons("billing").reasons:
                print(cause.open, cause.error_type, cause.reason)
        """
        return self._portal.call(partial(self._inner.dead_letter_reasons, group, limit=limit), timeout)

    def set_schedule(
        self, message: Message, name: str, cron: str, zone: str = "UTC", *, timeout: float | None = None
    ) -> Schedule:
        """Create or replace a schedule; see `Client.repeat`."""
        return self._portal.call(partial(self._inner.set_schedule, message, name, cron, zone), timeout)

    def schedules(self, topic: str | None = None, *, timeout: float | None = None) -> Sequence[Schedule]:
        """Return the cron schedules (see `Client.repeat`) of one topic, or of all topics.

        For example:

            for schedule in mq.admin.schedules("reports"):
                print(schedule.name, schedule.cron, schedule.due)
        """
        return self._portal.call(partial(self._inner.schedules, topic), timeout)

    def cancel_schedule(self, topic: str, name: str, *, timeout: float | None = None) -> bool:
        """Cancel a schedule. Returns False if the topic has no schedule with this name.

            mq.admin.cancel_schedule("reports", "morning")

        Raises `NoRoute` if a replica group of the topic is down, because it may have a copy.
        """
        return self._portal.call(partial(self._inner.cancel_schedule, topic, name), timeout)

    def create_savepoint(self, name: str, *, timeout: float | None = None) -> Savepoint:
        """Create a savepoint at the current end of all queues. Raises `BadRequest` if the name is in use.

        In each replica group, the savepoint is a single position in the log. It replaces one of this name that an
        interrupted call left in only some replica groups.
        """
        return self._portal.call(partial(self._inner.create_savepoint, name), timeout)

    def savepoints(self, *, timeout: float | None = None) -> Sequence[Savepoint]:
        """Return all savepoints, oldest first. Each lists the replica groups that are down as `missing`."""
        return self._portal.call(self._inner.savepoints, timeout)

    def delete_savepoint(self, name: str, *, timeout: float | None = None) -> bool:
        """Delete a savepoint. Returns False if it does not exist."""
        return self._portal.call(partial(self._inner.delete_savepoint, name), timeout)

    def savepoint_offsets(self, name: str, *topics: str, timeout: float | None = None) -> Mapping[Queue, int]:
        """Return the first offset after a savepoint in each queue of these topics, or of all topics."""
        return self._portal.call(partial(self._inner.savepoint_offsets, name, *topics), timeout)

    def create_cut(self, name: str, *, timeout: float | None = None) -> Savepoint:
        """An alias of `create_savepoint`."""
        return self._portal.call(partial(self._inner.create_cut, name), timeout)

    def cuts(self, *, timeout: float | None = None) -> Sequence[Savepoint]:
        """An alias of `savepoints`."""
        return self._portal.call(self._inner.cuts, timeout)

    def delete_cut(self, name: str, *, timeout: float | None = None) -> bool:
        """An alias of `delete_savepoint`."""
        return self._portal.call(partial(self._inner.delete_cut, name), timeout)

    def cut_offsets(self, name: str, *topics: str, timeout: float | None = None) -> Mapping[Queue, int]:
        """An alias of `savepoint_offsets`."""
        return self._portal.call(partial(self._inner.cut_offsets, name, *topics), timeout)

    def offsets_at(self, group: str, at: datetime, *topics: str, timeout: float | None = None) -> Mapping[Queue, int]:
        """Return the offsets that a consumer group had committed at a time, in these topics or in all that it reads.

        The offset is 0 for a queue that the group had not started reading. Raises `BadRequest` if the log does not go
        back far enough.
        """
        return self._portal.call(partial(self._inner.offsets_at, group, at, *topics), timeout)

    def replay(self, group: str, offsets: Mapping[Queue, int], *, timeout: float | None = None) -> None:
        """Start a new consumer group at the offsets returned by `savepoint_offsets` or `offsets_at`.

            mq.admin.create_savepoint("before-release")
            mq.admin.replay("billing-again", mq.admin.savepoint_offsets("before-release", "orders"))

        Raises `BadRequest` and changes nothing if messages from those offsets on have been deleted, or if the group
        already has a different offset in one of the queues. An interrupted call is safe to retry.
        """
        self._portal.call(partial(self._inner.replay, group, offsets), timeout)

    def cluster(self, *, timeout: float | None = None) -> Cluster:
        """Return all replica groups and their addresses, as currently registered with the name server."""
        return self._portal.call(self._inner.cluster, timeout)

    def replica_groups(self, name: str | None = None, *, timeout: float | None = None) -> list[GroupReport]:
        """Return the status of all replica groups, or of one. Unreachable replicas are listed in `errors`."""
        return self._portal.call(partial(self._inner.replica_groups, name), timeout)

    def nodes(self, *, timeout: float | None = None) -> list[Node]:
        """Return the status and statistics of all replicas, grouped by broker process."""
        return self._portal.call(self._inner.nodes, timeout)

    def replicas(
        self, *, cluster: str | None = None, broker: str | None = None, timeout: float | None = None
    ) -> list[ReplicaAddress]:
        """Return the addresses of all registered replicas."""
        return self._portal.call(partial(self._inner.replicas, cluster=cluster, broker=broker), timeout)

    def replica_status(self, address: str, *, timeout: float | None = None) -> tuple[GroupStatus, ReplicaStatus]:
        """Return a replica's view of its group, and its own role and log state."""
        return self._portal.call(partial(self._inner.replica_status, address), timeout)

    def replica_stats(self, address: str, *, timeout: float | None = None) -> Mapping[str, str]:
        """Return a replica's rates, disk usage and version, under the keys of mqadmin's `brokerStatus`."""
        return self._portal.call(partial(self._inner.replica_stats, address), timeout)

    def replica_config(self, address: str, *, timeout: float | None = None) -> Mapping[str, str]:
        """Return a replica's effective configuration."""
        return self._portal.call(partial(self._inner.replica_config, address), timeout)

    def replica_terms(self, address: str, *, timeout: float | None = None) -> Mapping[int, range]:
        """Return the byte range of a replica's log that was written in each term."""
        return self._portal.call(partial(self._inner.replica_terms, address), timeout)

    def replication(self, address: str, *, timeout: float | None = None) -> Replication:
        """Return the replication progress of the followers of the replica at this address."""
        return self._portal.call(partial(self._inner.replication, address), timeout)

    def namesrv_config(self, *, timeout: float | None = None) -> Mapping[str, str]:
        """Return the configuration of the first name server that responds."""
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
        """Change a setting of running replica groups. An empty value restores the value in the configuration file."""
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
        """Delete expired log segments now.

        On Apache RocketMQ brokers, "queues" deletes the files of expired queues, and "topics" those of deleted topics.
        On trimq brokers, "queues" drops the expired mapping items of logical queues.
        """
        return self._portal.call(partial(self._inner.clean_up, what, cluster=cluster, broker=broker), timeout)

    def set_writable(self, broker: str, writable: bool, *, timeout: float | None = None) -> list[Outcome]:
        """Mark a replica group's topics as writable or read-only in the routes of every name server."""
        return self._portal.call(partial(self._inner.set_writable, broker, writable), timeout)

    def create_replica_group(
        self, name: str, hosts: Sequence[str], *, preferred: str = "", timeout: float | None = None
    ) -> dict[str, str]:
        """Create a replica group in the broker processes at these client addresses. Returns node id → address.

        Repeating the call adds the replicas that an interrupted one did not create.
        """
        return self._portal.call(partial(self._inner.create_replica_group, name, hosts, preferred=preferred), timeout)

    def drain_replica_group(
        self,
        name: str,
        to: Sequence[str] = (),
        *,
        wait_s: float = 600.0,
        preview: bool = False,
        force: bool = False,
        on_step: Callable[[str], None] = lambda _: None,
        on_wait: Callable[[list[str]], None] = lambda _: None,
        timeout: float | None = None,
    ) -> Drained:
        """Send a replica group's new messages to the others, or to those in `to`, and wait until it is consumed.

        It is drained if nothing is `left` after at most `wait_s` seconds; otherwise, repeat the call. `on_step` gets
        each step before the wait, and `on_wait` what is left during it. The keys of a topic with strict order move only
        when all its messages are finished, or with `force`.
        """
        return self._portal.call(
            partial(
                self._inner.drain_replica_group,
                name,
                to,
                wait_s=wait_s,
                preview=preview,
                force=force,
                on_step=on_step,
                on_wait=on_wait,
            ),
            timeout,
        )

    def remove_replica_group(
        self, name: str, *, force: bool = False, preview: bool = False, timeout: float | None = None
    ) -> list[str]:
        """Remove a replica group, which must be drained unless `force` is true.

        Returns a line per replica with the location of its remaining files.
        """
        return self._portal.call(partial(self._inner.remove_replica_group, name, force=force, preview=preview), timeout)

    def forget_replica_group(self, name: str, *, timeout: float | None = None) -> list[str]:
        """Make the name servers forget a replica group that is down, so that a waiting broker can take its name.

        It stops no broker, and refuses to hide an outage. Returns the name servers that had reported it as down.
        """
        return self._portal.call(partial(self._inner.forget_replica_group, name), timeout)

    def transfer_leader(self, broker: str, node: str = "", *, timeout: float | None = None) -> None:
        """Transfer a replica group's leadership to a node, by default to the most suitable one."""
        self._portal.call(partial(self._inner.transfer_leader, broker, node), timeout)

    def move_home(self, broker: str, *, timeout: float | None = None) -> str:
        """Make a replica group the home of the directory, and return the former one, which need not be running."""
        return self._portal.call(partial(self._inner.move_home, broker), timeout)

    def add_replica(
        self, broker: str, address: str, *, rank: int = -1, wait: float = 30.0, timeout: float | None = None
    ) -> Membership:
        """Add the replica that is waiting to join at a client address, as a learner.

        Retries for up to `wait` seconds, for example during an election.
        """
        return self._portal.call(partial(self._inner.add_replica, broker, address, rank=rank, wait=wait), timeout)

    def promote_learner(
        self, broker: str, node: str, *, wait: float = 30.0, timeout: float | None = None
    ) -> Membership:
        """Promote a learner to a voter, waiting up to `wait` seconds for it to catch up."""
        return self._portal.call(partial(self._inner.promote_learner, broker, node, wait=wait), timeout)

    def remove_replica(
        self, broker: str, node: str, *, maintenance: bool = False, wait: float = 30.0, timeout: float | None = None
    ) -> Membership:
        """Remove a voter or a learner. `maintenance` allows fewer than three voters to remain."""
        return self._portal.call(
            partial(self._inner.remove_replica, broker, node, maintenance=maintenance, wait=wait), timeout
        )

    def set_strategy(self, broker: str, strategy: str, *, required: int = 0, timeout: float | None = None) -> None:
        """Switch a replica group to `raft`, `sync` or `async` replication.

        For `sync`, `required` is the number of replicas that must store each write.
        """
        self._portal.call(partial(self._inner.set_strategy, broker, strategy, required=required), timeout)

    def promote_master(self, broker: str, node: str, *, force: bool = False, timeout: float | None = None) -> str:
        """Promote a slave to master, and return a description of what may be lost.

        `force` promotes it even if it may be missing messages.
        """
        return self._portal.call(partial(self._inner.promote_master, broker, node, force=force), timeout)

    def trust_log(
        self, broker: str, node: str, *, address: str = "", accept_loss: bool = False, timeout: float | None = None
    ) -> str:
        """Allow a suspect replica to vote and become leader, and return a description of what may be lost.

        Without `accept_loss`, an error with that description is raised instead.
        """
        return self._portal.call(
            partial(self._inner.trust_log, broker, node, address=address, accept_loss=accept_loss), timeout
        )

    def accounts(self, *, broker: str | None = None, timeout: float | None = None) -> list[Account]:
        """Return all accounts, sorted by name. With `broker`, read only that replica group."""
        return self._portal.call(partial(self._inner.accounts, broker=broker), timeout)

    def account(self, name: str, *, broker: str | None = None, timeout: float | None = None) -> Account | None:
        """Return an account, or None if it does not exist."""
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
        """Create an account and return its secret.

            from trimq.admin.accounts import rights_of

            root_secret = mq.admin.create_account("root", admin=True)  # save it: nobody else is an admin
            secret = mq.admin.create_account("shop", rights=rights_of(send=["orders"]))

        The first account must be an admin, and enables authentication. A client that has no credentials then logs in as
        that admin, unless `log_in` is false.

        Repeating a call that reached only some replica groups completes it, and returns the secret that they have.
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
        """Delete an account and its rights."""
        return self._portal.call(partial(self._inner.delete_account, name), timeout)

    def grant(self, name: str, rights: Rights, *, timeout: float | None = None) -> list[Outcome]:
        """Grant rights to an account. Use `rights_of` to build them.

        For example:

            from trimq.admin.accounts import rights_of

            mq.admin.grant("shop", rights_of(read=["orders"], use=["billing"]))
        """
        return self._portal.call(partial(self._inner.grant, name, rights), timeout)

    def revoke(self, name: str, rights: Rights, *, timeout: float | None = None) -> list[Outcome]:
        """Revoke rights from an account.

        An action that another pattern allows stays allowed. Each outcome's `changes` lists the rights that were
        actually removed.
        """
        return self._portal.call(partial(self._inner.revoke, name, rights), timeout)

    def delete_rule(
        self, name: str, resource: str, *, default: bool = False, timeout: float | None = None
    ) -> list[Outcome]:
        """Delete an account's rules for a resource, whether they allow or deny."""
        return self._portal.call(partial(self._inner.delete_rule, name, resource, default=default), timeout)

    def enable_account(self, name: str, enabled: bool = True, *, timeout: float | None = None) -> list[Outcome]:
        """Enable or disable an account. This also affects open connections."""
        return self._portal.call(partial(self._inner.enable_account, name, enabled), timeout)

    def rotate_secret(self, name: str, secret: str | None = None, *, timeout: float | None = None) -> str:
        """Add a second secret to an account and return it. The older one stays valid until `finish_rotation`.

            secret = mq.admin.rotate_secret("shop")  # deploy it, and then call finish_rotation

        An account has at most two secrets, so a further call revokes the oldest. Repeating a call that reached only
        some replica groups completes it, and returns the secret that they added. With `secret`, any repeat is safe.

        A call that was cancelled may have completed, so pass `secret` if you cancel and repeat calls.
        Raises `RotationUnconfirmed` if only some replica groups may have the secret, since the others then get it too.
        """
        return self._portal.call(partial(self._inner.rotate_secret, name, secret), timeout)

    def finish_rotation(self, name: str, *, force: bool = False, timeout: float | None = None) -> list[Outcome]:
        """Invalidate the older secret. Without `force`, brokers refuse if it was used within the last hour."""
        return self._portal.call(partial(self._inner.finish_rotation, name, force=force), timeout)

    def check_access(
        self, name: str, action: str, resource: str = "*", *, address: str = "", timeout: float | None = None
    ) -> list[Access]:
        """Check whether an account has a right, such as `send` or `use`, when it connects from here or `address`."""
        return self._portal.call(partial(self._inner.check_access, name, action, resource, address=address), timeout)

    def audit(self, account: str = "", *, timeout: float | None = None) -> list[AuditEntry]:
        """Return recent administrative changes, newest first, optionally only those made by `account`."""
        return self._portal.call(partial(self._inner.audit, account), timeout)

    def plan_accounts(
        self, wanted: Mapping[str, tuple[bool, Rights]], *, timeout: float | None = None
    ) -> list[AccountChange]:
        """Return the steps that give each account exactly the wanted admin flag and rights.

        Apply the steps with `change_account`.
        """
        return self._portal.call(partial(self._inner.plan_accounts, wanted), timeout)

    def change_account(self, step: AccountChange, secret: str, *, timeout: float | None = None) -> None:
        """Apply one step of a plan.

        `secret` is used if the step creates the account. Pass the same one for every replica group.
        """
        self._portal.call(partial(self._inner.change_account, step, secret), timeout)

    def import_accounts(self, accounts: Sequence[Mapping[str, str]], *, timeout: float | None = None) -> list[str]:
        """Create or replace the accounts returned by `trimq.plain_acl.read_accounts`.

        Returns the names of the cluster's other accounts.
        """
        return self._portal.call(partial(self._inner.import_accounts, accounts), timeout)

    def set_quotas(self, name: str, limits: Mapping[str, int | None], *, timeout: float | None = None) -> list[Outcome]:
        """Change some of an account's quotas. None removes one.

        `topics`, `queues`, `groups`, `subscriptions`, `lite_subscriptions` and `schedules` limit what the account
        creates in each replica group, `kept_bytes` the unfinished messages that its topics keep until done there, and
        `idempotency_keys` its remembered keys. `connections`, `send_rate` and `read_rate`, in bytes per second, apply
        on each broker.
        """
        return self._portal.call(partial(self._inner.set_quotas, name, limits), timeout)

    def quotas(self, name: str, *, timeout: float | None = None) -> list[QuotaUse]:
        """Return an account's quotas and their use, in every replica group. An account may read its own."""
        return self._portal.call(partial(self._inner.quotas, name), timeout)


class DeadLetters:
    """The blocking form of `trimq.admin.dead_letters.DeadLetters`."""

    def __init__(self, inner: AsyncDeadLetters, portal: Portal) -> None:
        self._inner = inner
        self._portal = portal

    @property
    def group(self) -> str:
        return self._inner.group

    def read(self, *, again: bool = True, timeout: float | None = None) -> Iterator[DeadLetterMessage]:
        """Iterate over the dead letters, oldest first in each replica group. `again=False` skips redriven ones.

        Raises `NoRoute` if some of them are in a queue that is down or write-only.
        """
        return self._portal.iterate(partial(self._inner.read, again=again), timeout)

    def find(self, id: str, *, timeout: float | None = None) -> DeadLetterMessage | None:
        """Return the newest dead letter with this unique id, or None."""
        return self._portal.call(partial(self._inner.find, id), timeout)

    def find_all(self, ids: Sequence[str], *, timeout: float | None = None) -> list[DeadLetterMessage]:
        """Return the newest dead letter for each distinct id. Raises `NoRoute` if one is not found."""
        return self._portal.call(partial(self._inner.find_all, ids), timeout)

    def at(self, queue: Queue, offset: int, *, timeout: float | None = None) -> DeadLetterMessage | None:
        """Return the dead letter at an offset in one of the group's dead-letter queues, or None."""
        return self._portal.call(partial(self._inner.at, queue, offset), timeout)

    def redrive(
        self,
        letters: Sequence[DeadLetterMessage] | None = None,
        *,
        to: Literal["group", "topic"] = "group",
        edit: Edit | None = None,
        mark: bool = False,
        timeout: float | None = None,
    ) -> Iterator[Redriven]:
        """Redrive the given dead letters, or all that were not redriven before, and yield a result for each.

            with mq.admin.dead_letters("billing") as letters:
                for result in letters.redrive():
                    print(result.letter.id, result.error or "redriven")

        Letters passed explicitly are recorded as redriven only if `mark` is true. A letter that cannot be sent yields
        its error and is not recorded, so the next run retries it. Quarantined messages always go to their topic, since
        their group has no consumers.
        """
        return self._portal.iterate(partial(self._inner.redrive, letters, to=to, edit=edit, mark=mark), timeout)
