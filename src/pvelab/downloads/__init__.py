"""The web server that provides Ubuntu's cloud image and the releases of k3s."""
