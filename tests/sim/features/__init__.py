"""Simulation workloads for the message features, each with its own checker (docs/internals/simulation.md)."""
