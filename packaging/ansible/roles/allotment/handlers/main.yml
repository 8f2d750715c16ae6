- name: Restart the components
  ansible.builtin.command: systemctl try-restart allot.target
  when: allotment_program_before.stat.exists
  changed_when: true
