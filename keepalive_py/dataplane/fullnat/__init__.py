"""FULLNAT on a stock kernel: source NAT, local addresses and their ports. And kernels with its patches."""
