"""Warns about k3s certificates before they expire."""

from homelab.context import Context
from homelab.k3s_manager import K3sManager


def warn_of_expiry(context: Context) -> None:
    """In a scheduled run, warn about each node whose k3s certificates expire soon."""
    if context.result.plan and context.report.is_cron:
        for warning in K3sManager(context).check_certificates(context.result.plan):
            context.report.warn(warning)
