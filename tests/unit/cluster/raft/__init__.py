"""Unit tests of raft and leases."""
