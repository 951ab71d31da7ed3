"""AD-PSGD (ICML 2018): asynchronous gossip, with its common count of batches. Synchronous gossip is
`shoal.mixing.gossip`."""
