"""Everything that is printed."""

from homelab.report.report import Report
from homelab.report.text import Conclusion

__all__ = ["Conclusion", "Report"]
