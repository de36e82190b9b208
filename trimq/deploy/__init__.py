"""The files that a cluster on separate machines needs: `certificates` for TLS, and `files` for `trimq init`."""
