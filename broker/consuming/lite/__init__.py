"""Lite topics: many ordered channels under one parent topic. The model is `broker.consuming.lite.backlog`."""
