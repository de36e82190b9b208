"""The directory: the cluster's replica groups, and the topics, accounts and consumer groups that each has.

One replica group, the *home*, writes it, and every replica group keeps a copy (decision 0039). A cluster of one replica
group needs none. Only leaders take part.

- `messages`: what leaders tell each other
- `rules`: what the home makes of a report, or of a cluster-wide change to a topic. Pure functions
- `copy`: the copy in this replica group's log
- `watching`, `reports`: how its tables differ from its own parts in the copy
- `adoption`: what it takes over from the other replica groups' parts
- `home`: the writer
- `links`: the requests between leaders
- `exchange`: runs all of these during a term
- `service`: what other components and tools ask of it
- `bindings`, `login_guard`: two checks that need the other replica groups' parts
"""
