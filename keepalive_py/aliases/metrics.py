"""Former names of metrics, labels and their values. They are exported beside the present ones. Pure."""

from __future__ import annotations

from collections.abc import Iterator
from typing import Final

from keepalive_py.aliases.names import VIP_STATES

METRICS: Final = {  # former name: present name
    "keepalive_start_time_seconds": "process_start_time_seconds",
    "keepalive_resident_memory_bytes": "process_resident_memory_bytes",
    "keepalive_config_since_seconds": "keepalive_config_last_reload_success_timestamp_seconds",
    "keepalive_config_refused": "keepalive_config_last_reload_successful",
    "keepalive_config_is_of_files": "keepalive_config_from_files",
    "keepalive_config_held": "keepalive_config_pending_confirmation",
    "keepalive_table_settled": "keepalive_ipvs_in_sync",
    "keepalive_table_refused_steps": "keepalive_ipvs_refused_steps",
    "keepalive_table_repairs_total": "keepalive_ipvs_repairs_total",
    "keepalive_table_drift": "keepalive_ipvs_drift",
    "keepalive_table_foreign_services": "keepalive_ipvs_foreign_services",
    "keepalive_announcer_disagreements": "keepalive_bgp_export_mismatches",
    "keepalive_server_held": "keepalive_server_kept_despite_failure",
    "keepalive_service_held_servers": "keepalive_service_servers_kept_despite_failure",
    "keepalive_service_suppressed_servers": "keepalive_service_servers_suppressed",
    "keepalive_module_counter_total": "keepalive_module_events_total",
}
NEGATED: Final = {"keepalive_config_refused"}  # these are 1 where the present metric is 0, and vice versa
CHECK_LABELS: Final = {"place": "index"}  # of keepalive_check_*
STATES: Final = {"keepalive_vip_state": VIP_STATES}  # values of the label `state`


def with_former_families(name: str, doc: str, rows: list[str]) -> Iterator[tuple[str, str, list[str]]]:
    """Yield the name, help text and sample lines of a metric family, and then the same under its former name.

    `rows` are lines in the text format of Prometheus."""
    # Repeat each sample whose state was renamed under the former value, in the same family.
    for former, present in STATES.get(name, {}).items():
        label = f'state="{present}"'
        rows = rows + [row.replace(label, f'state="{former}"') for row in rows if label in row]
    yield name, doc, rows
    for former, present in METRICS.items():
        if present != name:
            continue
        if former in NEGATED:
            negated_rows = []
            for row in rows:
                labels, _, value = row.removeprefix(name).rpartition(" ")
                negated_rows.append(f"{former}{labels} {1 - int(value)}\n")
            yield former, f"The opposite of {name}.", negated_rows
        else:
            yield former, f"Former name of {name}.", [former + row.removeprefix(name) for row in rows]
