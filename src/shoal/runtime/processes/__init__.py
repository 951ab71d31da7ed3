"""Worker processes: how they are started and supervised, what runs inside one, and its logs, messages and mailbox.

The package re-exports nothing, because the command line needs some of its modules before torch is loaded.
"""
