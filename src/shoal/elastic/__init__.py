"""The workers' side of a run whose members come and go: one controller, and a layout each for replicas and for stages.
Invitations and downloads are in `shoal.club`, and the votes on who is a member in `shoal.worlds.membership`."""
