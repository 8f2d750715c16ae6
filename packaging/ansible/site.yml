# Installs or upgrades a cluster: ansible-playbook -i inventory.ini site.yml
- name: Set up the masters, one at a time
  hosts: allotment_masters
  serial: 1
  any_errors_fatal: true
  become: true
  roles: [allotment]

- name: Set up the agents
  hosts: allotment_agents:!allotment_masters
  become: true
  roles: [allotment]
