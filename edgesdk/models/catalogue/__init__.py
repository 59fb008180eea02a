"""The built-in model cards, which ``edgesdk.models.registry`` reads."""
