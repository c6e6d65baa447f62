# For Alertmanager: one outage is one notification. Put your own receivers in place of the two webhooks.
# Check: amtool check-config alertmanager.yml

route:
  receiver: ticket
  group_by: [cluster, alertname]
  routes:
    # The first page waits for the other nodes. Those that fire later share one notification every five minutes.
    # With several clusters, give each Prometheus an external label `cluster`.
    - matchers: [severity="page"]
      receiver: page
      group_by: [cluster]
      group_wait: 20s
      group_interval: 5m
      repeat_interval: 4h

receivers:
  - name: page
    webhook_configs:
      - {url: "http://127.0.0.1:5001/page", send_resolved: false}
  - name: ticket
    webhook_configs:
      - {url: "http://127.0.0.1:5001/ticket"}

# A cause hides its symptoms. Nothing hides ServiceFailsFromOutside.
inhibit_rules:
  - source_matchers: ['alertname=~"ServiceWithoutQuorum|NoServerGetsConnections|FailedServersInPool"']
    target_matchers: ['alertname=~"HalfOfAPoolDown|SorryServerInUse|NoHandshakeCompletes|ServerFailsClients|ServerDown"']
    equal: [cluster, instance, service]
  - source_matchers: ['alertname=~"ServiceWithoutQuorum|NoServerGetsConnections"']
    target_matchers: ['alertname=~"CriticalProblem|Problem"', 'kind=~"no_server|address_withheld"']
    equal: [cluster, instance]
  - source_matchers: ['alertname="CriticalProblem"', 'kind=~"firewall_drops|forwarding_off|no_route_to_client"']
    target_matchers: ['alertname=~"NoHandshakeCompletes|ServerFailsClients"']
    equal: [cluster, instance]
  - source_matchers: ['alertname=~"RoutingDaemonLost|AllUplinksDown"']
    target_matchers: ['alertname=~"UplinkDown|BgpSessionDown|AddressNotAnnounced"']
    equal: [cluster, instance]
  - source_matchers: ['alertname=~"RoutingDaemonLost|AllUplinksDown"']
    target_matchers: ['alertname="Problem"', 'kind=~"routing_daemon_silent|uplink_not_up|bgp_session_down|address_withheld"']
    equal: [cluster, instance]
  - source_matchers: ['alertname="AddressAnnouncedNowhere"']
    target_matchers: ['alertname="AddressNotAnnounced"']
    equal: [cluster, vip]
  - source_matchers: ['alertname=~"VersionDiffers|ConfigOnHold"']
    target_matchers: ['alertname="Problem"', 'kind=~"version_differs|config_on_hold"']
    equal: [cluster, instance]
