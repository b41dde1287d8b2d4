# Installs mill on the hosts of the group `mill` and makes them one cluster. It never upgrades a node.
#   ansible-playbook -i inventory.ini playbook.yml
- name: Set up a mill cluster
  hosts: mill
  become: true
  gather_facts: false
  vars:
    existing_nodes: "{{ configs.results | selectattr('stat.exists') | map(attribute='item') | list }}"
    first_node: "{{ (existing_nodes + groups['mill'])[0] }}"
    nodes_up: "{{ (nodes.stdout | from_json).nodes | rejectattr('status', 'eq', 'down') | map(attribute='name') | list }}"
  tasks:
    - name: Download the install script
      ansible.builtin.get_url:
        url: "{{ mill_url }}/install.sh"
        dest: /root/install-mill.sh
        mode: "0700"
        force: true

    - name: Install mill
      ansible.builtin.command: /root/install-mill.sh
      register: install
      changed_when: "'is already installed' not in install.stdout"

    # If the first host was replaced, it must join the others instead of creating a second cluster.
    - name: Find the hosts that are nodes
      ansible.builtin.stat:
        path: /var/lib/mill/node.json
      loop: "{{ groups['mill'] }}"
      delegate_to: "{{ item }}"
      run_once: true
      register: configs

    # Without --json, which would put the admin token into Ansible's log.
    - name: Create the cluster
      ansible.builtin.command: >-
        mill init --start --if-needed --name {{ inventory_hostname }} --advertise {{ mill_address }}
      when: inventory_hostname == first_node and existing_nodes | length < 2
      register: init
      changed_when: "'started:' in init.stdout"

    - name: List the nodes
      ansible.builtin.command: mill nodes --json
      delegate_to: "{{ first_node }}"
      run_once: true
      register: nodes
      changed_when: false

    - name: Add the other machines
      when: inventory_hostname not in nodes_up
      block:
        - name: Create a join token for one use within ten minutes
          ansible.builtin.command: mill token create --join --uses 1 --expires 10m --json
          delegate_to: "{{ first_node }}"
          register: token
          changed_when: true
          no_log: true

        - name: Join the cluster
          # The token goes through standard input, because `environment` shows in the process list.
          ansible.builtin.shell:
            cmd: >-
              MILL_TOKEN="$(cat)" mill join {{ hostvars[first_node].mill_address | quote }} --start --if-needed --wait 5m
              --name {{ inventory_hostname | quote }} --advertise {{ mill_address | quote }} --json
            stdin: "{{ (token.stdout | from_json).token }}"
          register: join
          changed_when: join.rc == 0 and (join.stdout | from_json).changed
          failed_when: false
          no_log: true

        - name: Report a failed join
          ansible.builtin.fail:
            msg: "{{ join.stderr }} {{ join.stdout }}"
          when: join.rc != 0

    - name: Wait until every node is up
      ansible.builtin.command: mill nodes --json
      delegate_to: "{{ first_node }}"
      run_once: true
      register: nodes
      changed_when: false
      until: nodes.rc == 0 and ansible_play_hosts | difference(nodes_up) | length == 0
      retries: 30
      delay: 2
