"""Management commands, which parse arguments and call lower layers. Start with `runworker`."""
