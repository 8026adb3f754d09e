"""A service on loopback that answers as a test tells it to, and a process that knows no other cloud or hub."""

import http.server
import os
import subprocess
import sys
import threading
from pathlib import Path

from tests import s3_server


def printed_with(answer, program, home, **variables):
    """The lines that a Python program prints. `answer` turns each request into a status, a body and headers.

    It has a process of its own, since TensorStore and the hub's library read their addresses only once.
    """

    class Service(http.server.BaseHTTPRequestHandler):
        def respond(self):
            status, body, headers = answer(self)
            self.send_response(status)
            for name, value in {"content-length": len(body), **headers}.items():
                self.send_header(name, str(value))
            self.end_headers()
            self.wfile.write(body.encode() if self.command == "GET" else b"")

        do_GET = do_HEAD = respond

        def log_message(self, *unused):
            pass

    with http.server.ThreadingHTTPServer(("127.0.0.1", 0), Service) as server:
        threading.Thread(target=server.serve_forever, args=(0.01,), daemon=True).start()
        own = s3_server.variables(server.server_port)
        own |= {"HF_ENDPOINT": own["AWS_ENDPOINT_URL"], "HF_HOME": str(home), "HF_HUB_DISABLE_XET": "1"}
        own |= {"PYTHONPATH": str(Path(__file__).parents[1])} | variables
        others = {
            name: value
            for name, value in os.environ.items()
            if not name.startswith(("AWS_", "HF_", "HUGGING")) and not name.lower().endswith("_proxy")
        }
        try:
            done = subprocess.run(
                [sys.executable, "-c", _TELL + program],
                env=others | {name: value for name, value in own.items() if value is not None},
                cwd=home,
                capture_output=True,
                text=True,
                timeout=60,
            )
        finally:
            server.shutdown()
    assert done.returncode == 0, done.stderr
    return done.stdout.splitlines()


_TELL = """
def tell(call):
    try:
        print(call())
    except (OSError, ValueError) as error:
        print("error:", error)
"""
