"""One driver program per system. Each runs in that system's environment, where this project may not be installed."""
