"""
What a child does before its first claim, as called by `worker.child.main`.

It sets up the `project`, replaces `breakpoints`, runs the `imports`, starts `schedule_sync`, and logs `advice`. With
`preload`, a fork server does the setup and the imports once for all children, unless it finds `obstacles`.
"""
