"""Everything that is printed or sent."""

from homelab.report.report import Report

__all__ = ["Report"]
