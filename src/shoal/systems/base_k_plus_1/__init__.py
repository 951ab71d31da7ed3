"""The Base-(k+1) graph (NeurIPS 2023): a topology with exact consensus for any number of workers. The gossip that runs
on it is `shoal.mixing.gossip`."""
