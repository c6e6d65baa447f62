# The variables are `address`, which may be empty, and `services`: the weights of the servers, by port.
- hosts: all
  gather_facts: false
  tasks:
    - name: Write the configuration
      ansible.builtin.template:
        src: keepalived.conf.j2
        dest: /etc/keepalived/keepalived.conf
        mode: "0640"
        validate: keepalived --config-test -f %s
      notify: Reload
    - name: Enable and start the unit
      ansible.builtin.systemd:
        name: keepalived
        state: started
        enabled: true
      register: start
  handlers:
    - name: Reload
      ansible.builtin.systemd:
        name: keepalived
        state: reloaded
      when: start is not changed
