- name: Find the masters that have a cluster
  ansible.builtin.stat:
    path: /var/lib/allot/master/admin.pem
    get_checksum: false
  delegate_to: "{{ item }}"
  loop: "{{ [] if allotment_token else allotment_masters }}"
  ignore_unreachable: true
  register: allotment_found

- name: Choose the master that admits this machine
  ansible.builtin.set_fact:
    allotment_issuer: "{{ (members + allotment_masters + ['']) | first }}"
    allotment_is_unknown: "{{ members | length == 0 and answers | length < allotment_found.results | length }}"
  vars:
    answers: "{{ allotment_found.results | selectattr('stat', 'defined') | list }}"
    members: "{{ answers | selectattr('stat.exists') | map(attribute='item') | list }}"

- name: Refuse to create a second cluster
  ansible.builtin.fail:
    msg: a master is unreachable, and may already have a cluster; start it, or remove it from allotment_masters
  when: allotment_is_unknown

- name: Create the cluster, or add components to one of its masters
  ansible.builtin.command:
    argv: [allot, setup, "--name={{ allotment_name }}", "--roles={{ allotment_roles | join(',') }}"]
  register: allotment_created
  changed_when: true
  when: not allotment_token and inventory_hostname == allotment_issuer

- name: Join the cluster
  when: allotment_token or inventory_hostname != allotment_issuer
  block:
    # Each component takes one use.
    - name: Create a join token
      ansible.builtin.command: >-
        allot token add {{ 'agent' if allotment_roles == ['agent'] else 'master' }}
        --for 15m --uses {{ allotment_roles | length }}
      delegate_to: "{{ allotment_issuer or inventory_hostname }}"
      register: allotment_issued
      until: allotment_issued.rc == 0
      retries: 15
      delay: 2
      changed_when: true
      no_log: true
      when: not allotment_token

    - name: Write the token, which stays off the command line
      ansible.builtin.copy:
        content: "{{ allotment_token or allotment_issued.stdout }}"
        dest: /var/cache/allot-package/token
        mode: "0600"
      no_log: true

    - name: Join with the token
      ansible.builtin.command:
        argv: [allot, setup, --join=/var/cache/allot-package/token, "--name={{ allotment_name }}", "--roles={{ allotment_roles | join(',') }}"]
      register: allotment_joined
      changed_when: true
  rescue:
    - name: Report the cause without the token
      ansible.builtin.fail:
        msg: "{{ ansible_failed_task.name }}: {{ ansible_failed_result.stderr | default(ansible_failed_result.msg | default('failed')) }}"
  always:
    - name: Remove the token
      ansible.builtin.file:
        path: /var/cache/allot-package/token
        state: absent

- name: Note that the machine was set up
  ansible.builtin.set_fact:
    allotment_setup: {changed: true}
