"""`python -m trimq`: the same as the `trimq` command."""

from trimq.cli import main

if __name__ == "__main__":
    main(prog_name="trimq")
