"""`python -m trimq.cli`, equivalent to the `trimq` script."""

from trimq.cli import main

main(prog_name="trimq")
