"""The app ``django_pgqueue.contrib.mail``."""
