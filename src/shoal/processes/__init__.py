"""Worker processes: how they are started and supervised, what runs inside one, and its logs, messages and mailbox. The
training that a worker does is in `shoal.runtime`.

The package re-exports nothing, because the command line needs some of its modules before torch is loaded.
"""
