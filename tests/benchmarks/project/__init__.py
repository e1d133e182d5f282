"""A Django project with trivial tasks, for the systems that are Django apps."""
