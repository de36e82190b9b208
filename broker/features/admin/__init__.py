"""Administrative requests, one module per area."""
