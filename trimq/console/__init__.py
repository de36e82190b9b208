"""The web console, served by `trimq console` and `trimq standalone`. See docs/reference/console.md."""
