"""The transport of the remoting protocol: `server.py` (Trio), `client.py` (AnyIO), real clock and sockets
(`system.py`).

The formats are in `trimq.wire`; this package only moves bytes. Both ends handle all frames of one read in one
synchronous pass, and then send everything queued with one call. A task or a wake-up per request would cost more than
all the rest of the request's processing.
"""
