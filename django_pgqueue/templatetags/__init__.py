"""Template tags of the admin pages. Start with `pgqueue_overview`."""
