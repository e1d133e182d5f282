"""Servers that a test starts, and the proxies and networks in front of them."""
