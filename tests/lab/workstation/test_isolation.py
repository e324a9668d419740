"""Commands in the emulator cannot reach the user's own settings, files or machines."""

import socket
import subprocess
import sys


def test_the_emulator_shell_takes_no_setting_of_the_user(tmp_path):
    with socket.create_server(("127.0.0.1", 0)) as own_node:
        own_node.settimeout(0.1)
        host = f"127.0.0.1:{own_node.getsockname()[1]}"
        (tmp_path / ".env").write_text(f"NODE_2=home\nNODE_HOST_2={host}\nSTORAGE_2=local\n")
        exported = {
            "NODE_3": "attic",
            "NODE_HOST_3": host,
            "HTTPS_PROXY": f"http://{host}",
            "XDG_STATE_HOME": "/home/me",
        }
        tool = [sys.executable, "-m", "homelab.main", "--dry-run"]

        done = subprocess.run(
            [sys.executable, "-m", "pvelab", "--nodes", "1", "--pace", "test", "--", *tool],
            cwd=tmp_path,
            env={"PATH": "/usr/bin:/bin", "HOME": str(tmp_path), **exported},
            capture_output=True,
            text=True,
            timeout=60,
        )

        assert done.returncode == 0, done.stderr
        assert "Plan: 1 to create. Nothing was changed." in done.stdout
        try:
            own_node.accept()
        except TimeoutError:
            return
        raise AssertionError("a machine outside of the lab was contacted")
