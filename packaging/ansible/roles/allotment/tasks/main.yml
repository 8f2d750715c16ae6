- name: Check the package's name
  ansible.builtin.assert:
    that: allotment_package is search('\\.(deb|rpm|tar\\.gz)(\\?|$)')
    fail_msg: allotment_package is "{{ allotment_package }}"; set it to a .deb, .rpm or .tar.gz, as a file or a URL
    quiet: true

- name: Check the components
  ansible.builtin.assert:
    that: allotment_roles is not string and allotment_roles | length > 0 and allotment_roles is subset(allotment_all_roles)
    fail_msg: allotment_roles is {{ allotment_roles }}; set it to a list with some of {{ allotment_all_roles | join(', ') }}
    quiet: true

- name: Check that there is a cluster to create or join
  ansible.builtin.assert:
    that: allotment_masters | length > 0 or allotment_token | length > 0
    fail_msg: there is no master; add a host to the group allotment_masters, or set allotment_token
    quiet: true

- name: Install the program
  ansible.builtin.import_tasks: install.yml

# `allot setup` enables a unit after its component has a certificate.
- name: Find the enabled components
  ansible.builtin.command:
    argv: "{{ ['systemctl', 'is-enabled'] + allotment_roles | map('regex_replace', '^', 'allot-') | list }}"
  register: allotment_units
  changed_when: false
  failed_when: false
  check_mode: false

- name: Create or join the cluster
  ansible.builtin.include_tasks: setup.yml
  when: allotment_units.stdout_lines | select('eq', 'enabled') | list | length < allotment_roles | length

- name: Start the components
  ansible.builtin.systemd:
    name: allot-{{ item }}
    state: started
  loop: "{{ allotment_roles }}"
  ignore_errors: "{{ ansible_check_mode }}"

- name: Wait until the masters are healthy
  ansible.builtin.command: allot master check
  register: allotment_check
  until: allotment_check.rc == 0
  retries: 60
  delay: 2
  changed_when: false
  when: "'master' in allotment_roles and (allotment_installed is changed or allotment_setup | default({}) is changed)"
