"""
The database connections of tasks. Those of the worker itself are in `db.client`.

- Between two jobs: `wrappers` resets Django's side, `sessions` the server's, and `session_pool` keeps the session.
  `persistent` skips the reset if the project asks for that.
- Opening one: `logins`, `connection_limit`, `committing`, `idle_calls`.
- Releasing one: `early_release`, `leftover_generators`, `server_cursors`, `read_only`.
- Outside a worker: `newly_opened`, `during_setup`.
- Other packages' connections: `pooling_backends`, `agent_proxies`.
"""
