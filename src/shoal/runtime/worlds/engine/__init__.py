"""Operations through torch.distributed (Gloo or NCCL), issued in one order on all peers."""
