"""The command line of scripts/acceptance."""

import argparse
from collections.abc import Sequence
from ipaddress import IPv4Address, IPv4Interface

from acceptance_run.settings import CORES, DISK_GIB, MEMORY_GIB
from homelab.cli.options import parse_path

PROGRAM = "scripts/acceptance"
DESCRIPTION = f"""\
Test homelab on your own Proxmox host, with Ubuntu's image and the official k3s.

The test creates a throwaway cluster of one server and one agent, writes to a
volume, backs up that VM as the schedule does, deletes it and restores it. It
repeats that with a temporary store in the VM's LVM-thin or ZFS pool, unless the
pool has a store already. It then stops the VM and lets homelab rebuild it,
upgrades k3s, backs up the cluster, deletes the server's VM, restores that
backup, reads the volume through a service from the other node, and destroys the
cluster. Each VM needs {CORES} cores, {MEMORY_GIB} GiB of memory, {DISK_GIB} GiB of disk and a free
IPv4 address.

It can run beside a cluster that you depend on. It takes only the host, the
access, the storage, the network and the download sources from FILE, and no
settings from the environment. It has its own VMs, image, state, backups and
kubeconfig, and sends no notification. It shows what it will create and asks
first. It deletes all of that at the end, even after a failure or Ctrl-C.

The result on stdout has the steps, their times and the versions. It has no
secrets, addresses or host names, so you can paste it into a report."""
EPILOG = f"""\
examples:
  {PROGRAM} --env ~/.config/homelab/.env
  {PROGRAM} --env .env --addresses 192.168.4.240,192.168.4.241 --yes

exit codes: 0 passed, 1 failed or cancelled, 2 invalid settings or usage,
4 another test is in progress, 130 interrupted"""


def parse_arguments(argv: Sequence[str]) -> argparse.Namespace:
    """Parse the command line. Raises SystemExit after --help or a mistake."""
    parser = argparse.ArgumentParser(
        PROGRAM, description=DESCRIPTION, epilog=EPILOG, formatter_class=argparse.RawDescriptionHelpFormatter
    )
    parser.add_argument("--env", type=parse_path, metavar="FILE", help="your .env, which is only read")
    parser.add_argument("--host", metavar="NAME", help="the NODE_n to use (default: the first that is enabled)")
    parser.add_argument(
        "--addresses",
        type=_parse_addresses,
        metavar="SERVER,AGENT",
        help="two free addresses outside your DHCP range (default: the highest free ones in the network)",
    )
    parser.add_argument(
        "--gateway",
        type=_parse_gateway,
        metavar="ADDRESS/PREFIX",
        help="the network's router (default: that in CLOUD_IP_CONFIG_n, or else that of the host)",
    )
    parser.add_argument("--via", choices=("auto", "ssh"), default="auto", help="with ssh, no API token is needed")
    parser.add_argument("--no-vm-backup", action="store_true", help="do not back up and restore the agent's VM")
    parser.add_argument("--yes", action="store_true", help="do not ask for confirmation")
    parser.add_argument(
        "--clean-up", action="store_true", help="only delete what a killed test has left, as every test does first"
    )
    args = parser.parse_args(argv)
    if not (args.env or args.clean_up):
        parser.error("name your settings with --env FILE, such as --env ~/.config/homelab/.env")
    return args


def _parse_addresses(text: str) -> list[IPv4Address]:
    try:
        addresses = [IPv4Address(word) for word in text.replace(",", " ").split()]
    except ValueError:
        addresses = []
    if len(addresses) != 2 or addresses[0] == addresses[1]:
        raise argparse.ArgumentTypeError(
            f"{text!r} is not two different addresses, such as 192.168.4.240,192.168.4.241"
        )
    return addresses


def _parse_gateway(text: str) -> IPv4Interface:
    try:
        if "/" in text:
            return IPv4Interface(text)
    except ValueError:
        pass
    raise argparse.ArgumentTypeError(f"{text!r} is not an address with a prefix length, such as 192.168.4.1/24")
