"""`/v1/cluster…`: the nodes, and the versions of the configuration file that they share."""

from __future__ import annotations

from dataclasses import replace
from typing import Final

from keepalive_py import shapes
from keepalive_py.control.http.caller import Role, Scope
from keepalive_py.control.http.errors import ApiError, not_found
from keepalive_py.control.http.fields import Field
from keepalive_py.control.http.resource import Call, Resource, Response
from keepalive_py.control.resources.config import ACCEPT, MAX_DIGITS
from keepalive_py.control.resources.overrides import BEHALF, author

VERSION: Final = Field(
    name="version",
    type="integer",
    least=1,
    most=10**MAX_DIGITS,
    doc="Publish this older version again, not the file of this node.",
)
PREVIEWED: Final = Field(
    name="version",
    type="integer",
    least=1,
    most=10**MAX_DIGITS,
    doc="Preview this older version, not the file of this node.",
)
REASON: Final = Field(
    name="reason", default="", doc="Shown with the version.", example="a service for the shop"
)
AT_ONCE: Final = Field(
    name="at_once", type="boolean", default=False, doc="Change all nodes at the same time, not one by one."
)
FORCE: Final = Field(
    name="force",
    type="boolean",
    default=False,
    doc="Publish the file even if it is not based on the newest version, which can overwrite the change of "
    "another operator. With `version`, skip the trial if this version was accepted before.",
)
HOLD: Final = Field(
    name="hold",
    default="",
    doc="The word that a refusal has named in its `hold`, or with `version` the word in `own_texts` of "
    "/v1/cluster. It is valid only for the same files against what runs. Join several words with commas.",
)
REMOVE_FILES: Final = Field(
    name="remove_files",
    type="boolean",
    default=False,
    doc="Publish the version even if it removes shared files from the nodes.",
)
CHECKOUT: Final = Field(
    name="checkout",
    default="",
    doc="The random name of a file beside the control socket, into which `keepalive-ctl` has put the files "
    "of a directory. Only root and the daemon's user can use it, and only on that socket.",
)
JUDGE: Final = Field(
    name="judge", type="boolean", default=False, doc="Also return `diff`, and why it would be refused."
)
BASE: Final = Field(
    name="base",
    type="integer",
    least=1,
    most=10**MAX_DIGITS,
    doc="Compare with this version, not with the one that all nodes should run.",
)
AGREED: Final = Field(
    name="confirm",
    type="boolean",
    default=False,
    doc="Take back a complete version even if another caller has published it, or if this node has an "
    "unpublished edit.",
)
UNDONE: Final = Field(
    name="version",
    type="integer",
    least=1,
    most=10**MAX_DIGITS,
    doc="As `confirm`, but only if this version is still the newest.",
)
NODE: Final = Field(name="node", required=True, doc="Name of the node.", example="lvs3")


async def status(call: Call) -> Response:
    return call.host.cluster()


async def departure(call: Call) -> Response:
    return {"stop_obstacle": await call.host.departure_blocker()}


async def versions(call: Call) -> Response:
    if not call.host.cluster():  # the daemon's cluster status is {} without a `cluster` block
        return []
    return [dict(version) for version in await call.host.cluster_versions().versions()]


def version_number(call: Call) -> int:
    text = call.path["version"]
    if not text.isdecimal() or len(text) > MAX_DIGITS:
        raise not_found("version", text[:40])
    return int(text)


async def content(call: Call) -> Response:
    number = version_number(call)
    return {"version": number, **await call.host.cluster_versions().texts(number)}


async def diff(call: Call) -> Response:
    number = version_number(call)
    return {"version": number, "diff": await call.host.cluster_versions().diff(number)}


async def preview(call: Call) -> Response:
    number = version_number(call)
    return await call.host.cluster_versions().preview(number)


async def preview_rollout(call: Call) -> Response:
    return await call.host.cluster_versions().preview_rollout(call.query["version"], call.query["base"])


def require_local_operator(call: Call) -> None:
    """Whoever sends a configuration can run scripts as root."""
    if call.caller.is_token:
        hint = "run `keepalive-ctl` on a node, as root or as the daemon's user"
        raise ApiError(403, "forbidden", "a token cannot send the files of a checkout", hint)


async def preview_checkout(call: Call) -> Response:
    require_local_operator(call)
    return await call.host.cluster_versions().preview_checkout({**call.body, "reason": "", "at_once": False})


async def undo(call: Call) -> Response:
    body, cluster = call.body, call.host.cluster_versions()
    return dict(
        await cluster.undo(body["reason"], author(call), is_confirmed=body["confirm"], number=body["version"])
    )


async def publish(call: Call) -> Response:
    if call.body["checkout"]:
        require_local_operator(call)
    return dict(await call.host.cluster_versions().publish(call.body, author(call)))


async def forget(call: Call) -> Response:
    await call.host.cluster_versions().forget_node(call.query["node"])
    return {"forgotten": call.query["node"]}


CLUSTER: Final = (
    Resource(
        method="GET",
        path="/v1/cluster",
        summary="Return the nodes of the cluster.",
        answer="Version, configuration, addresses, worst problem and connection rate of each node, the "
        "missing nodes, those with `own_texts`, servers on which they disagree, the node that is out of "
        "service, and why this one should not stop now; {} without a `cluster` block.",
        role=Role.READER,
        scope=Scope.NODE,
        handler=status,
        fresh=True,
    ),
    Resource(
        method="GET",
        path="/v1/cluster/departure",
        summary="Ask etcd whether the cluster can do without this node. `/v1/cluster` can lag behind etcd.",
        answer="`stop_obstacle` is empty, unless another node is out of service, too few others serve an "
        "address, or etcd is full or does not answer.",
        role=Role.READER,
        scope=Scope.NODE,
        handler=departure,
        instant=True,  # it only waits for etcd, which must not delay the shared responses
    ),
    Resource(
        method="DELETE",
        path="/v1/cluster/nodes",
        summary="Forget a node that has left the cluster for good, so that it is not missing any more.",
        answer="Its name.",
        role=Role.OPERATOR,
        scope=Scope.NODE,
        query=(NODE,),
        handler=forget,
        errors=(404, 409, 503),
    ),
    Resource(
        method="GET",
        path="/v1/cluster/versions",
        summary="List the versions of the shared configuration file.",
        answer="Number, author, reason, time and failure of each, the newest first; [] without a cluster. "
        "The cluster is paused while one has `starts_pause`.",
        role=Role.READER,
        scope=Scope.NODE,
        shape=list[shapes.Json],
        handler=versions,
        errors=(503,),
    ),
    Resource(
        method="GET",
        path="/v1/cluster/versions/{version}",
        summary="Return a version of the shared configuration file.",
        answer="Its `text`, without secrets. A version of several files also has `files` and `patterns`.",
        role=Role.OPERATOR,
        scope=Scope.NODE,
        handler=content,
        errors=(404, 503),
    ),
    Resource(
        method="GET",
        path="/v1/cluster/versions/{version}/diff",
        summary="Compare the shared files of this node with a version.",
        answer="A unified `diff`, without secrets; empty if they are the same.",
        role=Role.OPERATOR,
        scope=Scope.NODE,
        handler=diff,
        errors=(404, 503),
        fresh=True,
    ),
    Resource(
        method="POST",
        path="/v1/cluster/versions",
        summary="Publish the shared files of this node, or a checkout, for all nodes.",
        answer="The new version, which the nodes take one after the other; with `is_repeated`, the one that "
        "has this checkout already. If an error has `hold`, that value overrides it for these files.",
        role=Role.OPERATOR,
        scope=Scope.NODE,
        body=(VERSION, CHECKOUT, REASON, AT_ONCE, FORCE, ACCEPT, HOLD, REMOVE_FILES, BEHALF),
        handler=publish,
        errors=(404, 409, 413, 503),
    ),
    Resource(
        method="GET",
        path="/v1/cluster/versions/{version}/preview",
        summary="Return the changes that a version would make on this node.",
        answer="As /v1/config/preview.",
        role=Role.OPERATOR,
        scope=Scope.NODE,
        handler=preview,
        errors=(404, 503),
    ),
    Resource(
        method="GET",
        path="/v1/cluster/preview",
        summary="Return the changes that publishing the file of this node would make in the cluster.",
        answer="As /v1/config/preview, but compared with the version that all nodes should run. If there is "
        "none, or this node cannot load it, `has_base` is false, and it compares with what this node runs. "
        "`removed_files` are the shared files that would go.",
        role=Role.OPERATOR,
        scope=Scope.NODE,
        query=(PREVIEWED, BASE),
        handler=preview_rollout,
        errors=(404, 503),
        fresh=True,
    ),
    Resource(
        method="POST",
        path="/v1/cluster/preview",
        summary="Return the changes that publishing a checkout would make in the cluster.",
        answer="As GET /v1/cluster/preview. With `judge` also a `diff` without secrets, and `refusal`.",
        role=Role.OPERATOR,
        scope=Scope.NODE,
        body=(replace(CHECKOUT, required=True, default=None), JUDGE),
        handler=preview_checkout,
        errors=(404, 409, 503),
    ),
    Resource(
        method="POST",
        path="/v1/cluster/undo",
        summary="Stop the rollout, or revert the last one.",
        answer="The new version, which all nodes take at once and without a trial.",
        role=Role.OPERATOR,
        scope=Scope.NODE,
        body=(REASON, AGREED, UNDONE, BEHALF),
        handler=undo,
        errors=(404, 409, 503),
    ),
)
