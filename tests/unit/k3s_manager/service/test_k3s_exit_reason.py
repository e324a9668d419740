"""The reason that is quoted for a k3s that keeps exiting without a known error."""

import pytest

from homelab.k3s_manager.service.install import strip_stack_traces
from homelab.k3s_manager.service.known_errors import last_line_before_exit

# Shortened from the journal of k3s v1.22.4 with --kubelet-arg=max-pods=many.
REASON = (
    r'E1227 10:32:00.580785    4578 server.go:157] "Failed to parse kubelet flag" err="invalid argument \"many\" for '
    r'\"--max-pods\" flag: strconv.ParseInt: parsing \"many\": invalid syntax"'
)
EXIT = f"""\
{REASON}
Usage:
  kubelet [flags]
Flags:
      --add-dir-header      If true, adds the file directory to the header of the log messages
k3s.service: Main process exited, code=exited, status=1/FAILURE
k3s.service: Failed with result 'exit-code'.
Failed to start k3s.service - Lightweight Kubernetes.
"""
NEXT_START = """\
k3s.service: Scheduled restart job, restart counter is at 3.
Stopped k3s.service - Lightweight Kubernetes.
k3s.service: Found left-over process 3287 (containerd-shim) in control group while starting unit. Ignoring.
This usually indicates unclean termination of a previous run, or service implementation deficiencies.
Starting k3s.service - Lightweight Kubernetes...
"""


@pytest.mark.parametrize("journal", [EXIT, EXIT + NEXT_START], ids=["exited", "starting again"])
def test_rejected_kubelet_flag_is_quoted_instead_of_the_help_or_the_next_start(journal: str) -> None:
    assert last_line_before_exit(strip_stack_traces(journal)) == REASON
