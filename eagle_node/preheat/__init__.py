"""Preheating downloads images to nodes before they are pulled.

``webhooks``    push notifications of registries, and Harbor's preheat requests
``jobs``        one job for each image: resolves it, and waits until every target has it
``targets``     selects a job's nodes, and judges their progress; no I/O
``worker``      runs the tasks that the trackers have queued for this node
``keeper``      downloads the images and models of ``--keep``, and keeps them from eviction
``signatures``  caches an image's signatures for the worker and the keeper

Tasks are queued at the trackers, because every node already announces to them
(`tracker.preheat_tasks`). A job has succeeded when every target has verified every blob.
"""
