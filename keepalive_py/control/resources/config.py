"""`/v1/config…`: the running configuration, the effect of a reload, saved configurations.

A saved configuration is a generation. A hold keeps a change that was undone from returning unasked
 (`daemon.reload.holds`).
"""

from __future__ import annotations

from typing import Final

from keepalive_py.control.http.caller import Role, Scope
from keepalive_py.control.http.errors import not_found
from keepalive_py.control.http.fields import Field
from keepalive_py.control.http.resource import Call, Resource, Response
from keepalive_py.control.readers import without_arguments
from keepalive_py.shapes import Json

MAX_DIGITS: Final = 15  # of a generation's number

NUMBER: Final = Field(
    name="generation",
    doc="Number of the saved configuration, as /v1/config/history lists it.",
    type="integer",
    required=True,
    least=1,
    example=3,
)
CONFIRM: Final = Field(
    name="confirm",
    doc="Accept the reasons against these files that a refusal or a preview has shown, except holds. Any "
    "other reason refuses the reload, which shows it.",
    type="boolean",
    default=False,
)
HOLD: Final = Field(
    name="hold",
    doc="Bring back what the hold with this `word` has undone. Join several words with commas.",
    default="",
)
TRIAL: Final = Field(
    name="trial_seconds",
    doc="Make the reload a trial: watch the node for this many seconds, and return to the previous "
    "configuration if clients are served worse than before.",
    type="number",
    least=0,
    most=3600,
)
ACCEPT: Final = Field(
    name="accept",
    doc="If the same edit has failed a trial before, tolerate the effects that caused the failure. Any "
    "other harmful effect still fails this trial.",
    type="boolean",
    default=False,
)
TRIAL_ID: Final = Field(
    name="trial",
    doc="The `id` of a trial. Once that has ended, return the status of that moment, with `finished`. The "
    "daemon remembers the last 64 trials.",
    default="",
)
UNATTENDED: Final = Field(
    name="unattended",
    doc="Apply what SIGHUP would apply. That is more only if /v1/config says `lenient`, because the daemon "
    "runs under the name keepalived. The unit's reload sets it. It has no effect on a trial.",
    type="boolean",
    default=False,
)
CANDIDATE: Final = Field(
    name="candidate",
    doc="Preview the reload as if a new file were already installed. `config validate` writes "
    "a private copy of this file on the node, and passes the token that identifies the copy. Leave the "
    "field empty to preview the installed files.",
    default="",
)


async def status(call: Call) -> Response:
    configurations = call.host.config_state()
    trial_id = call.query["trial"]
    return configurations.status_of_trial(trial_id) if trial_id else configurations.status()


async def history(call: Call) -> Response:
    return await call.host.config_state().history()


async def texts(call: Call) -> Response:
    text = call.path["generation"]
    is_number = text.isdecimal() and len(text) <= MAX_DIGITS
    generation = await call.host.config_state().texts(int(text)) if is_number else None
    if generation is None:
        raise not_found("generation", text[:40])
    return generation


async def preview(call: Call) -> Response:
    return await call.host.config_state().preview(call.query["candidate"], call.query["hold"])


async def apply(call: Call) -> Response:
    body = call.body
    configurations = call.host.config_state()
    if body["trial_seconds"] is not None:
        return await configurations.try_files(
            body["trial_seconds"], confirm=body["confirm"], accept=body["accept"], hold=body["hold"]
        )
    return await configurations.apply(
        confirm=body["confirm"], unattended=body["unattended"], hold=body["hold"]
    )


async def rollback(call: Call) -> Response:
    number = call.body["generation"]
    if await call.host.config_state().texts(number) is None:
        raise not_found("generation", str(number))
    return await call.host.config_state().rollback(number, confirm=call.body["confirm"])


CONFIG: Final = (
    Resource(
        method="GET",
        path="/v1/config",
        summary="Return the running configuration, and a reload that was refused or waits for confirmation.",
        answer="Digest, generation and files, the last refusal, holds, a pending reload, the last changes.",
        role=Role.READER,
        scope=Scope.NODE,
        query=(TRIAL_ID,),
        handler=status,
        for_readers=without_arguments,
    ),
    Resource(
        method="GET",
        path="/v1/config/history",
        shape=list[Json],
        summary="List the saved configurations.",
        answer="Number, time, digest and counts of each generation, the newest first.",
        role=Role.READER,
        scope=Scope.NODE,
        handler=history,
    ),
    Resource(
        method="GET",
        path="/v1/config/history/{generation}",
        summary="Return a saved configuration.",
        answer="The generation and its files.",
        role=Role.OPERATOR,
        scope=Scope.NODE,
        handler=texts,
        errors=(404,),
    ),
    Resource(
        method="GET",
        path="/v1/config/preview",
        summary="Return the changes that a reload would make now.",
        answer="Changes, removed services, diagnostics, the verdict, and the reasons of a refusal.",
        role=Role.READER,
        scope=Scope.NODE,
        query=(CANDIDATE, HOLD),
        handler=preview,
        for_readers=without_arguments,
        fresh=True,  # an operator gets no response that was computed before the request
    ),
    Resource(
        method="POST",
        path="/v1/config/apply",
        summary="Reload the configuration.",
        answer="As /v1/config, and whether the reload has finished.",
        role=Role.OPERATOR,
        scope=Scope.NODE,
        body=(CONFIRM, HOLD, TRIAL, ACCEPT, UNATTENDED),
        handler=apply,
        errors=(409,),
    ),
    Resource(
        method="POST",
        path="/v1/config/rollback",
        summary="Run a saved configuration instead of the files.",
        answer="As /v1/config, and whether the reload has finished.",
        role=Role.OPERATOR,
        scope=Scope.NODE,
        body=(NUMBER, CONFIRM),
        handler=rollback,
        errors=(404,),
    ),
)
