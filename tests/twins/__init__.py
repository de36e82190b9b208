"""Twin runs: one random program, run undisturbed and with failures. See docs/internals/simulation.md."""
