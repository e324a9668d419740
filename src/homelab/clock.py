"""The public import path of these names. homelab itself imports them from homelab.runtime.clock."""

from homelab.runtime.clock import Clock, SystemClock

__all__ = ["Clock", "SystemClock"]
