"""The catalog: cluster-wide metadata, of which each replica group keeps a copy in its log.

- `topic_kinds`: the topics of other replica groups that a send must not create here
- `entries`: conversion between the tables and catalog entries
- `requests`: the requests that read and merge the catalog
- `shared_accounts`, `shared_groups`: the versions of cluster-wide changes, and how two copies are merged
- `feed`: the changes that this replica group offers to the others
- `account_lock`: keeps a replica group from serving before it has the accounts
- `sources`: finding and reading the other replica groups
- `copying`: copying their entries for a new replica group or topic
- `reconciling`: following their changes
"""
