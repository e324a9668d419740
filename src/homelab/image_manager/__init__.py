"""Verifies the cloud image and transfers it to the nodes."""

from homelab.image_manager.manager import ImageManager

__all__ = ["ImageManager"]
