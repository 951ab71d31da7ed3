"""What members send each other, pinned to the number of the protocol in ``pinned.json``.

`samples` has the bytes of fixed messages, `records` the fields of those that are made from a class, and `traffic` the
form of every message in simulated runs.
"""
