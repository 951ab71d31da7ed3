"""CG-FedLLM (2024): federated updates that an autoencoder compresses. The rounds themselves are those of
`shoal.mixing.federated`."""
