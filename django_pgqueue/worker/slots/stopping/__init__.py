"""Stopping an attempt."""
