"""Pairs as public guides build them with keepalived, and their migration. See docs/development.md."""
