"""``python -m tests.windows.tcp_server COMMAND``: run a command with libpq's variables set to a new server on TCP."""

import os
import socket
import subprocess
import sys
import tempfile
from pathlib import Path

from example_project.private_postgres import Server


def main(command):
    with socket.create_server(("127.0.0.1", 0)) as unused:
        port = unused.getsockname()[1]
    with tempfile.TemporaryDirectory(prefix="pgqueue-server-") as folder:
        server = Server(Path(folder), {"listen_addresses": "127.0.0.1", "port": port, "fsync": "off"})
        server.start()
        try:
            variables = {"PGHOST": "127.0.0.1", "PGPORT": str(port), "PGUSER": "postgres"}
            return subprocess.call(command, env=os.environ | variables)
        finally:
            server.stop("immediate")


if __name__ == "__main__":
    sys.exit(main(sys.argv[1:]))
