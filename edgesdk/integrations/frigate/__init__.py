"""Serves Frigate's ``zmq`` detector, with the models that Frigate uploads."""

from edgesdk.support import aliases

aliases.forward_moved_names(__name__)
