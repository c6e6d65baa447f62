# Alert rules for Prometheus. Severity `page`: clients are affected now or soon. `ticket`: can wait for the morning.
# Check: promtool check rules alerts.yml. Test: promtool test rules alerts_test.yml
# For links in `runbook`, replace "docs/" with the address of your copy of the manual, and ".md" with ".html".

groups:
  - name: keepalive_py
    rules:
      # The share of the requests through a virtual address that have failed in the last minute.
      - record: keepalive:failed_from_outside
        expr: 1 - avg by (instance) (avg_over_time(probe_success{job="keepalive_py_outside"}[1m]))

      # Failures that end within a minute, as until a check removes a server, do not page.
      - alert: ServiceFailsFromOutside
        expr: >-
          avg_over_time(keepalive:failed_from_outside[2m]) > 0.04
          and min_over_time(keepalive:failed_from_outside[2m]) > 0
          and keepalive:failed_from_outside offset 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $value | humanizePercentage }} of the requests for {{ $labels.instance }} fail"
          runbook: "docs/runbook.md#requests-fail-from-outside"

      - alert: OutsideProbeDown
        expr: max by (instance) (up{job="keepalive_py_outside"}) == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "blackbox_exporter does not answer, so nothing watches {{ $labels.instance }} from outside"
          runbook: "docs/runbook.md#requests-fail-from-outside"

      # The nodes of each VRRP address. A node that does not respond stays a member.
      - record: keepalive:vrrp_member
        expr: >-
          group by (instance, vip) (keepalive_vrrp_master{vip!=""})
          or (keepalive:vrrp_member and on (instance) up{job="keepalive_py"} == 0)

      - record: keepalive:vrrp_member_with_all_services
        expr: >-
          group by (instance) (keepalive_vrrp_has_all_services == 1)
          or (keepalive:vrrp_member_with_all_services and on (instance) up{job="keepalive_py"} == 0)

      # The nodes that have no clients, because all their services are at VRRP addresses of which they are not
      # master. They do not page: either a partner serves, or VrrpNoMaster pages once for all.
      - record: keepalive:standby
        expr: keepalive:vrrp_member_with_all_services unless on (instance) keepalive_vrrp_master == 1

      # The nodes whose addresses are all drained from BGP. One that does not respond stays as it was last seen.
      - record: keepalive:drained
        expr: >-
          group by (instance) (keepalive_vip_state{state=~"draining|withdrawn"})
          unless on (instance) keepalive_vip_state{state!~"draining|withdrawn"}
          unless on (instance) keepalive_vrrp_master == 1
          or (keepalive:drained and on (instance) up{job="keepalive_py"} == 0)

      # The addresses that a node announces, and for which it has a routing daemon and a session.
      - record: keepalive:announced
        expr: >-
          keepalive_vip_state{state=~"announced|last_resort|draining"} == 1
          unless on (instance) max by (instance) (
            keepalive_bgp_session_established unless keepalive_bgp_session_needed == 0
          ) == 0
          unless on (instance) keepalive_problem{kind="routing_daemon_silent"} > 0

      # The nodes without a routing daemon, all of whose addresses other nodes announce. A VRRP master keeps its clients.
      - record: keepalive:out_of_bgp
        expr: >-
          group by (instance) (keepalive_problem{kind="routing_daemon_silent"} > 0)
          and on (instance) keepalive_vip_state
          unless on (instance) (keepalive_vip_state unless on (vip) keepalive:announced)
          unless on (instance) keepalive_vrrp_master == 1

      # The next three are 0 or 1 for each address. Grafana's tiles add them up.
      - record: keepalive:vip_announced_nowhere
        expr: >-
          (group by (vip) (keepalive_vip_state) unless on (vip) keepalive:announced)
          or 0 * group by (vip) (keepalive_vip_state)

      - record: keepalive:vip_without_master
        expr: >-
          (group by (vip) (keepalive:vrrp_member)
            unless on (vip) (keepalive_vrrp_master + keepalive_vrrp_other_master > 0))
          or 0 * group by (vip) (keepalive:vrrp_member)

      - record: keepalive:vip_with_two_masters
        expr: >-
          group by (vip) (
            sum by (vip) (keepalive_vrrp_master{vip!=""}) > 1
            or max by (vip) (keepalive_vrrp_master * keepalive_vrrp_other_master) == 1)
          or 0 * group by (vip) (keepalive:vrrp_member)

      - alert: VrrpNoMaster
        expr: keepalive:vip_without_master == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "no node is known to have {{ $labels.vip }}"
          runbook: "docs/problems.md#vrrp_no_master"
          description: "Run keepalive-ctl vrrp on its nodes for the reason."

      - alert: VrrpTwoMasters
        expr: keepalive:vip_with_two_masters == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "more than one node has {{ $labels.vip }}"
          runbook: "docs/problems.md#vrrp_second_master"
          description: "Run keepalive-ctl doctor on its nodes for the reason."

      - alert: VrrpMasterWithFailedTracker
        expr: >-
          group by (vip) (keepalive_vrrp_master * keepalive_vrrp_failed_trackers > 0
          and on (instance) keepalive_problem{kind="vrrp_tracker_failed", severity="warning"})
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "the master of {{ $labels.vip }} has a failed tracker, and no node takes over"
          runbook: "docs/problems.md#vrrp_tracker_failed"
          description: "Run keepalive-ctl vrrp on its nodes for the reason."

      - alert: StandbyUnfit
        expr: >-
          keepalive:standby and on (instance)
          (up{job="keepalive_py"} == 0 or keepalive_problem{severity="critical", kind!="vrrp_no_master"} > 0)
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "the backup {{ $labels.instance }} does not respond, or could not serve"
          runbook: "docs/runbook.md#the-backup-of-a-pair-could-not-take-over"
          description: "Run keepalive-ctl status for evidence and remedy, or keepalive-ctl doctor."

      - alert: BalancerDown
        expr: >-
          up{job="keepalive_py"} == 0
          unless on (instance) keepalive:standby
          unless on (instance) keepalive:drained
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} does not respond"
          runbook: "docs/runbook.md#keepalive-ctl-says-no-daemon-answers"
          description: "Its IPVS table still balances, but failed servers stay in it."

      - alert: DrainedNodeDown
        expr: up{job="keepalive_py"} == 0 and on (instance) keepalive:drained
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} is drained, and does not respond"
          runbook: "docs/runbook.md#take-a-node-out-for-maintenance"

      - alert: VersionDiffers
        expr: >-
          keepalive_problem{kind="version_differs", severity="warning"} > 0
          unless on (instance) keepalive:standby
          unless on (instance) keepalive:drained
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} runs another configuration than the cluster"
          runbook: "docs/problems.md#version_differs"
          description: "It takes no version. keepalive-ctl status prints the command that replaces its text."

      - alert: ConfigOnHold
        expr: >-
          keepalive_problem{kind="config_on_hold", severity="warning"} > 0
          unless on (instance) keepalive_problem{kind="version_differs"} > 0
          unless on (instance) keepalive:standby
          unless on (instance) keepalive:drained
        for: 10m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} is on hold, and applies no change of its files"
          runbook: "docs/problems.md#config_on_hold"
          description: "keepalive-ctl status prints the command that ends the hold."

      - alert: CriticalProblem
        expr: >-
          keepalive_problem{severity="critical", kind!~"vrrp_(no_master|second_master|advert_refused)"} > 0
          unless on (instance) keepalive:standby
          unless (keepalive_problem{kind="no_route_to_client"} and on (instance) keepalive:out_of_bgp)
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has the problem {{ $labels.kind }}"
          runbook: "docs/problems.md#{{ $labels.kind }}"
          description: "Run keepalive-ctl status for evidence and remedy, or keepalive-ctl doctor."

      - alert: Problem
        expr: keepalive_problem{severity="warning"} > 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has the problem {{ $labels.kind }}"
          runbook: "docs/problems.md#{{ $labels.kind }}"
          description: "Run keepalive-ctl status for evidence and remedy, or keepalive-ctl doctor."

      - alert: ServiceWithoutQuorum
        expr: >-
          keepalive_service_quorum_up == 0 unless keepalive_service_suspended == 1
          unless on (instance) keepalive:standby
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.service }} has no quorum on {{ $labels.instance }}"
          runbook: "docs/runbook.md#find-out-why-a-server-is-down"
          description: "Run keepalive-ctl status to find the servers, and keepalive-ctl why SERVER for the reason."

      # The windows are short, so a scan has left them before the alert fires. A scanner also leaves handshakes
      # unfinished, so those count only at a service that had clients lately. Scrape every 30 s or more often.
      - record: keepalive:recent_handshakes
        expr: keepalive_sampled_handshakes_total - keepalive_sampled_handshakes_total offset 30s

      - alert: NoHandshakeCompletes
        expr: >-
          group by (instance, service) (
            keepalive:recent_handshakes{result="unanswered"} >= 2
            or (keepalive:recent_handshakes{result="unfinished"} >= 2
              and on (instance, service) increase(keepalive_sampled_handshakes_total{result="completed"}[1h]) > 0))
          unless on (instance, service) keepalive:recent_handshakes{result="completed"} != 0
        for: 45s
        labels: {severity: page}
        annotations:
          summary: "clients arrive at {{ $labels.service }} on {{ $labels.instance }}, and none connects"
          runbook: "docs/runbook.md#clients-do-not-get-through"
          description: "Run keepalive-ctl doctor. If the configuration has just changed, go back to the one before."

      # A scan or a flood lowers the share at all servers alike, so another server must have a high one. The last
      # condition ends the alert for a server that its checks have removed.
      - record: keepalive:server_completed_share
        expr: >-
          sum without (result) (increase(keepalive_server_sampled_handshakes_total{result="completed"}[1m]))
          / (sum without (result) (increase(keepalive_server_sampled_handshakes_total[1m])) >= 5)

      - alert: ServerFailsClients
        expr: >-
          keepalive:server_completed_share < 0.1
          and sum without (result) (increase(keepalive_server_sampled_handshakes_total[1m])) >= 10
          and on (instance, service) keepalive:server_completed_share > 0.8
          and on (instance, service, server)
          keepalive_server_sampled_handshakes_total > keepalive_server_sampled_handshakes_total offset 30s
        for: 1m
        keep_firing_for: 1m  # few clients return to such a server, so a window may have too few
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.server }} gets clients of {{ $labels.service }} from {{ $labels.instance }}, and almost none connects"
          runbook: "docs/runbook.md#one-server-fails-its-clients"
          description: "Its checks pass. Drain it, and check its route back to the clients or to the local addresses."

      - alert: SorryServerInUse
        expr: >-
          keepalive_service_sorry_server_in_use == 1
          unless on (instance) keepalive:standby
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.service }} uses its sorry server on {{ $labels.instance }}"
          runbook: "docs/problems.md#no_server"

      # A scrape with servers=false has only the counts of a service.
      - alert: HalfOfAPoolDown
        expr: >-
          max by (instance, service) (keepalive_service_servers_down > keepalive_service_servers / 2)
          unless on (instance) keepalive:standby
        for: 5m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} servers of {{ $labels.service }} are down on {{ $labels.instance }}"
          runbook: "docs/runbook.md#find-out-why-a-server-is-down"

      - alert: FailedServersInPool
        expr: >-
          keepalive_service_servers_kept_despite_failure > 0
          unless on (instance) keepalive:standby
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "{{ $value }} servers of {{ $labels.service }} get connections although they are down, on {{ $labels.instance }}"
          runbook: "docs/runbook.md#find-out-why-a-server-is-down"
          description: "Too many servers are down, so depool_threshold keeps some. If they work, the check is wrong."

      - alert: NoServerGetsConnections
        expr: >-
          count by (instance, service) (
            keepalive_server_up or (keepalive_service_served == 0 and keepalive_service_servers > 0))
          unless on (instance, service) keepalive_server_weight > 0
          unless on (instance, service) keepalive_service_quorum_up == 0
          unless on (instance) keepalive:standby
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "no server of {{ $labels.service }} on {{ $labels.instance }} gets connections"
          runbook: "docs/runbook.md#a-server-is-up-but-gets-no-connections"
          description: "All are drained, disabled or have weight 0. Run keepalive-ctl overrides for author and reason."

      - alert: ServerDown
        expr: keepalive_server_up == 0
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.server }} of {{ $labels.service }} is down on {{ $labels.instance }}"
          runbook: "docs/runbook.md#find-out-why-a-server-is-down"

      - alert: ServersFlapping
        expr: >-
          sum by (instance) (increase(keepalive_transitions_total{kind=~"quorum_lost|server_down"}[15m])) > 20
        labels: {severity: ticket}
        annotations:
          summary: "servers go down repeatedly on {{ $labels.instance }}"
          runbook: "docs/pools.md#guards"
          description: "Compare the durations of checks. docs/pools.md#guards describes settings against flapping."

      - alert: OverrideTooOld
        expr: keepalive_overrides > 0
        for: 3d
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has had overrides for 3 days"
          runbook: "docs/runbook.md#a-server-is-up-but-gets-no-connections"
          description: "Run keepalive-ctl overrides for author and reason."

      - alert: IpvsUpdateFailed
        expr: >-
          keepalive_ipvs_refused_steps > 0
          unless on (instance) keepalive:standby
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "the kernel of {{ $labels.instance }} refuses {{ $value }} changes of the IPVS table"
          runbook: "docs/problems.md#step_refused"

      # With the nftables dataplane, each reload of the firewall may cause a repair, so only frequent ones count.
      - alert: IpvsChangedByOthers
        expr: >-
          increase(keepalive_ipvs_repairs_total[1h]) > 0
          unless (changes(keepalive_ipvs_repairs_total[1h]) < 4 and on (instance) keepalive_dataplane_info{name="nftables"})
        labels: {severity: ticket}
        annotations:
          summary: "another program changed the IPVS table of {{ $labels.instance }}; it was repaired"
          runbook: "docs/operations.md#when-another-program-changes-the-table"

      - alert: ConfigReloadFailed
        expr: keepalive_config_last_reload_successful == 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "the last reload on {{ $labels.instance }} was refused or waits for confirmation"
          runbook: "docs/problems.md#reload_refused"
          description: "The previous configuration keeps running. Run keepalive-ctl config status for the reason."

      - alert: ChecksLate
        expr: >-
          histogram_quantile(0.99, sum by (instance, le) (rate(keepalive_probe_lag_seconds_bucket[5m]))) > 1
          or max by (instance) (keepalive_problem{kind="checks_late"})
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "health checks start more than a second late on {{ $labels.instance }}"
          runbook: "docs/problems.md#checks_late"
          description: "Failures of servers are noticed late. keepalive-ctl status has the numbers and the remedy."

      - alert: ChecksFailLocally
        expr: rate(keepalive_probes_total{result="unknown"}[5m]) > 0
        for: 10m
        labels: {severity: ticket}
        annotations:
          summary: "health checks on {{ $labels.instance }} fail with local errors (descriptors, addresses)"
          runbook: "docs/problems.md#check_cannot_run"
          description: "Such a check does not change the state of its server, so a failed server may stay. See the log."

      # conntrack doubles at 50 % if it can, and heavy users get shorter timeouts at 90 %.
      - alert: CapacityShort
        expr: keepalive_capacity_used / keepalive_capacity_limit > 0.7
        for: 15m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} uses {{ $value | humanizePercentage }} of its {{ $labels.resource }}"
          runbook: "docs/sizing.md#when-conntrack-or-ports-run-out"
          description: "Add local addresses, or let conntrack grow. docs/sizing.md has the calculation."

      # A lasting shortage pages as CriticalProblem. These two also report a burst between two scrapes.
      - alert: ConnectionsFoundNoRoom
        expr: increase(keepalive_capacity_dropped_connections_total[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has dropped new connections for lack of {{ $labels.resource }}"
          runbook: "docs/sizing.md#when-conntrack-or-ports-run-out"
          description: "Add local addresses, or raise expected_sessions. docs/sizing.md has the calculation."

      - alert: IdleSessionsEnded
        expr: increase(keepalive_capacity_evicted_sessions_total[1h]) > 0
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} has ended idle sessions for lack of {{ $labels.resource }}"
          runbook: "docs/problems.md#idle_connections_ended"
          description: "Add local addresses, or let conntrack grow. docs/sizing.md has the calculation."

      - alert: AddressNotAnnounced
        expr: keepalive_vip_state{state=~"not_announced|last_resort|withdrawn"} == 1
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.vip }} is not announced on {{ $labels.instance }} ({{ $labels.state }})"
          runbook: "docs/runbook.md#an-address-is-not-announced"

      - alert: AddressAnnouncedNowhere
        expr: keepalive:vip_announced_nowhere == 1
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "no node announces {{ $labels.vip }}"
          runbook: "docs/runbook.md#an-address-is-not-announced"

      - alert: UplinkDown
        expr: keepalive_uplink_up == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "uplink {{ $labels.uplink }} of {{ $labels.instance }} is down"
          runbook: "docs/problems.md#uplink_not_up"

      - alert: RoutingDaemonLost
        expr: keepalive:out_of_bgp
        for: 1m
        labels: {severity: ticket}
        annotations:
          summary: "the routing daemon of {{ $labels.instance }} does not answer; other nodes announce its addresses"
          runbook: "docs/problems.md#routing_daemon_silent"

      - alert: AllUplinksDown
        expr: max by (instance) (keepalive_uplink_up) == 0 unless on (instance) keepalive:out_of_bgp
        for: 30s
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has no uplink"
          runbook: "docs/problems.md#uplink_not_up"

      - alert: StaticRouteOverFailedUplink
        expr: >-
          group by (instance) (keepalive_problem{kind="default_route_not_learned", severity="warning"} > 0)
          and on (instance) (
            keepalive_uplink_up == 0 or (keepalive_bgp_session_established == 0 unless keepalive_bgp_session_needed == 0))
          unless on (instance) keepalive:out_of_bgp
        for: 1m
        labels: {severity: page}
        annotations:
          summary: "{{ $labels.instance }} has lost an uplink, and its default route may still send replies there"
          runbook: "docs/problems.md#default_route_not_learned"
          description: "Run keepalive-ctl status for the command that deletes that route."

      - alert: BgpSessionDown
        expr: keepalive_bgp_session_established == 0 unless keepalive_bgp_session_needed == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "BGP session {{ $labels.session }} to {{ $labels.neighbour }} of {{ $labels.instance }} is down"
          runbook: "docs/problems.md#bgp_session_down"

      - alert: BgpExportMismatch
        expr: keepalive_bgp_export_mismatches > 0
        for: 2m
        labels: {severity: page}
        annotations:
          summary: "the routing daemon of {{ $labels.instance }} exports {{ $value }} addresses wrongly"
          runbook: "docs/problems.md#export_mismatch"

      - alert: ClientAddressesNotSent
        expr: keepalive_toa_insert_healthy == 0
        for: 2m
        labels: {severity: ticket}
        annotations:
          summary: "{{ $labels.instance }} does not send all client addresses to the FULLNAT servers"
          runbook: "docs/problems.md#toa_not_inserted"

      - alert: ClientAddressesNotRead
        expr: keepalive_module_works == 0
        for: 5m
        labels: {severity: ticket}
        annotations:
          summary: "applications on {{ $labels.instance }} see the balancer as their client"
          runbook: "docs/problems.md#toa_module"
