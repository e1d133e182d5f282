"""Read the repository itself: its manual, its imports and its commands' parsers."""
