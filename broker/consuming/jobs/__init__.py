"""What has become of a message in a consumer group (decision 0038).

Most of that follows from where its copies are, and from their leases. `notes` and `metadata.skips` store the rest.
"""
