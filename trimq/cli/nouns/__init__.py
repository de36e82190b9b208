"""`trimq NOUN VERB`: one module per noun, built on `trimq.admin`.

The library is imported only when a command runs, to keep help fast. A verb that differs from a `trimq admin` command
only in its syntax invokes that command.
"""
