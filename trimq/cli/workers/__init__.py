"""The processes of `trimq run`: their supervisor, what they report to it, and its HTTP pages."""
