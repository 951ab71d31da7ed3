"""The script's side of `shoal.share`. A launcher in a child process is the member; see `shoal.runtime.scripts`."""
