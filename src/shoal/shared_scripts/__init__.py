"""The worker's side of `shoal.share`: steps that a user's own script computes in another process. The script's side is
`shoal.api.sharing`.

The worker is a child process of the script. A thread would save its start and about 0.5 GB, but it needs the
interpreter lock to answer its peers. A script that parses a large file holds that lock for seconds.
"""
