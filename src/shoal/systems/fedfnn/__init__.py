"""FedFNN (2023): federated rounds that predict the updates of absent members. The rounds themselves are those of
`shoal.mixing.federated`."""
