"""The script's side of `shoal.share`. The worker's side, in a child process, is `shoal.shared_scripts`."""
