# promtool test rules alerts_test.yml

rule_files: [alerts.yml]
evaluation_interval: 30s

tests:
  - name: a critical problem pages, a warning opens a ticket later
    interval: 1m
    input_series:
      - {series: 'keepalive_problem{instance="lb1", kind="forwarding_off", severity="critical"}', values: "1x20"}
      - {series: 'keepalive_problem{instance="lb1", kind="half_open", severity="warning"}', values: "2x20"}
    alert_rule_test:
      - eval_time: 2m
        alertname: CriticalProblem
        exp_alerts:
          - exp_labels: {severity: page, instance: lb1, kind: forwarding_off}
            exp_annotations:
              summary: "lb1 has the problem forwarding_off"
              runbook: "docs/problems.md#forwarding_off"
              description: "Run keepalive-ctl status for evidence and remedy, or keepalive-ctl doctor."
      - {eval_time: 2m, alertname: Problem}
      - eval_time: 16m
        alertname: Problem
        exp_alerts:
          - exp_labels: {severity: ticket, instance: lb1, kind: half_open}
            exp_annotations:
              summary: "lb1 has the problem half_open"
              runbook: "docs/problems.md#half_open"
              description: "Run keepalive-ctl status for evidence and remedy, or keepalive-ctl doctor."

  - name: a service without quorum pages, a suspended one does not
    interval: 30s
    input_series:
      - {series: 'keepalive_service_quorum_up{instance="lb1", service="web"}', values: "1 1 0x20"}
      - {series: 'keepalive_service_suspended{instance="lb1", service="web"}', values: "0x22"}
      - {series: 'keepalive_service_quorum_up{instance="lb1", service="away"}', values: "0x22"}
      - {series: 'keepalive_service_suspended{instance="lb1", service="away"}', values: "1x22"}
    alert_rule_test:
      - {eval_time: 1m, alertname: ServiceWithoutQuorum}
      - eval_time: 5m
        alertname: ServiceWithoutQuorum
        exp_alerts:
          - exp_labels: {severity: page, instance: lb1, service: web}
            exp_annotations:
              summary: "web has no quorum on lb1"
              runbook: "docs/runbook.md#find-out-why-a-server-is-down"
              description: "Run keepalive-ctl status to find the servers, and keepalive-ctl why SERVER for the reason."

  - name: the alerts of a pool need no rows of single servers
    interval: 1m
    input_series:
      - {series: 'keepalive_service_quorum_up{instance="lb1", service="web"}', values: "1x20"}
      - {series: 'keepalive_service_servers{instance="lb1", service="web"}', values: "3x20"}
      - {series: 'keepalive_service_servers_down{instance="lb1", service="web"}', values: "1x8 2x12"}
      - {series: 'keepalive_service_served{instance="lb1", service="web"}', values: "1x8 0x12"}
    alert_rule_test:
      - {eval_time: 8m, alertname: HalfOfAPoolDown}
      - {eval_time: 8m, alertname: NoServerGetsConnections}
      - eval_time: 15m
        alertname: HalfOfAPoolDown
        exp_alerts:
          - exp_labels: {severity: page, instance: lb1, service: web}
            exp_annotations: {runbook: "docs/runbook.md#find-out-why-a-server-is-down", summary: "2 servers of web are down on lb1"}
      - eval_time: 15m
        alertname: NoServerGetsConnections
        exp_alerts:
          - exp_labels: {severity: page, instance: lb1, service: web}
            exp_annotations:
              summary: "no server of web on lb1 gets connections"
              runbook: "docs/runbook.md#a-server-is-up-but-gets-no-connections"
              description: "All are drained, disabled or have weight 0. Run keepalive-ctl overrides for author and reason."

  - name: failed servers that stay in the pool page
    interval: 1m
    input_series:
      - {series: 'keepalive_service_servers_kept_despite_failure{instance="lb1", service="web"}', values: "0 0 2x10"}
    alert_rule_test:
      - {eval_time: 3m, alertname: FailedServersInPool}
      - eval_time: 8m
        alertname: FailedServersInPool
        exp_alerts:
          - exp_labels: {severity: page, instance: lb1, service: web}
            exp_annotations:
              summary: "2 servers of web get connections although they are down, on lb1"
              runbook: "docs/runbook.md#find-out-why-a-server-is-down"
              description: "Too many servers are down, so depool_threshold keeps some. If they work, the check is wrong."

  - name: a service whose servers are all drained pages; one without quorum has another alert
    interval: 1m
    input_series:
      - {series: 'keepalive_service_quorum_up{instance="lb1", service="web"}', values: "1x10"}
      - {series: 'keepalive_server_up{instance="lb1", service="web", server="a"}', values: "1x10"}
      - {series: 'keepalive_server_weight{instance="lb1", service="web", server="a"}', values: "1 1 0x8"}
      - {series: 'keepalive_server_up{instance="lb1", service="web", server="b"}', values: "1x10"}
      - {series: 'keepalive_service_quorum_up{instance="lb1", service="disabled"}', values: "1x10"}
      - {series: 'keepalive_server_up{instance="lb1", service="disabled", server="d"}', values: "1x10"}
      - {series: 'keepalive_server_weight{instance="lb1", service="disabled", server="d"}', values: "1 1 1 stale"}
      - {series: 'keepalive_service_quorum_up{instance="lb1", service="lost"}', values: "0x10"}
      - {series: 'keepalive_server_up{instance="lb1", service="lost", server="c"}', values: "0x10"}
    alert_rule_test:
      - {eval_time: 2m, alertname: NoServerGetsConnections}
      - eval_time: 8m
        alertname: NoServerGetsConnections
        exp_alerts:
          - exp_labels: {severity: page, instance: lb1, service: web}
            exp_annotations:
              summary: "no server of web on lb1 gets connections"
              runbook: "docs/runbook.md#a-server-is-up-but-gets-no-connections"
              description: "All are drained, disabled or have weight 0. Run keepalive-ctl overrides for author and reason."
          - exp_labels: {severity: page, instance: lb1, service: disabled}
            exp_annotations:
              summary: "no server of disabled on lb1 gets connections"
              runbook: "docs/runbook.md#a-server-is-up-but-gets-no-connections"
              description: "All are drained, disabled or have weight 0. Run keepalive-ctl overrides for author and reason."

  - name: an address that another node announces does not page
    interval: 30s
    input_series:
      - {series: 'keepalive_vip_state{instance="lb1", vip="192.0.2.10", state="not_announced"}', values: "1x20"}
      - {series: 'keepalive_vip_state{instance="lb2", vip="192.0.2.10", state="announced"}', values: "1x20"}
      - {series: 'keepalive_vip_state{instance="lb1", vip="192.0.2.11", state="not_announced"}', values: "1x20"}
    alert_rule_test:
      - eval_time: 3m
        alertname: AddressAnnouncedNowhere
        exp_alerts:
          - exp_labels: {severity: page, vip: 192.0.2.11}
            exp_annotations: {runbook: "docs/runbook.md#an-address-is-not-announced", summary: "no node announces 192.0.2.11"}

  - name: a node without a BGP session announces nothing
    interval: 30s
    input_series:
      - {series: 'keepalive_vip_state{instance="lb1", vip="192.0.2.10", state="announced"}', values: "1x20"}
      - {series: 'keepalive_vip_state{instance="lb2", vip="192.0.2.10", state="announced"}', values: "1x20"}
      - {series: 'keepalive_problem{instance="lb1", kind="routing_daemon_silent", severity="warning"}', values: "1x20"}
      - {series: 'keepalive_bgp_session_established{instance="lb2", session="left"}', values: "0x20"}
      - {series: 'keepalive_bgp_session_established{instance="lb2", session="right"}', values: "1x8 0x11"}
    alert_rule_test:
      - eval_time: 3m
        alertname: AddressAnnouncedNowhere
        exp_alerts: []
      - eval_time: 8m
        alertname: AddressAnnouncedNowhere
        exp_alerts:
          - exp_labels: {severity: page, vip: 192.0.2.10}
            exp_annotations: {runbook: "docs/runbook.md#an-address-is-not-announced", summary: "no node announces 192.0.2.10"}

  - name: a session with another job neither alerts nor hides an alert
    interval: 30s
    input_series:
      - {series: 'keepalive_vip_state{instance="lb1", vip="192.0.2.10", state="announced"}', values: "1x20"}
      - {series: 'keepalive_bgp_session_established{instance="lb1", session="tor"}', values: "1x8 0x11"}
      - {series: 'keepalive_bgp_session_needed{instance="lb1", session="tor"}', values: "1x20"}
      - {series: 'keepalive_bgp_session_established{instance="lb1", session="collector"}', values: "0x8 1x11"}
      - {series: 'keepalive_bgp_session_needed{instance="lb1", session="collector"}', values: "0x20"}
    alert_rule_test:
      - eval_time: 3m
        alertname: BgpSessionDown
        exp_alerts: []
      - eval_time: 8m
        alertname: AddressAnnouncedNowhere
        exp_alerts:
          - exp_labels: {severity: page, vip: 192.0.2.10}
            exp_annotations: {runbook: "docs/runbook.md#an-address-is-not-announced", summary: "no node announces 192.0.2.10"}

  - name: client addresses that do not arrive behind FULLNAT
    interval: 30s
    input_series:
      - {series: 'keepalive_toa_insert_healthy{instance="lb1"}', values: "0x20"}
      - {series: 'keepalive_toa_insert_healthy{instance="lb2"}', values: "1x20"}
      - {series: 'keepalive_module_works{instance="rs1", module="toa"}', values: "0x20"}
    alert_rule_test:
      - eval_time: 6m
        alertname: ClientAddressesNotSent
        exp_alerts:
          - exp_labels: {severity: ticket, instance: lb1}
            exp_annotations:
              summary: "lb1 does not send all client addresses to the FULLNAT servers"
              runbook: "docs/problems.md#toa_not_inserted"
      - eval_time: 6m
        alertname: ClientAddressesNotRead
        exp_alerts:
          - exp_labels: {severity: ticket, instance: rs1, module: toa}
            exp_annotations:
              summary: "applications on rs1 see the balancer as their client"
              runbook: "docs/problems.md#toa_module"

  - name: a pair that works raises nothing, also with notes
    interval: 1m
    input_series:
      - {series: 'up{job="keepalive_py", instance="lb1"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_vrrp_other_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb1"}', values: "1x40"}
      - {series: 'keepalive_problem{instance="lb1", kind="unknown_keyword", severity="note"}', values: "1x40"}
      - {series: 'up{job="keepalive_py", instance="lb2"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_other_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb2"}', values: "1x40"}
      - {series: 'keepalive_vrrp_failed_trackers{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_problem{instance="lb2", kind="vrrp_fault", severity="note"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="page"})
        eval_time: 30m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="ticket"})
        eval_time: 30m
        exp_samples: []

  - name: no master pages once
    interval: 1m
    input_series:
      - {series: 'up{job="keepalive_py", instance="lb1"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_other_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb1"}', values: "1x40"}
      - {series: 'keepalive_problem{instance="lb1", kind="vrrp_no_master", severity="critical"}', values: "1x40"}
      - {series: 'keepalive_problem{instance="lb1", kind="vrrp_fault", severity="warning"}', values: "1x40"}
      - {series: 'up{job="keepalive_py", instance="lb2"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_other_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb2"}', values: "1x40"}
      - {series: 'keepalive_problem{instance="lb2", kind="vrrp_no_master", severity="critical"}', values: "1x40"}
      - {series: 'keepalive_problem{instance="lb2", kind="vrrp_fault", severity="warning"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="page"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="VrrpNoMaster"}', value: 1}

  - name: two nodes that do not respond page once
    interval: 1m
    input_series:
      - {series: 'up{job="keepalive_py", instance="lb1"}', values: "1x3 0x37"}
      - {series: 'keepalive_vrrp_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "1x3 stale"}
      - {series: 'keepalive_vrrp_other_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "0x3 stale"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb1"}', values: "1x3 stale"}
      - {series: 'up{job="keepalive_py", instance="lb2"}', values: "1x3 0x37"}
      - {series: 'keepalive_vrrp_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "1x3 stale"}
      - {series: 'keepalive_vrrp_other_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "0x3 stale"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb2"}', values: "1x3 stale"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="page"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="VrrpNoMaster"}', value: 1}

  - name: two masters page once
    interval: 1m
    input_series:
      - {series: 'up{job="keepalive_py", instance="lb1"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_vrrp_other_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb1"}', values: "1x40"}
      - {series: 'keepalive_problem{instance="lb1", kind="vrrp_second_master", severity="critical"}', values: "1x40"}
      - {series: 'up{job="keepalive_py", instance="lb2"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_vrrp_other_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb2"}', values: "1x40"}
      - {series: 'keepalive_problem{instance="lb2", kind="vrrp_advert_refused", severity="critical"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="page"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="VrrpTwoMasters"}', value: 1}

  - name: a second master that is not scraped pages
    interval: 1m
    input_series:
      - {series: 'up{job="keepalive_py", instance="lb1"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_vrrp_other_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb1"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="page"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="VrrpTwoMasters"}', value: 1}

  - name: a master that is not scraped does not page
    interval: 1m
    input_series:
      - {series: 'up{job="keepalive_py", instance="lb2"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_other_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb2"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="page"})
        eval_time: 30m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="ticket"})
        eval_time: 30m
        exp_samples: []

  - name: a failed tracker on both nodes pages once
    interval: 1m
    input_series:
      - {series: 'up{job="keepalive_py", instance="lb1"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_vrrp_other_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb1"}', values: "1x40"}
      - {series: 'keepalive_vrrp_failed_trackers{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_problem{instance="lb1", kind="vrrp_tracker_failed", severity="warning"}', values: "1x40"}
      - {series: 'up{job="keepalive_py", instance="lb2"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_other_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb2"}', values: "1x40"}
      - {series: 'keepalive_vrrp_failed_trackers{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_problem{instance="lb2", kind="vrrp_tracker_failed", severity="warning"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="page"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="VrrpMasterWithFailedTracker"}', value: 1}

  - name: a failed tracker on the backup is a ticket
    interval: 1m
    input_series:
      - {series: 'up{job="keepalive_py", instance="lb1"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_other_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb1"}', values: "1x40"}
      - {series: 'keepalive_vrrp_failed_trackers{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_problem{instance="lb1", kind="vrrp_tracker_failed", severity="warning"}', values: "1x40"}
      - {series: 'up{job="keepalive_py", instance="lb2"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_vrrp_other_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb2"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="page"})
        eval_time: 30m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="ticket"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="Problem"}', value: 1}

  - name: a node without its cable does not page while its partner serves
    interval: 1m
    input_series:
      - {series: 'up{job="keepalive_py", instance="lb1"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_other_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb1"}', values: "1x40"}
      - {series: 'keepalive_service_quorum_up{instance="lb1", service="web"}', values: "0x40"}
      - {series: 'keepalive_service_sorry_server_in_use{instance="lb1", service="web"}', values: "1x40"}
      - {series: 'keepalive_server_up{instance="lb1", service="web", server="a"}', values: "0x40"}
      - {series: 'keepalive_problem{instance="lb1", kind="no_route", severity="critical"}', values: "1x40"}
      - {series: 'up{job="keepalive_py", instance="lb2"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_vrrp_other_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb2"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="page"})
        eval_time: 30m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="ticket"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="StandbyUnfit"}', value: 1}
          - {labels: '{alertname="ServerDown"}', value: 1}

  - name: a dead node does not page while its partner serves
    interval: 1m
    input_series:
      - {series: 'up{job="keepalive_py", instance="lb1"}', values: "1x3 0x37"}
      - {series: 'keepalive_vrrp_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "1x3 stale"}
      - {series: 'keepalive_vrrp_other_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "0x3 stale"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb1"}', values: "1x3 stale"}
      - {series: 'up{job="keepalive_py", instance="lb2"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "0x3 1x37"}
      - {series: 'keepalive_vrrp_other_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "1x3 0x37"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb2"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="page"})
        eval_time: 30m
        exp_samples: []
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="ticket"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="StandbyUnfit"}', value: 1}

  - name: a pool that fails pages for the master alone
    interval: 1m
    input_series:
      - {series: 'up{job="keepalive_py", instance="lb1"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_vrrp_other_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb1"}', values: "1x40"}
      - {series: 'keepalive_service_quorum_up{instance="lb1", service="web"}', values: "0x40"}
      - {series: 'up{job="keepalive_py", instance="lb2"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_other_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb2"}', values: "1x40"}
      - {series: 'keepalive_service_quorum_up{instance="lb2", service="web"}', values: "0x40"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="page"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="ServiceWithoutQuorum"}', value: 1}

  - name: a backup with services at other addresses pages
    interval: 1m
    input_series:
      - {series: 'up{job="keepalive_py", instance="lb1"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_other_master{instance="lb1", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb1"}', values: "0x40"}
      - {series: 'keepalive_service_quorum_up{instance="lb1", service="web"}', values: "0x40"}
      - {series: 'up{job="keepalive_py", instance="lb2"}', values: "1x40"}
      - {series: 'keepalive_vrrp_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "1x40"}
      - {series: 'keepalive_vrrp_other_master{instance="lb2", vrrp_instance="web", vip="192.0.2.10"}', values: "0x40"}
      - {series: 'keepalive_vrrp_has_all_services{instance="lb2"}', values: "1x40"}
    promql_expr_test:
      - expr: count by (alertname) (ALERTS{alertstate="firing", severity="page"})
        eval_time: 30m
        exp_samples:
          - {labels: '{alertname="ServiceWithoutQuorum"}', value: 1}

  - name: a resource that stays short opens a ticket, conntrack that grows does not
    interval: 1m
    input_series:
      - {series: 'keepalive_capacity_used{instance="lb1", resource="local_ports"}', values: "45000x30"}
      - {series: 'keepalive_capacity_limit{instance="lb1", resource="local_ports"}', values: "60000x30"}
      - {series: 'keepalive_capacity_used{instance="lb1", resource="conntrack"}', values: "200000x30"}
      - {series: 'keepalive_capacity_limit{instance="lb1", resource="conntrack"}', values: "262144 524288x29"}
    alert_rule_test:
      - {eval_time: 10m, alertname: CapacityShort}
      - eval_time: 16m
        alertname: CapacityShort
        exp_alerts:
          - exp_labels: {severity: ticket, instance: lb1, resource: local_ports}
            exp_annotations:
              summary: "lb1 uses 75% of its local_ports"
              runbook: "docs/sizing.md#when-conntrack-or-ports-run-out"
              description: "Add local addresses, or let conntrack grow. docs/sizing.md has the calculation."

  - name: a burst without room opens tickets for an hour, a restart of the daemon does not
    interval: 1m
    input_series:
      - {series: 'keepalive_capacity_dropped_connections_total{instance="lb1", resource="conntrack"}', values: "0x5 30x70 0x10"}
      - {series: 'keepalive_capacity_evicted_sessions_total{instance="lb1", resource="local_ports"}', values: "0x5 900x70 0x10"}
    alert_rule_test:
      - {eval_time: 5m, alertname: ConnectionsFoundNoRoom}
      - {eval_time: 5m, alertname: IdleSessionsEnded}
      - eval_time: 7m
        alertname: ConnectionsFoundNoRoom
        exp_alerts:
          - exp_labels: {severity: ticket, instance: lb1, resource: conntrack}
            exp_annotations:
              summary: "lb1 has dropped new connections for lack of conntrack"
              runbook: "docs/sizing.md#when-conntrack-or-ports-run-out"
              description: "Add local addresses, or raise expected_sessions. docs/sizing.md has the calculation."
      - eval_time: 7m
        alertname: IdleSessionsEnded
        exp_alerts:
          - exp_labels: {severity: ticket, instance: lb1, resource: local_ports}
            exp_annotations:
              summary: "lb1 has ended idle sessions for lack of local_ports"
              runbook: "docs/problems.md#idle_connections_ended"
              description: "Add local addresses, or let conntrack grow. docs/sizing.md has the calculation."
      - {eval_time: 80m, alertname: ConnectionsFoundNoRoom}
      - {eval_time: 80m, alertname: IdleSessionsEnded}

  - name: services that complete no handshake from the fifth minute on page within two minutes
    interval: 15s
    input_series:
      - {series: 'keepalive_sampled_handshakes_total{instance="lb1", service="nftables", result="completed"}', values: "0+150x20 3000x20"}
      - {series: 'keepalive_sampled_handshakes_total{instance="lb1", service="nftables", result="unanswered"}', values: "0x20 150+150x20"}
      - {series: 'keepalive_sampled_handshakes_total{instance="lb1", service="nftables", result="unfinished"}', values: "0x41"}
      - {series: 'keepalive_sampled_handshakes_total{instance="lb1", service="ipvs", result="completed"}', values: "0+150x20 3000x20"}
      - {series: 'keepalive_sampled_handshakes_total{instance="lb1", service="ipvs", result="unanswered"}', values: "0x41"}
      - {series: 'keepalive_sampled_handshakes_total{instance="lb1", service="ipvs", result="unfinished"}', values: "0x20 150+150x20"}
      - {series: 'keepalive_sampled_handshakes_total{instance="lb1", service="new", result="completed"}', values: "0x41"}
      - {series: 'keepalive_sampled_handshakes_total{instance="lb1", service="new", result="unanswered"}', values: "0x20 3+3x20"}
      - {series: 'keepalive_sampled_handshakes_total{instance="lb1", service="new", result="unfinished"}', values: "0x41"}
    alert_rule_test:
      - {eval_time: 5m, alertname: NoHandshakeCompletes}
      - eval_time: 7m
        alertname: NoHandshakeCompletes
        exp_alerts:
          - exp_labels: {severity: page, instance: lb1, service: nftables}
            exp_annotations:
              summary: "clients arrive at nftables on lb1, and none connects"
              runbook: "docs/runbook.md#clients-do-not-get-through"
              description: "Run keepalive-ctl doctor. If the configuration has just changed, go back to the one before."
          - exp_labels: {severity: page, instance: lb1, service: ipvs}
            exp_annotations:
              summary: "clients arrive at ipvs on lb1, and none connects"
              runbook: "docs/runbook.md#clients-do-not-get-through"
              description: "Run keepalive-ctl doctor. If the configuration has just changed, go back to the one before."
          - exp_labels: {severity: page, instance: lb1, service: new}
            exp_annotations:
              summary: "clients arrive at new on lb1, and none connects"
              runbook: "docs/runbook.md#clients-do-not-get-through"
              description: "Run keepalive-ctl doctor. If the configuration has just changed, go back to the one before."

  - name: a port scan, a lasting scan of an unused service, and a flood beside served clients do not page
    interval: 15s
    input_series:
      - {series: 'keepalive_sampled_handshakes_total{instance="lb1", service="scanned", result="completed"}', values: "0+1x10 10x30"}
      - {series: 'keepalive_sampled_handshakes_total{instance="lb1", service="scanned", result="unanswered"}', values: "0x20 40 80x19"}
      - {series: 'keepalive_sampled_handshakes_total{instance="lb1", service="scanned", result="unfinished"}', values: "0x20 500 900x19"}
      - {series: 'keepalive_sampled_handshakes_total{instance="lb1", service="unused", result="completed"}', values: "0x41"}
      - {series: 'keepalive_sampled_handshakes_total{instance="lb1", service="unused", result="unanswered"}', values: "0x41"}
      - {series: 'keepalive_sampled_handshakes_total{instance="lb1", service="unused", result="unfinished"}', values: "0+30x41"}
      - {series: 'keepalive_sampled_handshakes_total{instance="lb1", service="flooded", result="completed"}', values: "0+5x41"}
      - {series: 'keepalive_sampled_handshakes_total{instance="lb1", service="flooded", result="unanswered"}', values: "0+900x41"}
      - {series: 'keepalive_sampled_handshakes_total{instance="lb1", service="flooded", result="unfinished"}', values: "0+900x41"}
    alert_rule_test:
      - {eval_time: 5m30s, alertname: NoHandshakeCompletes}
      - {eval_time: 6m, alertname: NoHandshakeCompletes}
      - {eval_time: 6m30s, alertname: NoHandshakeCompletes}
      - {eval_time: 7m, alertname: NoHandshakeCompletes}
      - {eval_time: 10m, alertname: NoHandshakeCompletes}

  - name: a server that fails its clients pages after two minutes, also if most servers do
    interval: 15s
    input_series:
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="nftables", server="good", result="completed"}', values: "0+9x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="nftables", server="good", result="unanswered"}', values: "0x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="nftables", server="good", result="unfinished"}', values: "0x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="nftables", server="bad", result="completed"}', values: "0+9x20 180x19"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="nftables", server="bad", result="unanswered"}', values: "0x20 9+9x19"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="nftables", server="bad", result="unfinished"}', values: "0x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="ipvs", server="good", result="completed"}', values: "0+9x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="ipvs", server="good", result="unanswered"}', values: "0x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="ipvs", server="good", result="unfinished"}', values: "0x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="ipvs", server="bad", result="completed"}', values: "0+9x20 180x19"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="ipvs", server="bad", result="unanswered"}', values: "0x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="ipvs", server="bad", result="unfinished"}', values: "0x20 9+9x19"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="ipvs", server="worse", result="completed"}', values: "0+9x20 180x19"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="ipvs", server="worse", result="unanswered"}', values: "0x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="ipvs", server="worse", result="unfinished"}', values: "0x20 9+9x19"}
    alert_rule_test:
      - {eval_time: 6m30s, alertname: ServerFailsClients}
      - eval_time: 7m
        alertname: ServerFailsClients
        exp_alerts:
          - exp_labels: {severity: page, instance: lb1, service: nftables, server: bad}
            exp_annotations:
              summary: "bad gets clients of nftables from lb1, and almost none connects"
              runbook: "docs/runbook.md#one-server-fails-its-clients"
              description: "Its checks pass. Drain it, and check its route back to the clients or to the local addresses."
          - exp_labels: {severity: page, instance: lb1, service: ipvs, server: bad}
            exp_annotations:
              summary: "bad gets clients of ipvs from lb1, and almost none connects"
              runbook: "docs/runbook.md#one-server-fails-its-clients"
              description: "Its checks pass. Drain it, and check its route back to the clients or to the local addresses."
          - exp_labels: {severity: page, instance: lb1, service: ipvs, server: worse}
            exp_annotations:
              summary: "worse gets clients of ipvs from lb1, and almost none connects"
              runbook: "docs/runbook.md#one-server-fails-its-clients"
              description: "Its checks pass. Drain it, and check its route back to the clients or to the local addresses."

  - name: the page lasts where 40 returning clients count once a minute each, in uneven samples
    interval: 15s
    input_series:
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="mh", server="good", result="completed"}', values: "17 18 24 24 32 32 38 38 48 54 54 57 57 68 70"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="mh", server="bad", result="completed"}', values: "0x14"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="mh", server="bad", result="unfinished"}', values: "19 24 37 37 46 46 61 61 69 81 81 90 90 98 108"}
    promql_expr_test:
      - expr: count(ALERTS{alertname="ServerFailsClients", alertstate="firing"} and ALERTS offset 90s)
        eval_time: 3m30s
        exp_samples: [{labels: "{}", value: 1}]

  - name: a flood, a few stray SYNs, and a server that its checks remove within a minute do not page
    interval: 15s
    input_series:
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="flooded", server="a", result="completed"}', values: "0+1x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="flooded", server="a", result="unanswered"}', values: "0x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="flooded", server="a", result="unfinished"}', values: "0+900x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="flooded", server="b", result="completed"}', values: "0+200x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="flooded", server="b", result="unanswered"}', values: "0x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="flooded", server="b", result="unfinished"}', values: "0+900x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="quiet", server="good", result="completed"}', values: "0+9x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="quiet", server="good", result="unanswered"}', values: "0x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="quiet", server="good", result="unfinished"}', values: "0x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="quiet", server="scanned", result="completed"}', values: "0x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="quiet", server="scanned", result="unanswered"}', values: "0x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="quiet", server="scanned", result="unfinished"}', values: "0+2x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="removed", server="good", result="completed"}', values: "0+9x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="removed", server="good", result="unanswered"}', values: "0x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="removed", server="good", result="unfinished"}', values: "0x40"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="removed", server="dead", result="completed"}', values: "0+9x20 180x19"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="removed", server="dead", result="unanswered"}', values: "0x20 50+50x3 200x15"}
      - {series: 'keepalive_server_sampled_handshakes_total{instance="lb1", service="removed", server="dead", result="unfinished"}', values: "0x40"}
    promql_expr_test:
      - expr: count_over_time(ALERTS{alertname="ServerFailsClients", alertstate="firing"}[10m])
        eval_time: 10m
        exp_samples: []

  - name: a static default route pages only once an uplink has failed
    interval: 1m
    input_series:
      - {series: 'keepalive_problem{instance="lb1", kind="default_route_not_learned", severity="warning"}', values: "1x10"}
      - {series: 'keepalive_uplink_up{instance="lb1", uplink="left"}', values: "1x4 0x5"}
      - {series: 'keepalive_uplink_up{instance="lb2", uplink="left"}', values: "1x4 0x5"}
    alert_rule_test:
      - {eval_time: 4m, alertname: StaticRouteOverFailedUplink}
      - eval_time: 7m
        alertname: StaticRouteOverFailedUplink
        exp_alerts:
          - exp_labels: {severity: page, instance: lb1}
            exp_annotations:
              summary: "lb1 has lost an uplink, and its default route may still send replies there"
              runbook: "docs/problems.md#default_route_not_learned"
              description: "Run keepalive-ctl status for the command that deletes that route."

  - name: a tenth of failed requests pages after two minutes; half of them for 40 s do not
    interval: 5s
    input_series:
      - {series: 'probe_success{job="keepalive_py_outside", instance="lasting", probe="a"}', values: "1x59 0 1x8 0 1x8 0 1x8 0 1x8 0 1x8"}
      - {series: 'probe_success{job="keepalive_py_outside", instance="brief", probe="a"}', values: "1x59 0 1 0 1 0 1 0 1 1x60"}
    promql_expr_test:
      - expr: group by (instance) (max_over_time(ALERTS{alertname="ServiceFailsFromOutside"}[8m]))
        eval_time: 8m
        exp_samples: [{labels: '{instance="lasting"}', value: 1}]

  - name: a node that stops answering pages, unless it was drained
    interval: 30s
    input_series:
      - {series: 'up{job="keepalive_py", instance="lb1"}', values: "1x3 0x40"}
      - {series: 'up{job="keepalive_py", instance="lb2"}', values: "1x3 0x40"}
      - {series: 'keepalive_vip_state{instance="lb1", vip="192.0.2.10", state="withdrawn"}', values: "1x3 stale"}
      - {series: 'keepalive_vip_state{instance="lb2", vip="192.0.2.10", state="withdrawn"}', values: "1x3 stale"}
      - {series: 'keepalive_vip_state{instance="lb2", vip="192.0.2.11", state="announced"}', values: "1x3 stale"}
    promql_expr_test:
      - expr: group by (alertname, instance, severity) (ALERTS{alertstate="firing"})
        eval_time: 20m
        exp_samples:
          - {labels: '{alertname="DrainedNodeDown", instance="lb1", severity="ticket"}', value: 1}
          - {labels: '{alertname="BalancerDown", instance="lb2", severity="page"}', value: 1}

  - name: a lost routing daemon is a ticket while another node announces
    interval: 30s
    input_series:
      - {series: 'keepalive_vip_state{instance="lb1", vip="192.0.2.10", state="not_announced"}', values: "1x20"}
      - {series: 'keepalive_problem{instance="lb1", kind="routing_daemon_silent", severity="warning"}', values: "1x20"}
      - {series: 'keepalive_problem{instance="lb1", kind="no_route_to_client", severity="critical"}', values: "1x20"}
      - {series: 'keepalive_uplink_up{instance="lb1", uplink="left"}', values: "0x20"}
      - {series: 'keepalive_vip_state{instance="lb2", vip="192.0.2.10", state="announced"}', values: "1x8 stale"}
    promql_expr_test:
      - expr: group by (alertname) (ALERTS{alertstate="firing", alertname!="UplinkDown"})
        eval_time: 4m
        exp_samples: [{labels: '{alertname="RoutingDaemonLost"}', value: 1}]
      - expr: group by (alertname) (ALERTS{alertstate="firing", severity="page"})
        eval_time: 8m
        exp_samples:
          - {labels: '{alertname="AddressAnnouncedNowhere"}', value: 1}
          - {labels: '{alertname="AllUplinksDown"}', value: 1}
          - {labels: '{alertname="CriticalProblem"}', value: 1}

  - name: a VRRP master that loses its route with the routing daemon pages
    interval: 30s
    input_series:
      - {series: 'keepalive_vip_state{instance="lb1", vip="192.0.2.10", state="announced"}', values: "1x10"}
      - {series: 'keepalive_vip_state{instance="lb2", vip="192.0.2.10", state="announced"}', values: "1x10"}
      - {series: 'keepalive_vrrp_master{instance="lb1", vip="198.51.100.10"}', values: "1x10"}
      - {series: 'keepalive_vrrp_other_master{instance="lb1", vip="198.51.100.10"}', values: "0x10"}
      - {series: 'keepalive_problem{instance="lb1", kind="routing_daemon_silent", severity="warning"}', values: "1x10"}
      - {series: 'keepalive_problem{instance="lb1", kind="no_route_to_client", severity="critical"}', values: "1x10"}
    promql_expr_test:
      - expr: group by (alertname) (ALERTS{alertstate="firing", severity="page"})
        eval_time: 4m
        exp_samples: [{labels: '{alertname="CriticalProblem"}', value: 1}]

  - name: another text than the cluster's pages after two minutes
    interval: 30s
    input_series:
      - {series: 'keepalive_problem{instance="lb1", kind="version_differs", severity="warning"}', values: "1x10"}
    alert_rule_test:
      - {eval_time: 90s, alertname: VersionDiffers}
      - eval_time: 2m
        alertname: VersionDiffers
        exp_alerts:
          - exp_labels: {severity: page, instance: lb1, kind: version_differs}
            exp_annotations:
              summary: "lb1 runs another configuration than the cluster"
              runbook: "docs/problems.md#version_differs"
              description: "It takes no version. keepalive-ctl status prints the command that replaces its text."

  - name: a hold pages after ten minutes, unless the node's own text has paged already
    interval: 1m
    input_series:
      - {series: 'keepalive_problem{instance="lb1", kind="config_on_hold", severity="warning"}', values: "1x12"}
      - {series: 'keepalive_problem{instance="lb2", kind="config_on_hold", severity="warning"}', values: "1x12"}
      - {series: 'keepalive_problem{instance="lb2", kind="version_differs", severity="warning"}', values: "1x12"}
    alert_rule_test:
      - {eval_time: 9m, alertname: ConfigOnHold}
      - eval_time: 10m
        alertname: ConfigOnHold
        exp_alerts:
          - exp_labels: {severity: page, instance: lb1, kind: config_on_hold}
            exp_annotations:
              summary: "lb1 is on hold, and applies no change of its files"
              runbook: "docs/problems.md#config_on_hold"
              description: "keepalive-ctl status prints the command that ends the hold."

  - name: one flush of the ruleset opens no ticket; frequent ones and a change of IPVS do
    interval: 1m
    input_series:
      - {series: 'keepalive_ipvs_repairs_total{instance="flushed"}', values: "0x5 9x15"}
      - {series: 'keepalive_dataplane_info{instance="flushed", name="nftables"}', values: "1x20"}
      - {series: 'keepalive_ipvs_repairs_total{instance="often"}', values: "0+9x20"}
      - {series: 'keepalive_dataplane_info{instance="often", name="nftables"}', values: "1x20"}
      - {series: 'keepalive_ipvs_repairs_total{instance="ipvs"}', values: "0x5 1x15"}
      - {series: 'keepalive_dataplane_info{instance="ipvs", name="ipvs"}', values: "1x20"}
    promql_expr_test:
      - expr: group by (instance) (ALERTS{alertname="IpvsChangedByOthers"})
        eval_time: 20m
        exp_samples: [{labels: '{instance="often"}', value: 1}, {labels: '{instance="ipvs"}', value: 1}]
