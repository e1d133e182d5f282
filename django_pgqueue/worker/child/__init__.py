"""The child process, whose control loop claims jobs, passes them to slots and finalizes their outcomes."""
