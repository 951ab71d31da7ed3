"""Former names of parts of `shoal.core.decisions`."""

from shoal.core import decisions

TRANSFER_S = decisions.LONG_WAIT_S
gather = decisions.all_gather
validated = decisions.validated
