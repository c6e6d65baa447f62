# ansible-playbook -i lb1,lb2, --become deploy.yml
- name: Deploy the configuration of the load balancers
  hosts: all
  gather_facts: false
  serial: 1  # the first node that refuses the file ends the play
  vars:
    config_file: /etc/keepalived/keepalived.conf
    connect_timeout: 2
    web_servers: [10.0.0.11, 10.0.0.12]
  tasks:
    - name: Install the file if a reload would apply it
      ansible.builtin.template:
        src: keepalived.conf.j2
        dest: "{{ config_file }}"
        mode: "0600"
        validate: keepalive-ctl config validate %s --as {{ config_file | quote }}
      notify: Reload
  handlers:
    - name: Reload
      ansible.builtin.command: keepalive-ctl reload
      register: reload
      changed_when: true
    - name: Show the changes and the new warnings
      listen: Reload
      ansible.builtin.debug:
        var: reload.stdout_lines
