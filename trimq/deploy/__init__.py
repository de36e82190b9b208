"""Generates deployment files: TLS certificates (`certificates`) and the output of `trimq init` (`files`)."""
