"""The command line. Start with `commands`; `subcommands` holds those of ``manage.py pgqueue``."""
