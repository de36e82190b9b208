"""Typed views of the ext fields of requests and responses, with one module per family of requests."""
