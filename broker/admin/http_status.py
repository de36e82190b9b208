"""A replica's status over HTTP: `/livez`, `/readyz` (with the reason), `/health` (JSON), `/metrics` (Prometheus text).

When accounts are enabled, `/health` and `/metrics` require Basic authentication as an account that may inspect the
cluster. When TLS is enforced, only `/livez` and `/readyz` are served in plain text.
"""

from __future__ import annotations

import json
import logging
from collections import Counter
from collections.abc import Awaitable, Callable, Mapping, Sequence
from functools import partial
from itertools import islice
from zlib import crc32

import trio
from msgspec import to_builtins

from broker.admin.broker import Parts, group_status, shared_settings
from broker.admin.quotas import quota_metrics
from broker.histogram import Histogram, Latencies, Timings
from broker.replication.base import Replicator
from broker.replication.readiness import CAUGHT_UP_BYTES, why_not_ready
from broker.server.metrics import LABELLED_MAX, counted
from trimq.env import Network
from trimq.prometheus import Family, gauge, histogram, text_lines
from trimq.remoting.status_page import Page, Query, StatusPage
from trimq.wire.codes import RequestCode, code_name
from trimq.wire.requests import SEND_CODES

__all__ = ["alive", "make_pages", "serve_pages"]


log = logging.getLogger(__name__)

SERIES_AT_ONCE = 500
"""The number of lines to format before yielding to other tasks."""

STATUS_PAGE_OFFSET = 8
"""The status port's distance above the client port, unless `metricsPort` is set."""

More = Callable[[], Sequence[Family]]
"""A source of metrics from outside the replica."""


def json_page(status: int, content: Mapping[str, object]) -> tuple[int, str, bytes]:
    return status, "application/json", json.dumps(to_builtins(content), sort_keys=True).encode() + b"\n"


async def alive(_: Query) -> tuple[int, str, bytes]:
    """Serve the liveness page, which shows only that the process responds."""
    return 200, "text/plain", b"ok\n"


async def serve_pages(listeners: trio.Nursery, network: Network, parts: Parts, port: int, more: More = tuple) -> int:
    """Start the HTTP server next to the client `port`. Return its port, or warn and return 0 if binding fails."""
    config = parts.config
    wanted = config.metrics_port or (port + STATUS_PAGE_OFFSET if config.listen_port else 0)
    page = StatusPage(make_pages(parts, more), parts.access, config.tls)
    try:
        bound: int = await listeners.start(partial(page.serve, network, config.bind_address, wanted))
    except OSError as error:
        log.warning(
            "cannot bind the status page's port: set metricsPort to another port, or to -1 to disable the page",
            extra={"port": wanted, "error": error.strerror or str(error)},
        )
        return 0
    return bound


def make_pages(parts: Parts, more: More = tuple) -> dict[str, Page]:
    """Return the health and metrics pages of one replica. `more` supplies metrics from outside the replica."""
    config, replicator = parts.config, parts.replicator
    name = config.broker_name
    labels = {  # in RocketMQ's metrics, a node is a broker name
        "cluster": config.cluster_name,
        "node_type": "broker",
        "node_id": name,
        "broker": name,
        "replica": config.node_id,
    }

    async def health(_: Query) -> tuple[int, str, bytes]:
        return json_page(200, group_status(parts))

    async def ready(_: Query) -> tuple[int, str, bytes]:
        status = replicator.status()
        problem = why_not_ready(status, parts.store.log.last.end)
        serving, reason = not problem, problem or status.detail
        return json_page(200 if serving else 503, {"ready": serving, "role": status.role.value, "reason": reason})

    async def written(families: Sequence[Family]) -> tuple[int, str, bytes]:
        lines, chunks = text_lines(labels, families), list[bytes]()
        while chunk := "".join(islice(lines, SERIES_AT_ONCE)):
            chunks.append(chunk.encode())
            await trio.lowlevel.checkpoint()
        return 200, "text/plain; version=0.0.4", b"".join(chunks)

    async def metrics(_: Query) -> tuple[int, str, bytes]:
        # Start each series at 0, because Prometheus sees no increase in one that first appears with the value 1.
        for topic, group in parts.counters.by_topic.get("get_messages", ()):
            parts.counters.add("dead_letters", 0, topic, group)
        families = [
            *counted(parts.counters),
            *_of_replica(parts),
            *_of_tier(parts),
            *_of_clients(parts),
            *_timings(parts.timings),
            *_latencies(parts.timings, parts.counters.latencies),
            *more(),
            *_of_followers(replicator, len(parts.config.peers)),
            *_of_group(parts),
            *await quota_metrics(parts.state, parts.access.throttle),
        ]
        # Collect concurrently, since each source may run into its timeout.
        lags, stored = list[Family](), list[Family]()
        async with trio.open_nursery() as nursery:
            nursery.start_soon(_collect, parts.lag.families, lags)
            nursery.start_soon(_collect, parts.stored.families, stored)
        return await written([*families, *lags, *stored])

    async def queues(query: Query) -> tuple[int, str, bytes]:
        if "topic" not in query:
            return 400, "text/plain", b"the topic parameter is required: /metrics/queues?topic=orders\n"
        return await written(await parts.lag.families(query["topic"]))

    return {"/health": health, "/livez": alive, "/readyz": ready, "/metrics": metrics, "/metrics/queues": queues}


async def _collect(source: Callable[[], Awaitable[list[Family]]], into: list[Family]) -> None:
    into += await source()


def _of_tier(parts: Parts) -> list[Family]:
    """Return the tiered storage metrics, if a tier is configured."""
    if (tier := parts.store.tier) is None:
        return []
    return [
        gauge(
            "trimq_tier_bytes",
            "Size of this replica's files in the tier.",
            sum(each.size for each in tier.moved.values()),
        ),
        gauge(
            "trimq_tier_local_bytes", "Local bytes that count towards tierLocalBytes.", parts.store.local_bytes(tier)
        ),
        gauge("trimq_tier_away", "1 after a failed read, until the tier responds again.", int(bool(tier.unavailable))),
        gauge("trimq_tier_write_failing", "1 while uploads or deletions fail.", int(bool(tier.write_errors))),
        gauge(
            "trimq_tier_damaged_objects",
            "Objects that are known to be missing, modified or unreadable.",
            len(tier.damaged),
        ),
        Family("trimq_tier_errors_total", "counter", "Failed requests to the tier.", [({}, tier.errors)]),
        Family(
            "trimq_tier_read_bytes_total",
            "counter",
            "Bytes fetched from the tier for readers.",
            [({}, tier.read_bytes)],
        ),
    ]


def _of_replica(parts: Parts) -> list[Family]:
    """Return the metrics of this replica's current state."""
    status, members = parts.replicator.status(), parts.members
    free, total = parts.store.space
    written, synced, lineage = parts.store.log.last.end, parts.store.log.durable.end, parts.store.log.lineage
    return [
        Family("trimq_build_info", "gauge", "Always 1; labelled with the version.", [({"version": parts.version}, 1)]),
        gauge(
            "trimq_recent_crashes", "Starts after a crash or failure in the last 15 minutes.", parts.crashes.recent()
        ),
        gauge(
            "trimq_settings_checksum",
            "Checksum of the settings that should be the same on all replicas of a group.",
            crc32(json.dumps(shared_settings(parts), sort_keys=True).encode()),
        ),
        gauge("trimq_term", "Current term, which increases with each election.", status.term),
        gauge("trimq_leader", "1 if this replica is the ready leader.", int(status.ready)),
        *([gauge("trimq_log_id", "Changes if the replica group is formed anew.", lineage)] if lineage else []),
        gauge("trimq_log_last_index", "Index of the last entry in this replica's log.", status.last),
        gauge("trimq_commit_index", "Index of the last committed entry.", status.commit),
        gauge("trimq_dispatched_index", "Index of the last entry that is visible to consumers.", status.dispatched),
        gauge(
            "trimq_diverged_messages",
            "Committed messages that the replica group lost and this replica saved.",
            sum(count for _, count in status.diverged),
        ),
        gauge("trimq_replica_unhealthy", "1 while the replica has a fault in its store.", int(bool(status.detail))),
        gauge("trimq_clock_timestamp_seconds", "The replica's wall clock.", parts.clock.wall_ms() / 1000),
        gauge("trimq_held_pulls", "Long-polling pulls that are waiting for a message.", len(parts.holds)),
        gauge(
            "trimq_groups_subscribed_differently",
            "Consumer groups whose members have inconsistent subscriptions.",
            members.count_differing(),
        ),
        gauge("trimq_client_ids_doubled", "Client ids that are in use by two consumers at once.", len(members.doubled)),
        gauge(
            "rocketmq_broker_permission", "Broker permission bits: 4 for read, 2 for write.", parts.config.permission
        ),
        gauge("rocketmq_storage_size_bytes", "Used bytes of the store's file system.", total - free),
        gauge("rocketmq_storage_flush_behind_bytes", "Bytes written but not yet fsynced.", written - synced),
        gauge(
            "rocketmq_storage_dispatch_behind_bytes",
            "Bytes written but not yet visible to consumers.",
            written - parts.store.dispatched_end,
        ),
        gauge("trimq_disk_free_bytes", "Free bytes of the store's file system.", free),
        gauge("trimq_disk_on_reserve", "1 while less than diskReserveBytes is free.", int(parts.store.on_reserve)),
        gauge(
            "trimq_registrations_failing",
            "Name servers that may lack this replica's routes.",
            len(parts.registration_problems()),
        ),
        Family(
            "trimq_certificate_expiry_timestamp_seconds",
            "gauge",
            "When this replica's certificate, or its authority, expires.",
            [({"kind": kind}, expiry.at_ms // 1000) for kind, expiry in parts.expiries().items()],
        ),
    ]


def _of_clients(parts: Parts) -> list[Family]:
    """Return the metrics of the clients connected to this replica and of their queued requests."""
    clients = parts.clients
    producers = Counter(
        each.language.lower() for group in clients.producer_groups() for each in clients.producers(group)
    )
    consumers = Counter(
        (name, each.language.lower())
        for name, group in clients.consumer_groups().items()
        for each in group.members.values()
    )
    return [
        Family(
            "rocketmq_producer_connections",
            "gauge",
            "Connected members of producer groups.",
            [({"language": language}, count) for language, count in producers.most_common(LABELLED_MAX)],
        ),
        Family(
            "rocketmq_consumer_connections",
            "gauge",
            "Connected members of consumer groups.",
            [
                ({"consumer_group": group, "language": language}, count)
                for (group, language), count in consumers.most_common(LABELLED_MAX)
            ],
        ),
        Family(
            "rocketmq_processor_watermark",
            "gauge",
            "Requests waiting for a worker.",
            [({"processor": pool.name}, pool.queued) for pool in parts.pools.values()],
        ),
    ]


def _of_group(parts: Parts) -> list[Family]:
    """Return the metrics that are the same on all replicas. Only the leader reports them, so that sums are correct."""
    if not parts.replicator.is_ready:
        return []
    state = parts.state
    return [
        gauge("rocketmq_topic_number", "Topics, including system topics.", len(state.topics.by_id)),
        gauge("rocketmq_consumer_group_number", "Consumer groups.", len(state.groups.by_id)),
        gauge("trimq_kept_bytes", "Unfinished messages of the topics that are kept until done.", parts.store.kept.size),
        gauge("rocketmq_half_messages", "Undecided transactions.", len(state.transactions.open)),
    ]


def _timings(timings: Timings) -> list[Family]:
    return [
        histogram("trimq_disk_write_seconds", "Duration of one log write, including its fsync.", timings.disk),
        histogram("trimq_commit_seconds", "Time from a batch's first message to its acknowledgement.", timings.commit),
        histogram("trimq_batch_messages", "Messages per batch.", timings.batch),
        histogram("trimq_loop_late_seconds", "Event loop lag: how late the periodic tick ran.", timings.late),
    ]


def _latencies(timings: Timings, latencies: Latencies) -> list[Family]:
    """Return the histograms that RocketMQ also exports."""

    def of(code: int) -> list[tuple[Mapping[str, str], Histogram]]:
        return [({}, latencies.requests[code])] if code in latencies.requests else []

    requests = {code_name(code).lower(): found for code, found in latencies.requests.items() if code not in SEND_CODES}
    return [
        histogram("rocketmq_message_size", "Size of a stored message in bytes.", timings.sizes),
        histogram(
            "rocketmq_rpc_latency_milliseconds",
            "Time to serve a request; pulls, pops and single acknowledgements are not timed.",
            [({"request_code": name}, found) for name, found in {**requests, "send_message": timings.sends}.items()],
        ),
        histogram(
            "rocketmq_topic_create_execution_time_milliseconds",
            "Time to create or change a topic.",
            of(RequestCode.UPDATE_AND_CREATE_TOPIC),
        ),
        histogram(
            "rocketmq_consumer_group_create_execution_time_milliseconds",
            "Time to create or change a consumer group.",
            of(RequestCode.UPDATE_AND_CREATE_SUBSCRIPTIONGROUP),
        ),
        histogram(
            "rocketmq_finish_message_latency_milliseconds",
            "Time from a half message to its commit or rollback.",
            latencies.transactions,
        ),
        histogram("rocketmq_delay_message_latency_seconds", "Delay of a delivered timer message.", latencies.delays),
    ]


def _of_followers(replicator: Replicator, configured: int) -> list[Family]:
    """Return the followers' replication metrics, most of which only the leader has."""
    status = replicator.status()
    if not (status.peers or (status.ready and configured > 1)):
        unlinked = len(replicator.unlinked_voters)
        return [gauge("trimq_unlinked_voters", "Number of voters to which a follower has no link.", unlinked)]
    voters = {node for node, _ in replicator.replicas.voters}
    others = [peer for peer in status.peers if peer.node_id in voters]
    following = sum(peer.connected and peer.is_storing and peer.lag_bytes <= CAUGHT_UP_BYTES for peer in others)
    families = [
        Family(
            "trimq_replica_lag_bytes",
            "gauge",
            "Bytes of the leader's log that a replica does not have yet.",
            [({"peer": peer.node_id}, peer.lag_bytes) for peer in status.peers],
        ),
        Family(
            "trimq_replica_connected",
            "gauge",
            "Whether the leader is connected to a replica.",
            [({"peer": peer.node_id}, int(peer.connected)) for peer in status.peers],
        ),
    ]
    if status.strategy == "raft":
        learners = sum(peer.node_id not in voters for peer in status.peers)
        families.append(gauge("trimq_learners", "Number of members that copy the log and do not vote.", learners))
        spare = 1 + following - (len(voters) // 2 + 1)
        families.append(
            gauge("trimq_spare_voters", "Number of further voters that can fail before writes stop.", spare)
        )
    return families
