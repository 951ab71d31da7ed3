"""LoRA: which layers get an adapter, and reading saved ones. Storing the frozen weights beside it belongs to
`shoal.models.frozen`."""
