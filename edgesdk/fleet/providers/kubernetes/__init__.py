"""The provider whose machines are Kubernetes Jobs."""
