"""Discovery of master-slave replicas through the name servers: bootstrapping a group, joining it, finding a new master.

An empty master bootstraps its group only once every replica that it has seen registered under its brokerName has
responded that it is empty too. Otherwise a master that lost its disk would start a second history. A master that never
responds may be the one that it replaces, and counts only while it is registered. The empty master polls for two seconds
first, since the other replicas may be starting too. An empty slave, or a replica that has had no master for a while,
looks up the master and sends it a join request. A waiting replica periodically logs what it is waiting for.

An empty Raft replica only looks up the present members, because those in its configuration may all have left or lost
their disks. Once it has found one, it forms no group. Unlike a master, it does not need a name server to respond.
"""

from __future__ import annotations

import json
import logging
import math
from collections.abc import Callable, Mapping, Sequence
from typing import TYPE_CHECKING, Any

import trio

from broker.config import BrokerConfig
from broker.hooks import Component, leader_task
from broker.metadata.ops import InSyncPut
from broker.peers import greet
from broker.replication.base import StorageHealth
from broker.replication.membership import member_of
from broker.replication.recovery import UnusedRecovery
from broker.replication.replicator import RaftReplicator
from trimq.errors import TrimqError
from trimq.remoting.listening import host_of
from trimq.wire.body.route import ClusterInfo
from trimq.wire.codes import RequestCode, ResponseCode
from trimq.wire.command import Command
from trimq.wire.headers.group import JoinGroupHeader, JoinGroupResponse
from trimq.wire.headers.route import ClusterInfoHeader

if TYPE_CHECKING:
    from broker.log.admission import Admission
    from broker.metadata.state import GroupState
    from trimq.remoting.client import RemotingClient

__all__ = ["InSyncRecorder", "Joining", "looks_before_founding"]

log = logging.getLogger(__name__)

POLL_S = 0.2
POLL_MAX_S = 2.0
POLL_BACKOFF = 1.25
"""The factor by which the polling interval grows while there is no master. A role change resets the interval."""
LOST_S = 3.0
"""How long a member of a group goes without a master before it searches through the name servers."""
LOG_INTERVAL_S = 10.0
FOUND_S = 2.0
"""How long an empty master waits for a replica with the group's data to register, before it bootstraps the group."""
REGISTER_S = 5.0
"""The same for a Raft replica whose name servers may have been reinstalled with it, and so know no replica yet."""
REQUEST_TIMEOUT_S = 1.0


class Joining:
    """The discovery task of one replica."""

    def __init__(
        self,
        config: BrokerConfig,
        replicator: RaftReplicator,
        client: RemotingClient,
        address: str,
        name_servers: Callable[[], Sequence[str]],
    ) -> None:
        self._config = config
        self._replicator = replicator
        self._client = client
        self._address = address
        self._name_servers = name_servers
        self._has_name_servers = bool(config.namesrv or config.address_page)
        self._next_log_at = 0.0
        self._role_changed = trio.Event()
        self._alone_since = trio.current_time()
        self._may_have_data: set[str] = set()
        """The addresses of the replicas that an empty master has seen registered, and does not know to be empty."""
        self._silent_masters: set[str] = set()
        """Those of them that have only been registered as master, and have never responded."""

    async def run(self, *, task_status: trio.TaskStatus[None] = trio.TASK_STATUS_IGNORED) -> None:
        """Search for the other replicas whenever there is no master, until cancelled."""
        task_status.started()
        replicator = self._replicator
        lost_since = trio.current_time()
        pause = POLL_S
        async with trio.open_nursery() as nursery:
            nursery.start_soon(self._listen)
            while True:
                self._role_changed = trio.Event()
                if replicator.leader.leader_id:
                    lost_since, pause = trio.current_time(), POLL_S
                elif not replicator.formed or trio.current_time() - lost_since >= LOST_S:
                    await self._poll()
                    pause = min(pause * POLL_BACKOFF, POLL_MAX_S)
                with trio.move_on_after(pause):
                    await self._role_changed.wait()
                    pause = POLL_S

    async def find_members(self) -> None:
        """While a Raft replica is empty, connect to the registered replicas that have its group's data."""
        replicator = self._replicator
        found_at = trio.current_time() + (REGISTER_S if _may_know_no_replica(self._config) else 0)
        if replicator.may_found:  # it is not the founder, and its peers will usually form the group meanwhile
            await trio.sleep(LOST_S)
        while not replicator.formed:
            statuses = {address: await self._status(address) for address in await self._others() or ()}
            members = [status for status in statuses.values() if status is not None and status["formed"]]
            locked = await self._states([address for address, status in statuses.items() if status is None])
            if nodes := ", ".join([*(status["node"] for status in members), *sorted(locked)]):
                found_at = math.inf
                self._log(f"this store is empty, but its replica group has data on {nodes}: see trimq doctor")
            replicator.allow_founding(allowed=trio.current_time() >= found_at)
            for status in members:
                if status["peer"]:
                    self._follow(status["node"], status["peer"])
            await trio.sleep(POLL_MAX_S if members or replicator.may_found else POLL_MAX_S / 2)

    async def finds_rival(self, unused: UnusedRecovery) -> bool:
        """Return whether the group has continued on a former member or a registered replica that is running."""
        others = {*unused.former_members, *(await self._others() or ())} - {self._address}
        return any(
            state["lineage"] == str(unused.lineage)
            and (state["state"] == "led" or unused.has_missed(int(state.get("recovered", 0))))
            for state in (await self._states(sorted(others))).values()
        )

    async def _states(self, addresses: Sequence[str]) -> dict[str, Mapping[str, str]]:
        """Return the HELLO fields of the replicas that have data. Unlike their status, this needs no login."""
        responses = await greet(self._client.invoke, self._config.broker_name, addresses, REQUEST_TIMEOUT_S)
        return {address: response.ext for address, response in responses.items() if "lineage" in response.ext}

    def _follow(self, node: str, peer_address: str) -> None:
        self._replicator.follow(member_of(node, rank=0, address=peer_address, client_address="", uuid=""))

    async def _listen(self) -> None:
        """Wake the loop on each role change, since a master may have appeared or disappeared."""
        async for _event in self._replicator.subscribe():
            self._role_changed.set()

    async def _poll(self) -> None:
        config, replicator = self._config, self._replicator
        others = await self._others()
        if others is None:
            self._log("no name server is reachable, so it is unknown whether another replica holds this group's data")
            self._alone_since = trio.current_time()
            return
        statuses = [status for address in others if (status := await self._status(address)) is not None]
        if config.broker_id == 0 and not replicator.formed:
            await self._look_for_data(others, statuses)
        leading = [status for status in statuses if status["ready"]]
        if leading:
            await self._join(max(leading, key=lambda status: int(status["term"])))
        elif replicator.formed:
            return
        elif any(status["formed"] for status in statuses):
            names = ", ".join(status["node"] for status in statuses if status["formed"])
            self._log(f"this replica group has no master, but its data is on {names}: promote a replica that holds it")
        elif self._may_have_data:
            names = ", ".join(sorted(self._may_have_data))
            self._log(
                f"this store is empty, but its replica group may have data on {names}: "
                "promote a replica that holds it, or restart this master if they are gone for good. "
                "If the cluster has accounts, joining needs innerClientAuthenticationCredentials"
            )
        elif config.broker_id == 0:
            if not self._has_name_servers or trio.current_time() - self._alone_since >= FOUND_S:
                replicator.may_found = True
            return  # still alone, so keep `_alone_since`
        else:
            self._log("waiting for the master of this replica group")
        self._alone_since = trio.current_time()

    async def _look_for_data(self, registered: Mapping[str, int | None], statuses: Sequence[Mapping[str, Any]]) -> None:
        """Update `_may_have_data`. A status may need a login, and before 0.4 HELLO says nothing about the store."""
        remembered = self._may_have_data - self._silent_masters
        asked = remembered.union(registered) - {each["address"] for each in statuses if not each["formed"]}
        responses = await greet(self._client.invoke, self._config.broker_name, sorted(asked), REQUEST_TIMEOUT_S)
        self._may_have_data = asked - {address for address, hello in responses.items() if "empty" in hello.ext}
        self._silent_masters = {each for each in asked.difference(remembered, responses) if registered[each] == 0}

    async def _others(self) -> dict[str, int | None] | None:
        """Return the broker ids of the other registered replicas by address, or None if no name server responds."""
        if not self._has_name_servers:
            return {}
        found: dict[str, int | None] = {}
        responded = False
        request = Command(code=RequestCode.GET_BROKER_CLUSTER_INFO, ext=ClusterInfoHeader(missing=True).to_ext())
        for server in self._name_servers():
            response = await self._request(server, request)
            if response is None:
                continue
            responded = True
            group = ClusterInfo.from_json(response.body).brokerAddrTable.get(self._config.broker_name)
            if group is not None:
                found |= {address: broker_id for broker_id, address in sorted(group.brokerAddrs.items())}
                found |= dict.fromkeys(group.rivalAddrs or ())
        found.pop(self._address, None)
        return found if responded else None

    async def _status(self, address: str) -> dict[str, Any] | None:
        """Return the status that the replica at an address reports, or None if there is no valid response."""
        ext = {"group": self._config.broker_name}
        response = await self._request(address, Command(code=RequestCode.GROUP_STATUS, ext=ext))
        if response is None:
            return None
        try:
            body = json.loads(bytes(response.body))
            own = body["replicas"][body["answeredBy"]]
            return {
                "address": address,
                "node": str(body["answeredBy"]),
                "peer": str(own.get("peer", "")),
                "term": int(own["term"]),
                "ready": own["role"] == "leader" and bool(own["ready"]),
                "formed": own["role"] != StorageHealth.UNFORMED.value,
            }
        except (ValueError, KeyError, TypeError):
            return None

    async def _join(self, master: dict[str, Any]) -> None:
        own = self._replicator.introduction()
        header = JoinGroupHeader(
            cluster=self._config.cluster_name,
            group=self._config.broker_name,
            node=own.id,
            rank=own.rank,
            peer_addr=own.address,
            client_addr=own.client_address,
            store_uuid=own.uuid,
        )
        response = await self._request(master["address"], Command(code=RequestCode.JOIN_GROUP, ext=header.to_ext()))
        if response is not None:
            statuses = JoinGroupResponse.from_ext(response.ext)
            self._follow(statuses.node, statuses.peer_addr)

    async def _request(self, address: str, command: Command) -> Command | None:
        with trio.move_on_after(REQUEST_TIMEOUT_S):
            try:
                response = await self._client.invoke(address, command)
            except TrimqError as error:
                log.debug("no response", extra={"address": address, "error": str(error)})
                return None
            if response.code == ResponseCode.SUCCESS:
                return response
            if command.code == RequestCode.JOIN_GROUP:
                self._log(f"the master rejected this replica's join request: {response.remark}")
        return None

    def _log(self, what: str) -> None:
        now = trio.current_time()
        if now >= self._next_log_at:
            self._next_log_at = now + LOG_INTERVAL_S
            log.warning("%s", what, extra={"broker": self._config.broker_name, "node": self._replicator.node_id})


def looks_before_founding(config: BrokerConfig) -> bool:
    """Return whether a Raft replica is the one that would form its group, and has name servers to ask first."""
    return bool(config.namesrv or config.address_page) and config.node_id == min(
        (peer.id for peer in config.peers), default=None
    )


def _may_know_no_replica(config: BrokerConfig) -> bool:
    """Return whether a group's several machines run all the name servers that it knows at first, as after `init`."""
    hosts = {peer.host.strip("[]") for peer in config.peers}
    return len(hosts) > 1 and hosts >= set(map(host_of, config.namesrv))


class InSyncRecorder(Component):
    """Logs which replicas are in sync with the master, to help an operator choose one to promote."""

    def __init__(self, state: GroupState, admission: Admission, replicator: RaftReplicator) -> None:
        self._state = state
        self._admission = admission
        self._replicator = replicator

    @leader_task
    async def run_term(self) -> None:
        replicator = self._replicator
        while True:
            members, epoch = replicator.in_sync, replicator.role.term
            known = self._state.settings.in_sync
            if members and (known is None or (known.epoch, tuple(known.replicas)) != (epoch, members)):
                self._admission.put_ops([InSyncPut(epoch, members, replicator.config.ha.required)])
            await trio.sleep(POLL_S)
