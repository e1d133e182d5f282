"""The subcommands of ``manage.py pgqueue``. Each module registers its own in ``add_subcommands()``."""
