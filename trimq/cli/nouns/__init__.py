"""`trimq NOUN VERB`: one module for each noun, over `trimq.admin`.

The library is imported only when a command runs, so help is instant. A verb that differs from a command of
`trimq admin` only in its spelling invokes that command.
"""
