"""How apps want the metadata of their tasks' jobs to be shown. They register that through `sources`."""

leading_metadata: dict[str, tuple[str, ...]] = {}  # by task path; see `sources.show_first`
job_id_keys: dict[str, str] = {}  # by task path; see `sources.link_to_jobs`
