"""Operators' requests, queries and metrics."""
