# ansible-playbook -i lb1,lb2, --become deploy.yml
- name: Deploy the configuration of the load balancers
  hosts: all
  gather_facts: false
  serial: 1  # the first node that refuses the file or fails its trial ends the play
  vars:
    config_file: /etc/keepalived/keepalived.conf
    trial_seconds: 10
    hold: ""  # -e hold=WORD,WORD ends these holds, whatever the file has; each node has its own word
    confirm: "{{ '--confirm ' ~ hold | quote if hold else '' }}"
    connect_timeout: 2
    web_servers: [10.0.0.11, 10.0.0.12]
  tasks:
    - name: Install the file if a reload would apply it
      ansible.builtin.template:
        src: keepalived.conf.j2
        dest: "{{ config_file }}"
        mode: "0600"
        validate: keepalive-ctl config validate %s --as {{ config_file | quote }} {{ confirm }}
      register: installed
    - name: Ask whether the files run, which they do not after a failed trial
      ansible.builtin.command: keepalive-ctl config status
      register: running
      changed_when: false
      failed_when: false
    - name: Reload, and go back if clients suffer
      ansible.builtin.command: keepalive-ctl reload --trial {{ trial_seconds }} {{ confirm }}
      register: reload
      changed_when: true
      when: installed is changed or running.rc != 0
    - name: Show the changes, the new warnings, and what the trial could not verify
      ansible.builtin.debug:
        var: reload.stdout_lines
      when: reload is changed
