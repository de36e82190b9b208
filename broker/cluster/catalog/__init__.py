"""The catalog: cluster-wide metadata, of which each replica group keeps a copy in its log.

- `topic_kinds`: the topics of other replica groups that a send must not create here
- `entries`: conversion between the tables and catalog entries
- `requests`: the requests that read and merge the catalog
- `copying`: copying entries from other replica groups for a new replica group or topic
"""
