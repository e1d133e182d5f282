"""Separate Django projects, and the packages and releases that they install."""
