"""Clustering: node discovery, mutual TLS authentication and offloading.

``pki`` defines membership, ``discovery`` finds addresses, ``transport`` carries all traffic between
nodes, ``offload`` sends and serves frame groups, and ``member`` connects them to the balancer.
"""
