"""Shares network cameras between the nodes of a cluster: failover and spreading.

There is no master. Nodes announce ``claims``, and each applies the same pure rule to them
(``failover``, ``spreading``, ``coordinator``). ``service`` connects that to a running node.
"""
