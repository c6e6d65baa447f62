"""`/v1/overrides`: drain, disable and weight real servers; drain virtual addresses and the node.

The handlers pass each validated request to the daemon (`call.host`). `Scope.SERVICES` admits tokens that are
limited to some services; for them, `call.host` knows only those services.
"""

from __future__ import annotations

from dataclasses import replace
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
    doc="Without this field, the weight of a token also replaces its earlier weight that has another reason.",
)
WAIT_SECONDS: Final = Field(
    name="wait_seconds",
    type="number",
    default=0.0,
    least=0,
    most=MAX_DURATION,
    doc="How long the caller will wait for the drain of a server. UDP flows that are still sending go on "
    "for this time, unless their service has a `drain_timeout`.",
)
SERVERS: Final = replace(SERVER, doc=f"{SERVER.doc} Separate several servers by commas.", max_length=50_000)
RETURN_SECONDS: Final = replace(
    WAIT_SECONDS,
    doc="How long the caller will wait for the servers' checks. Each node then runs them at once. Pass "
    "`ended` of the answer to `GET /v1/overrides` until nothing is awaited.",
)
ENDED: Final = Field(
    name="ended",
    default="",
    doc="The field `ended` of a removal with `wait_seconds`. The answer then has `returning`.",
)
ONLY_REASON: Final = Field(
    name="reason",
    default="",
    doc="Remove the overrides with this reason. Default: those without one, and a token's own.",
    example="disk is replaced",
)
CREATED_AT: Final = Field(
    name="created_at", type="number", doc="Remove only the override that the list shows with this time."
)
PREFER: Final = Field(
    name="prefer",
    default="disable",
    choices=ACTION.choices,
    doc="What ends without a `reason`. drain: the drain, as by `undrain`; disable: the drain and the "
    "disable, or else the weight, as by `enable`; weight: the weight.",
)
FORCE: Final = Field(
    name="force",
    type="boolean",
    default=False,
    doc="Set the override even if no server would be left for new connections, if no other node takes "
    "over, if another node is out of service, or if DPVS would treat open connections differently than "
    "the action promises.",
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
    person = call.query.get("on_behalf_of") or call.body.get("on_behalf_of")
    name = call.caller.name
    return f"{name} for {person}" if person else name


async def create(call: Call) -> Response:
    return await call.host.create_override({**call.body, "by_token": call.caller.is_token}, author(call))


async def delete(call: Call) -> Response:
    return await call.host.delete_override({**call.query, "by_token": call.caller.is_token}, author(call))


OVERRIDES: Final = (
    Resource(
        method="GET",
        path="/v1/overrides",
        summary="List the overrides of servers and addresses.",
        answer="Each with author, reason, end, and the connections that remain.",
        query=(SERVICE, SERVER, ENDED),
        role=Role.READER,
        scope=Scope.SERVICES,
        shape=shapes.Overrides,
        # Operators get no cached response: SNMP and the cluster change overrides without clearing the cache.
        fresh=True,
        handler=show,
        errors=(404,),
    ),
    Resource(
        method="POST",
        path="/v1/overrides",
        summary="Drain, disable or weight a real server; drain a virtual address or the node.",
        answer="The new and the replaced overrides, and whether they are applied and saved for a restart. "
        "A weight for a server that stays out is set, and answered with the error `still-out`.",
        role=Role.OPERATOR,
        scope=Scope.SERVICES,
        body=(
            ACTION, SERVERS, SERVICE, VIP, NODE, WEIGHT, SECONDS, REASON, KEEP_OTHERS, FORCE, LOCAL, BEHALF,
            WAIT_SECONDS,
        ),
        handler=create,
        errors=(404, 409, 503, 504),
    ),
    Resource(
        method="DELETE",
        path="/v1/overrides",
        summary="Remove the override of a server, an address or the node.",
        answer="The removed and the kept overrides, the drains that still keep the target out, and whether "
        "the removal is saved for a restart. Where the commands exit with 5 because nothing has ended, or "
        "because an override without a reason remains, these fields are in the error `still-out`.",
        role=Role.OPERATOR,
        scope=Scope.SERVICES,
        query=(SERVERS, SERVICE, VIP, NODE, LOCAL, ONLY_REASON, PREFER, CREATED_AT, BEHALF, RETURN_SECONDS),
        handler=delete,
        errors=(404, 409, 503, 504),
    ),
)  # fmt: skip
