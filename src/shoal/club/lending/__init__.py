"""Lending a machine to all runs of one host. An ordinary invitation to one run is in `shoal.club`.

The host keeps its standing invitations in `loans`. While it hosts a run, its `dispatcher` gives an ordinary invitation
to the `listener` of each lent machine, by the `protocol`. That machine keeps the run within its disk limit (`storage`).
"""
