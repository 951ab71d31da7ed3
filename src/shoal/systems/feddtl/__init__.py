"""FedDTL (ICML 2026): federated CLIP whose text tower trains at the aggregator. The model is `shoal.models.clip`."""
