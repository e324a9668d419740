"""The lines of shell that make ssh, curl and kubectl follow the port map, by adding options to their arguments."""

from __future__ import annotations

import shlex
import sys
from pathlib import Path

from pvelab import port_map

# homelab reads its SSH settings with -G, and must not find the proxy there.
_SSH = '[ "$1" = -G ] || set -- -o ProxyUseFdpass=yes -o "ProxyCommand=$connect %h %p" "$@"'
_CURL = """\
for link in "$links"/127.*; do
    set -- --connect-to "${link##*/}:127.0.0.1:$(readlink "$link")" "$@"
done"""
_KUBECTL = """\
file='' previous=''
for word; do
    case $word in --kubeconfig=*) file=${word#*=} ;; esac
    [ "$previous" != --kubeconfig ] || file=$word
    previous=$word
done
server=$("$program" --kubeconfig "$file" config view --minify -o 'jsonpath={..server}' 2>/dev/null)
server=${server#https://}
if [ -n "$server" ] && [ "$1" != config ]; then
    port=$(readlink "$links/$server") || { echo "The connection to the server $server was refused" >&2; exit 1; }
    set -- --server "https://127.0.0.1:$port" --tls-server-name "${server%:*}" "$@"
fi"""
CLIENTS = {"ssh": _SSH, "scp": _SSH, "sftp": _SSH, "curl": _CURL, "kubectl": _KUBECTL}


def format_preamble(program: str, links: Path) -> str:
    """Return the lines that a wrapper runs before it starts `program`, which is the path of one of the CLIENTS."""
    connect = shlex.join([sys.executable, "-I", "-S", str(links / port_map.COPY_NAME)])
    variables = {"program": program, "links": str(links), "connect": connect.replace("%", "%%")}
    assignments = [f"{name}={shlex.quote(text)}" for name, text in variables.items()]
    return "\n".join([*assignments, CLIENTS[Path(program).name]])
