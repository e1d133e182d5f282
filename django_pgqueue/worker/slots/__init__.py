"""The threads and the event loop that run tasks, and the means to interrupt them."""
