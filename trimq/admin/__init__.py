"""The admin library. `mq.admin`, the commands, the console, backups and doctor all call it.

`api.Admin` has every call. It is assembled from one class per subject, each in the module that also defines its result
types: `topics`, `consumers`, `messages`, `dead_letters`, `history`, `replica_groups` and `accounts`. `session` sends
the requests. Functions that take a session and an address are single requests, for callers that go broker by broker.
"""
