"""Integrations with NVRs and Home Assistant: detection APIs and status reporting."""
