"""From a command's arguments to a run folder with a validated job, cluster and plan. It starts no worker and contacts
no member."""
