"""Typed JSON bodies, with one module per family of requests. `base` defines their encoding and decoding."""
