"""What the tests of a cluster in the kit share."""

from keepalive_py.cluster.component import ClusterComponent


async def ctl(node, *words, status=0):
    """Run a command that must exit with this status."""
    result = await node.ctl(*words)
    assert result.status == status, result
    return result


def view(node):
    """Return what a node knows of its cluster. That is empty for a moment while the block changes."""
    return node.runtime.components.get(ClusterComponent).status()


def membership(node):
    return node.runtime.components.get(ClusterComponent).membership


async def until(node, holds):
    assert await node.clock.advance_until(lambda: bool(holds()), 60)
