"""`trimq NOUN VERB`: one module per noun, built on `trimq.admin`.

The library is imported only when a command runs, to keep help fast. What a verb has in common with a `trimq admin`
command is in `trimq.cli.shared`: no command invokes another.
"""
