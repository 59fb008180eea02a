"""Serves Frigate's ``zmq`` detector, with the models that Frigate uploads."""
