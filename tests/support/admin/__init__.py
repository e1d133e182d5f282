"""Read and submit the admin's pages, and fill them with jobs."""
