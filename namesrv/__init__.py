"""The name server, which gives clients the addresses of each replica group and its leader.

It is stateless except for its key-value settings. `route_info.py` is the core, `processor.py` maps request codes to it,
and `server.py` runs it.
"""
