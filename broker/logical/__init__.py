"""Logical queues: their moves, and the requests that go from one replica group to another."""
