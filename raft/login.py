"""Mutual authentication of two nodes with the cluster's shared key, which is never transmitted.

Each side's hello contains a nonce. The node that dialled then sends its proof: an HMAC-SHA256, under the key, of its
role and both hellos as transmitted, including nonces, addresses, and cluster, group and node identities. The other node
verifies the proof, and only then responds with its own. So an unauthenticated client receives no proof, and a proof can
be neither replayed nor reflected to its sender.
"""

from __future__ import annotations

import random
from dataclasses import dataclass, field
from hashlib import sha256
from hmac import compare_digest, digest

__all__ = ["ClusterKey", "proof_of", "proves"]


@dataclass(frozen=True, slots=True)
class ClusterKey:
    """The secret that the nodes of a cluster share."""

    secret: bytes = field(repr=False)
    setting: str
    """The name of the setting that holds the key, for messages."""
    required: str = ""
    """The name of the setting that makes the key mandatory. If empty, nodes without it are admitted and logged."""

    def nonce(self, rng: random.Random) -> bytes:
        """Return a new nonce. It is unpredictable without the key, even given all earlier nonces."""
        return digest(self.secret, b"nonce" + rng.randbytes(32), "sha256")


def proof_of(key: ClusterKey, *, dialled: bool, hellos: tuple[bytes, bytes]) -> bytes:
    """Return the proof of the dialling or the accepting node. `hellos` are their hello frames, in that order."""
    transcript = b"".join(sha256(hello).digest() for hello in hellos)
    return digest(key.secret, (b"dialled" if dialled else b"answered") + transcript, "sha256")


def proves(proof: object, key: ClusterKey, *, dialled: bool, hellos: tuple[bytes, bytes]) -> bool:
    """Return whether `proof`, received from a peer, equals the expected `proof_of`."""
    return isinstance(proof, bytes) and compare_digest(proof, proof_of(key, dialled=dialled, hellos=hellos))
