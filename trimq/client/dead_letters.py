"""Aliases for backward compatibility: these types are defined in `trimq.admin.dead_letters`."""

from trimq.admin.dead_letters import Buried, DeadLetters, Edit, Redriven

__all__ = ["Buried", "DeadLetters", "Edit", "Redriven"]
