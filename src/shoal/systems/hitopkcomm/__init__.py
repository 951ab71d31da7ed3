"""HiTopKComm (MLSys 2021): its sparse sums between islands, and its codec MSTopK. Exact top-k is in
`shoal.compress`."""
