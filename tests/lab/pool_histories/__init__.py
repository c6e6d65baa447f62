"""Histories of a pool, each played with `redispatch` and without. With it no more connections may fail."""
