"""What ties replica groups into a cluster: registration with the name servers, the catalog and accounts."""
