"""The settings and the alerts of the workers that these tests start."""
