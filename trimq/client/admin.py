"""Aliases for backward compatibility: `Admin` and its result types are defined in `trimq.admin`."""

from trimq.admin.api import Admin
from trimq.admin.consumers import Lag, QueueLag
from trimq.admin.history import Cut, Schedule
from trimq.admin.messages import Track, TrackKind
from trimq.admin.replica_groups import Cluster, ClusterGroup
from trimq.admin.topics import Topic

__all__ = ["Admin", "Cluster", "ClusterGroup", "Cut", "Lag", "QueueLag", "Schedule", "Topic", "Track", "TrackKind"]
