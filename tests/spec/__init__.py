"""The executable specification: random programs, a model and a simulated cluster (docs/internals/simulation.md)."""
