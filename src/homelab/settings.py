"""The public import path of these names. homelab itself imports them from homelab.model.settings."""

from homelab.model.settings import Config, NodeConfig, Via

__all__ = ["Config", "NodeConfig", "Via"]
