"""Raft processes on loopback."""
