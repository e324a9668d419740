"""The Kubernetes of an emulated k3s cluster: its objects, controllers, API and kubectl."""
