"""Real workers, and the parts of a worker that a test drives in its own process."""
