VERSION = 1  # The test of --reload changes this.
