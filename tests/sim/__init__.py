"""Deterministic simulation of whole clusters from a seed, in virtual time (docs/internals/simulation.md).

`trimq.sim` is the reusable part: a deterministic Trio with a simulated network, disks and machines. This package adds
fault injection and checkers:

- `plan.py` draws a run's parameters from its seed, and `world.py` builds its cluster.
- `nemesis.py` injects faults while `workload.py` and `features/` run the clients.
- `history.py` checks what the clients observed, and `oracle.py` checks invariants inside the replicas.
- `run.py` runs one seed, `campaign.py` runs many, and `shrink.py` minimizes a failing run.
- `planted.py` has deliberate bugs that the checkers must find.
"""
