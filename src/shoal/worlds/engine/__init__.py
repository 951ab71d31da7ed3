"""Operations through torch.distributed (Gloo or NCCL), issued in one order on all peers. Shoal's own connections are in
`shoal.transport`."""
