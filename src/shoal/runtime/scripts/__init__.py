"""The worker's side of `shoal.share`: steps that a user's own script computes in another process."""
