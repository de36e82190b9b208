"""The admin library, used by `mq.admin`, the command line, the console, backups and doctor.

`api.Admin` provides every method. It is assembled from one class per subject, each in the module that also defines its
result types: `topics`, `consumers`, `messages`, `dead_letters`, `history`, `replica_groups` and `accounts`. `session`
sends the requests. Functions that take a session and an address send a single request, for callers that work broker by
broker.
"""
