"""The former names of `clock`, for the packages that have not moved yet."""

from eagle_node.common.clock import is_overloaded as is_late
from eagle_node.common.clock import timeout

__all__ = ["is_late", "timeout"]
