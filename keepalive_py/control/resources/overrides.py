"""`/v1/overrides`: drain, disable and weight real servers; drain virtual addresses and the node.

The handlers pass each validated request to the daemon (`call.host`). `Scope.SERVICES` admits tokens that are
limited to some services; for them, `call.host` knows only those services.
"""

from __future__ import annotations

from typing import Final

from keepalive_py import shapes
from keepalive_py.config.blocks.real_server import MAX_WEIGHT
from keepalive_py.control.http.caller import Role, Scope
from keepalive_py.control.http.fields import Field
from keepalive_py.control.http.resource import Call, Resource, Response
from keepalive_py.control.resources.lists import SERVER, SERVICE
from keepalive_py.health.actors import MAX_PER_AUTHOR

MAX_DURATION: Final = 366 * 86400.0  # seconds

VIP: Final = Field(name="vip", default="", doc="Select this announced address.", example="192.0.2.10")
NODE: Final = Field(
    name="node", type="boolean", default=False, doc="Select all announced addresses of this node."
)
ACTION: Final = Field(
    name="action",
    required=True,
    choices=("drain", "disable", "weight"),
    doc="drain: no new connections; disable: remove from the pool, ending connections; weight: set `weight`.",
)
WEIGHT: Final = Field(
    name="weight",
    type="integer",
    least=0,
    most=MAX_WEIGHT,
    doc="The server's new weight. Required with the action `weight`, and not allowed with other actions.",
)
SECONDS: Final = Field(
    name="seconds",
    type="number",
    default=0.0,
    least=0,
    most=MAX_DURATION,
    doc="Remove the override after this time; 0: keep it.",
)
REASON: Final = Field(
    name="reason",
    default="",
    doc="Text that is shown with the override. A target keeps one override for each reason, and up to "
    f"{MAX_PER_AUTHOR} of one author. Only a `disable` is accepted beyond that.",
    example="disk is replaced",
)
KEEP_OTHERS: Final = Field(
    name="keep_others",
    type="boolean",
    default=False,
    doc="Replace an existing override only if its reason is the same. Without this field, a weight also "
    "replaces its author's earlier weight, and a weight or `disable` without a reason replaces a drain.",
)
SUCCESSOR_SECONDS: Final = Field(
    name="successor_seconds",
    type="number",
    default=0.0,
    least=0,
    doc="With `node`: end this drain if no other node takes the VRRP instances over. An instance that cannot "
    "listen keeps trying for at least this time. The list has the result in `successor`. 0: no watch.",
)
ONLY_REASON: Final = Field(
    name="reason", default="", doc="Remove only the override with this reason.", example="disk is replaced"
)
PREFER: Final = Field(
    name="prefer",
    default="drain",
    choices=ACTION.choices,
    doc="If the server has several overrides and no `reason` is given, remove one with this action.",
)
FORCE: Final = Field(
    name="force",
    type="boolean",
    default=False,
    doc="Set the override even if no server would be left for new connections, if another node is out of "
    "service, or if DPVS would treat open connections differently than the action promises.",
)
LOCAL: Final = Field(
    name="local",
    type="boolean",
    default=False,
    doc="Change a server only on this node, not in the whole cluster.",
)
BEHALF: Final = Field(
    name="on_behalf_of",
    default="",
    doc="Name of the person for whom the caller makes the request. It is shown beside the caller's name.",
)


async def show(call: Call) -> Response:
    return await call.host.list_overrides(call.query)


def author(call: Call) -> str:
    """Return the caller, and the person who uses its account."""
    person = call.body["on_behalf_of"]
    name = call.caller.name
    return f"{name} for {person}" if person else name


async def create(call: Call) -> Response:
    return await call.host.create_override({**call.body, "by_token": call.caller.is_token}, author(call))


async def delete(call: Call) -> Response:
    return await call.host.delete_override(call.query, call.caller.name)


OVERRIDES: Final = (
    Resource(
        method="GET",
        path="/v1/overrides",
        summary="List the overrides of servers and addresses.",
        answer="Each with author, reason, end, and the connections that remain.",
        query=(SERVICE, SERVER),
        role=Role.READER,
        scope=Scope.SERVICES,
        shape=shapes.Overrides,
        # Operators get no cached response: SNMP and the cluster change overrides without clearing the cache.
        fresh=True,
        handler=show,
    ),
    Resource(
        method="POST",
        path="/v1/overrides",
        summary="Drain, disable or weight a real server; drain a virtual address or the node.",
        answer="The new and the replaced overrides, and whether they are applied and saved for a restart.",
        role=Role.OPERATOR,
        scope=Scope.SERVICES,
        body=(
            ACTION, SERVER, SERVICE, VIP, NODE, WEIGHT, SECONDS, REASON, KEEP_OTHERS, FORCE, LOCAL, BEHALF,
            SUCCESSOR_SECONDS,
        ),
        handler=create,
        errors=(404, 409, 503, 504),
    ),
    Resource(
        method="DELETE",
        path="/v1/overrides",
        summary="Remove the override of a server, an address or the node.",
        answer="The removed and the kept overrides, the drains that still keep the target out, and whether "
        "the removal is saved for a restart.",
        role=Role.OPERATOR,
        scope=Scope.SERVICES,
        query=(SERVER, SERVICE, VIP, NODE, LOCAL, ONLY_REASON, PREFER),
        handler=delete,
        errors=(404, 503, 504),
    ),
)  # fmt: skip
