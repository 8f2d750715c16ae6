heat_template_version: 2018-08-31

description: One server of cluster.yaml. It is complete when the Ansible role has run on it.

parameters:
  common:
    type: json
  flavor:
    type: string
  kind:
    type: string
    constraints: [allowed_values: [first, master, agent]]
  token:
    type: string
    default: ""
    hidden: true
  masters_to_admit:
    type: number
    default: 0
  agents_to_admit:
    type: number
    default: 0

conditions:
  is_first: {equals: [get_param: kind, first]}
  is_agent: {equals: [get_param: kind, agent]}

resources:
  port:
    type: OS::Neutron::Port
    properties:
      network: {get_param: [common, network]}
      security_groups: [get_param: [common, security_group]]

  handle:
    type: OS::Heat::WaitConditionHandle

  config:
    type: OS::Heat::CloudConfig
    properties:
      cloud_config:
        package_update: true
        packages: [ansible-core, curl, python3-apt]
        write_files:
          - {path: /root/allotment/roles/allotment/defaults/main.yml, content: {get_file: ../ansible/roles/allotment/defaults/main.yml}}
          - {path: /root/allotment/roles/allotment/handlers/main.yml, content: {get_file: ../ansible/roles/allotment/handlers/main.yml}}
          - {path: /root/allotment/roles/allotment/tasks/main.yml, content: {get_file: ../ansible/roles/allotment/tasks/main.yml}}
          - {path: /root/allotment/roles/allotment/tasks/install.yml, content: {get_file: ../ansible/roles/allotment/tasks/install.yml}}
          - {path: /root/allotment/roles/allotment/tasks/setup.yml, content: {get_file: ../ansible/roles/allotment/tasks/setup.yml}}
          - {path: /root/allotment/start.sh, content: {get_file: start.sh}}
          - path: /root/allotment/signal.sh
            permissions: "0600"
            content: {list_join: [" ", [get_attr: [handle, curl_cli], '"$@"']]}
          - path: /root/allotment/site.json
            permissions: "0600"
            content:
              # str_replace writes a list or a map as JSON.
              str_replace:
                template: PLAYS
                params:
                  PLAYS:
                    - hosts: localhost
                      connection: local
                      roles: [allotment]
                      vars:
                        allotment_package: {get_param: [common, package_url]}
                        allotment_package_checksum: {list_join: [":", [sha256, get_param: [common, package_sha256]]]}
                        allotment_name: {get_attr: [port, fixed_ips, 0, ip_address]}
                        allotment_masters: {if: [is_first, [localhost], []]}
                        allotment_roles: {if: [is_agent, [agent], "{{ allotment_all_roles }}"]}
                        allotment_token: {get_param: token}
        runcmd:
          - [sh, /root/allotment/start.sh, get_param: masters_to_admit, get_param: agents_to_admit]

  server:
    type: OS::Nova::Server
    properties:
      image: {get_param: [common, image]}
      flavor: {get_param: flavor}
      key_name: {get_param: [common, key_name]}
      networks: [port: {get_resource: port}]
      user_data_format: RAW
      user_data: {get_resource: config}
      # A new token, count or package must not replace a running server.
      user_data_update_policy: IGNORE

  ready:
    type: OS::Heat::WaitCondition
    depends_on: server
    properties:
      handle: {get_resource: handle}
      timeout: 1800

outputs:
  address:
    value: {get_attr: [port, fixed_ips, 0, ip_address]}
  port:
    value: {get_resource: port}
  tokens:
    description: The tokens that the first master has created for the other servers.
    value:
      master: {str_split: ["|", get_attr: [ready, data], 1]}
      agent: {str_split: ["|", get_attr: [ready, data], 2]}
