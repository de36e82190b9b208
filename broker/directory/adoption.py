"""Takes over what is new in the other replica groups' accounts, consumer groups and subscriptions.

It needs no order among the parts, so it also works on reports that the home has not recorded. That lets a withdrawal
reach a replica group while the home is down.
"""

from __future__ import annotations

from collections.abc import Callable, Sequence

from msgspec import structs

from broker.cluster import shared_accounts, shared_groups
from broker.cluster.catalog_entries import Catalog
from broker.log.admission import Admission
from broker.log.charging import copy_charges, unpaid
from broker.log.requests import Refused
from broker.metadata.directory import Name, Part, Subscribed, Versioned
from broker.replication.replicator import RaftReplicator
from broker.server.access import Access
from trimq.wire.body.catalog import ACCOUNT, SUBSCRIPTION, CatalogEntry

__all__ = ["Adoption", "Offer"]

Offer = tuple[Name, str, Part]
"""A record's name, a replica group, and its part."""


class Adoption:
    def __init__(
        self,
        admission: Admission,
        replicator: RaftReplicator,
        access: Access,
        catalog: Catalog,
        retry: Callable[[Name], None],
    ) -> None:
        """`retry` is called for a record that was refused. It holds up no other."""
        self._admission = admission
        self._replicator = replicator
        self._access = access
        self._catalog = catalog
        self._retry = retry
        self.problems: dict[Name, tuple[str, str]] = {}
        """For those records, the replica group of the part, and the reason."""

    async def adopt(self, offers: Sequence[Offer]) -> None:
        offers = [offer for offer in offers if isinstance(offer[2], Versioned | Subscribed)]
        if not offers:
            return
        await self._admission.settle()
        with unpaid():
            for name, source, part in offers:
                if isinstance(part, Versioned):
                    await self._replicator.capacity()
                    try:
                        self._adopt_version(name, source, part)
                    except Refused as refusal:
                        self._refused(name, source, refusal)
            await self._adopt_subscriptions(offers)

    def _adopt_version(self, record: Name, source: str, part: Versioned) -> None:
        (kind, name), admission = record, self._admission
        tables = admission.view.tables
        if kind != ACCOUNT:
            if part.is_deleted and shared_groups.is_forgotten(tables, name, part.version):
                return
            shared_groups.adopt(admission, name, part.version, part.fields)
            is_same = shared_groups.export(tables, name)[0].identity == part.version.identity
            ops = copy_charges(tables, name, part.payer) if is_same else []
        elif self._access.has_accounts():
            ops = shared_accounts.adoption_ops(tables, name, part.version, part.fields, source, admission.log_time())
        else:
            ops = []
        if ops:
            admission.put_ops(ops)

    async def _adopt_subscriptions(self, offers: Sequence[Offer]) -> None:
        """One of a later generation waits for the deletion before it, which would otherwise take it for a use."""
        tables = self._admission.view.tables
        due = [
            (name, source, part)
            for name, source, part in offers
            if isinstance(part, Subscribed)
            and part.generation <= shared_groups.generation_of(tables, part.subscription.group)
        ]
        try:
            await self._catalog.add_subscriptions([_entry(part) for _, _, part in due])
        except Refused as refusal:
            for name, source, _ in due:
                self._refused(name, source, refusal)

    def _refused(self, name: Name, source: str, refusal: Refused) -> None:
        if name not in self.problems:
            self._retry(name)
        self.problems[name] = source, f"{' '.join(name)}: {refusal.remark}"


def _entry(part: Subscribed) -> CatalogEntry:
    found = part.subscription
    entry = CatalogEntry.of(SUBSCRIPTION, found.group, found, part.time_ms, found.topic)
    return structs.replace(entry, generation=part.generation, payer=part.payer)
