"""What `trimq NOUN VERB` and `trimq admin` have in common: plain functions that call the library and print the result.

Rules belong in `trimq.admin`. The library is imported only when a function runs, to keep help fast.
"""
