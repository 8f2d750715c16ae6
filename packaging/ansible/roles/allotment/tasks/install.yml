- name: Create the package's directory
  ansible.builtin.file:
    path: /var/cache/allot-package
    state: directory
    mode: "0755"

- name: Name the package's file
  ansible.builtin.set_fact:
    allotment_file: /var/cache/allot-package/{{ allotment_package | urlsplit('path') | basename }}

- name: Download the package
  ansible.builtin.get_url:
    url: "{{ allotment_package }}"
    checksum: "{{ allotment_package_checksum }}"
    dest: "{{ allotment_file }}"
    mode: "0644"
  register: allotment_downloaded
  when: "'://' in allotment_package"

- name: Copy the package
  ansible.builtin.copy:
    src: "{{ allotment_package }}"
    dest: "{{ allotment_file }}"
    mode: "0644"
  register: allotment_copied
  when: "'://' not in allotment_package"

# In check mode, a new package is not on the machine.
- name: Install the package
  when: not (ansible_check_mode and (allotment_downloaded is changed or allotment_copied is changed))
  block:
    - name: Install the Debian package, which restarts the components
      ansible.builtin.apt:
        deb: "{{ allotment_file }}"
        lock_timeout: 300
      register: allotment_deb
      when: allotment_file is search('\\.deb$')

    - name: Install the RPM, which restarts the components
      ansible.builtin.dnf:
        name: "{{ allotment_file }}"
        # The package is not signed. Repositories are disabled so that nothing else is installed unchecked.
        disable_gpg_check: true
        disablerepo: "*"
        lock_timeout: 300
      register: allotment_rpm
      when: allotment_file is search('\\.rpm$')

    - name: Install the program from the archive
      when: allotment_file is search('\\.tar\\.gz$')
      block:
        - name: Look for an earlier program
          ansible.builtin.stat:
            path: /usr/bin/allot
            get_checksum: false
          register: allotment_program_before

        - name: Unpack the archive
          ansible.builtin.unarchive:
            src: "{{ allotment_file }}"
            remote_src: true
            dest: /var/cache/allot-package
            extra_opts: [--strip-components=1]

        - name: Replace the program
          ansible.builtin.copy:
            src: /var/cache/allot-package/bin/allot
            remote_src: true
            dest: /usr/bin/allot
            mode: "0755"
          register: allotment_program
          notify: Restart the components

- name: Note whether the program is new
  ansible.builtin.set_fact:
    allotment_installed: {changed: "{{ allotment_deb is changed or allotment_rpm is changed or allotment_program is changed }}"}

- name: Run the new program
  ansible.builtin.meta: flush_handlers
