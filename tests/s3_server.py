"""A real S3 server on loopback, SeaweedFS, with one bucket and dummy keys. `make s3-server` fetches it.

python -m tests.s3_server COMMAND...    runs a command for which s3://lab is there, and removes the bucket afterwards
"""

import contextlib
import json
import os
import random
import shutil
import signal
import socket
import subprocess
import sys
import tempfile
import time
from pathlib import Path

BUCKET, KEY, SECRET = "lab", "dummy-key", "dummy-secret"
FETCHED = Path(__file__).parents[1] / ".s3-server" / "bin"
PROGRAM = shutil.which("weed", path=f"{FETCHED}{os.pathsep}{os.environ.get('PATH', '')}")
MISSING = "needs SeaweedFS: make s3-server"
_PORTS = (
    "master.port", "master.port.grpc", "volume.port", "volume.port.grpc", "filer.port", "filer.port.grpc", "s3.port",
    "s3.port.grpc",
)  # fmt: skip


def free_ports(count):
    """Below those that the system hands out: while the server is down, any connection could take one of these."""
    ports = []
    for port in random.SystemRandom().sample(range(20000, 32768), 100 * count):
        with contextlib.suppress(OSError), socket.create_server(("127.0.0.1", port)):
            ports.append(port)
        if len(ports) == count:
            break
    return ports


def variables(port):
    """The environment of a client of this port, in which it looks for no other credentials and asks no cloud."""
    endpoint = f"http://127.0.0.1:{port}"
    return {
        "AWS_ENDPOINT_URL": endpoint,
        "AWS_ENDPOINT_URL_S3": endpoint,
        "AWS_REGION": "us-east-1",
        "AWS_ACCESS_KEY_ID": KEY,
        "AWS_SECRET_ACCESS_KEY": SECRET,
        "AWS_EC2_METADATA_DISABLED": "true",
        "AWS_CONFIG_FILE": os.devnull,
        "AWS_SHARED_CREDENTIALS_FILE": os.devnull,
        "TENSORSTORE_GCS_HTTP_URL": endpoint,
        "GOOGLE_AUTH_TOKEN_FOR_TESTING": SECRET,
        "GCE_METADATA_ROOT": f"127.0.0.1:{port}",
        # gcsfs and google-auth, which come with Orbax
        "GCE_METADATA_HOST": f"127.0.0.1:{port}",
        "NO_GCE_CHECK": "true",
        "STORAGE_EMULATOR_HOST": endpoint,
        **({"no_proxy": "127.0.0.1"} if "http_proxy" in os.environ else {}),
    }


class Server:
    """Keeps its objects in `folder`; a context manager."""

    def __init__(self, folder):
        self.folder, self.ports = Path(folder), dict(zip(_PORTS, free_ports(len(_PORTS)), strict=True))
        self.environment = variables(self.ports["s3.port"])
        self.process = None
        self._own = os.environ | {"TMPDIR": str(self.folder.absolute())}  # for its logs

    def start(self):
        keys = {
            "name": "test",
            "credentials": [{"accessKey": KEY, "secretKey": SECRET}],
            "actions": ["Admin"],
        }
        (self.folder / "keys.json").write_text(json.dumps({"identities": [keys]}))
        flags = {
            **self.ports, "dir": ".", "ip": "127.0.0.1", "ip.bind": "127.0.0.1", "s3": "true", "s3.config": "keys.json",
            "s3.port.iceberg": 0, "master.telemetry": "false", "master.volumeSizeLimitMB": 2000, "volume.max": 100,
            "filer.localSocket": "filer.sock", "s3.localSocket": "s3.sock",
        }  # fmt: skip
        with open(self.folder / "log", "a") as log:
            self.process = subprocess.Popen(
                [PROGRAM, "server", *(f"-{name}={value}" for name, value in flags.items())],
                cwd=self.folder,
                env=self._own,
                stdout=log,
                stderr=log,
            )
        deadline = time.monotonic() + 120
        while True:
            with contextlib.suppress(OSError), socket.create_connection(("127.0.0.1", self.ports["s3.port"])):
                return
            assert self.process.poll() is None and time.monotonic() < deadline, (
                self.folder / "log"
            ).read_text()
            time.sleep(0.1)

    def stop(self):
        self.process.kill()
        self.process.wait()
        for name, port in self.ports.items():  # it puts a socket for each there, whatever TMPDIR says
            Path("/", "tmp", f"seaweedfs-{name.partition('.')[0]}-grpc-{port}.sock").unlink(missing_ok=True)

    @contextlib.contextmanager
    def down(self):
        """Connections are refused inside, and those that were open are cut."""
        self.stop()
        try:
            yield
        finally:
            self.start()

    @contextlib.contextmanager
    def silent(self):
        """Nothing is answered inside."""
        self.process.send_signal(signal.SIGSTOP)
        try:
            yield
        finally:
            self.process.send_signal(signal.SIGCONT)

    def __enter__(self):
        self.start()
        master = f"-master=127.0.0.1:{self.ports['master.port']}.{self.ports['master.port.grpc']}"
        command = f"s3.bucket.create -name {BUCKET}\n".encode()
        subprocess.run(
            [PROGRAM, "shell", master],
            env=self._own,
            input=command,
            capture_output=True,
            check=True,
            timeout=120,
        )
        return self

    def __exit__(self, *unused):
        self.stop()


if __name__ == "__main__":
    if PROGRAM is None:
        sys.exit(MISSING)
    with tempfile.TemporaryDirectory() as folder, Server(folder) as server:
        sys.exit(subprocess.call(sys.argv[1:], env=os.environ | server.environment))
