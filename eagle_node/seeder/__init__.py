"""What a seeder does for other nodes.

``service``  answers calls; sends a blob's roots as it arrives
``gateway``  asks registries and web servers once for all nodes
"""
