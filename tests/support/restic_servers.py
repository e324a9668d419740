"""A REST and an S3 server for real restic on the loopback address, and a proxy that lets either one fail."""

import base64
import hashlib
import json
import os
import shutil
import socket
import subprocess
import threading
import time
from contextlib import contextmanager, suppress
from http.client import HTTPConnection
from http.server import BaseHTTPRequestHandler, ThreadingHTTPServer

import pytest
from cryptography.hazmat.primitives.ciphers import Cipher, algorithms, modes
from cryptography.hazmat.primitives.poly1305 import Poly1305

USER, SECRET = "key-id-7", "very-secret-login"
BUCKET = "bucket"
SMALL_BYTES = 100_000
"""Only a pack of data is larger."""
S3_CACHE_S = 0.1
"""The S3 server sees a change of its folder only after this long. Without any cache, it keeps a core busy."""


def require_programs():
    if missing := [name for name in ("restic", "rclone") if not shutil.which(name)]:
        pytest.skip(f"this needs {' and '.join(missing)} in PATH; conda-forge has both")
    release = subprocess.check_output(["restic", "version"], text=True).split()[1]
    if tuple(map(int, release.split(".")[:2])) < (0, 17):
        pytest.skip(f"this needs restic 0.17 or later, and PATH has {release}")


@contextmanager
def serving(kind, folder):
    """Yield the port of rclone's `restic` or `s3` server, which has the files of this folder."""
    (folder / BUCKET).mkdir(parents=True)
    with socket.create_server(("127.0.0.1", 0)) as reserved:
        port = reserved.getsockname()[1]
    options = ["--user", USER, "--pass", SECRET, "--cache-objects=false"]
    if kind == "s3":
        options = ["--auth-key", f"{USER},{SECRET}", "--dir-cache-time", f"{S3_CACHE_S}s"]
    command = ["rclone", "serve", kind, "--config", os.devnull, "--addr", f"127.0.0.1:{port}", *options, folder]

    with subprocess.Popen(command, stdout=subprocess.DEVNULL, stderr=subprocess.DEVNULL) as server:
        try:
            wait_until(lambda: _is_listening(port) or server.poll() is not None)
            yield port
        finally:
            server.kill()


def wait_until(condition, timeout_s=120):
    deadline = time.monotonic() + timeout_s
    while not condition():
        assert time.monotonic() < deadline
        time.sleep(0.05)


def _is_listening(port):
    with socket.socket() as probe:
        return probe.connect_ex(("127.0.0.1", port)) == 0


class Proxy(ThreadingHTTPServer):
    """Passes requests on, unless `refuse` returns a status for their method and path. It counts the uploaded data."""

    daemon_threads = True

    def __init__(self, port):
        super().__init__(("127.0.0.1", 0), _Forwarder)
        self.target_port = port
        self.refuse = lambda _method, _path: None
        self.is_full = False
        self.uploaded_bytes = 0

    def __enter__(self):
        threading.Thread(target=self.serve_forever, args=(0.05,), daemon=True).start()
        return self

    def __exit__(self, *_):
        self.shutdown()
        self.server_close()

    def handle_error(self, *_):
        """A killed restic leaves its requests unfinished."""


class _Forwarder(BaseHTTPRequestHandler):
    def forward(self):
        proxy = self.server
        size = int(self.headers.get("Content-Length", 0))
        body = self.rfile.read(size)
        if "Transfer-Encoding" in self.headers:  # restic sends only an empty body in chunks
            assert self.rfile.read(5) == b"0\r\n\r\n"
            del self.headers["Transfer-Encoding"]
        # This is how Backblaze refuses. restic would repeat a request with the status 507 for 15 minutes, and it can
        # hang if its small pack is refused before it has queued the last one.
        if proxy.is_full and size > SMALL_BYTES:
            self.send_error(403, "storage cap exceeded")
            return
        if status := proxy.refuse(self.command, self.path) or (400 if len(body) < size else None):
            self.send_error(status)
            return
        proxy.uploaded_bytes += size if "/data/" in self.path else 0

        connection = HTTPConnection("127.0.0.1", proxy.target_port, timeout=120)
        try:
            connection.request(self.command, self.path, body, dict(self.headers))
            answer = connection.getresponse()
            content = answer.read()
        finally:
            connection.close()
        self.send_response_only(answer.status)
        for name, value in answer.getheaders():
            if name.lower() != "transfer-encoding":
                self.send_header(name, value)
        self.end_headers()
        with suppress(OSError):
            self.wfile.write(content)

    do_GET = do_HEAD = do_POST = do_PUT = do_DELETE = forward

    def log_message(self, *_):
        pass


def cheapen_key(folder, passphrase):
    """Replace the repository's key file by one that opens at once. restic's own costs each command half a second.

    Source: "Keys, Encryption and MAC" in restic's design.rst.
    """
    variables = {"PATH": os.environ["PATH"], "RESTIC_PASSWORD": passphrase}
    command = ["restic", "--quiet", "--no-cache", "--no-lock", "-r", folder, "cat", "masterkey"]
    master_key = subprocess.check_output(command, env=variables)

    salt, nonce = os.urandom(64), os.urandom(16)
    derived = hashlib.scrypt(passphrase.encode(), salt=salt, n=16, r=1, p=1, dklen=64)
    sealed = Cipher(algorithms.AES(derived[:32]), modes.CTR(nonce)).encryptor().update(master_key)
    pad = Cipher(algorithms.AES(derived[32:48]), modes.CTR(nonce)).encryptor().update(bytes(16))
    data = nonce + sealed + Poly1305.generate_tag(derived[48:] + pad, sealed)

    (old,) = (folder / "keys").iterdir()
    encoded = {"salt": base64.b64encode(salt).decode(), "data": base64.b64encode(data).decode()}
    text = json.dumps(json.loads(old.read_text()) | {"N": 16, "r": 1, "p": 1} | encoded)
    old.unlink()
    old.with_name(hashlib.sha256(text.encode()).hexdigest()).write_text(text)
    time.sleep(S3_CACHE_S)
