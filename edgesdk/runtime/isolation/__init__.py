"""Runs an application's own code in a supervised worker process.

The agent never imports an isolated application. Its worker imports the file, builds the graph and
describes it; the agent compiles that description, with proxies for custom operators and sinks.

In the agent: ``applications``, ``proxies``, ``supervisor`` (restarts and quarantine), ``process``
(one worker) and ``channel``. In the worker: ``keeper`` (limits and clean-up) and ``server`` (runs
the code). On both sides: ``protocol``, ``values`` and ``graphs``.
"""
