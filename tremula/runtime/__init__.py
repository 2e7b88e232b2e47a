"""The job runtime: call one function for one job, and return the outcome. Start at `attempt`.

Nodes, threaded workers and supervised workers all use it. It needs no connection: they only
decide where the call happens, how it is stopped, and how its outcome reaches the cluster.
"""
