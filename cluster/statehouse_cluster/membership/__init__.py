"""How nodes found a cluster, and join one."""
