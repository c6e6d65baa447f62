# A node of a pair, as a manifest for keepalived has it. Only the name of the package is ours.
$priority = $facts['networking']['hostname'] ? { 'lb1' => 150, default => 100 }

package { ['haproxy', 'keepalive-py-keepalived']:
  ensure => installed,
}
-> service { 'haproxy':
  ensure => running,
  enable => true,
}
-> file { '/etc/default/keepalived':
  content => "DAEMON_ARGS=\"--log-detail\"\n",
}
-> file { '/etc/keepalived/keepalived.conf':
  validate_cmd => '/usr/sbin/keepalived -t -f %',
  content      => @("END"),
    global_defs {
        script_user root
        enable_script_security
    }
    vrrp_script haproxy {
        script "pidof haproxy"
        interval 2
        fall 2
    }
    vrrp_instance web {
        interface eth0
        virtual_router_id 17
        priority ${priority}
        virtual_ipaddress {
            192.0.2.10/32
        }
        track_script {
            haproxy
        }
    }
    virtual_server 192.0.2.10 80 {
        delay_loop 10
        lb_algo rr
        lb_kind DR
        protocol TCP
        real_server 10.1.0.21 80 {
            TCP_CHECK {
            }
        }
        real_server 10.1.0.22 80 {
            TCP_CHECK {
            }
        }
    }
    | END
}
~> service { 'keepalived':
  ensure => running,
  enable => true,
}
