heat_template_version: 2018-08-31

description: >
  A secured Allotment cluster on a private network. Each master also runs an agent and every framework.
  The first master has a floating address, for SSH.

parameters:
  image:
    type: string
    description: An image of Debian 12 or Ubuntu 22.04, or later, with cloud-init.
    constraints: [custom_constraint: glance.image]
  master_flavor:
    type: string
    constraints: [custom_constraint: nova.flavor]
  agent_flavor:
    type: string
    constraints: [custom_constraint: nova.flavor]
  key_name:
    type: string
    description: The key pair for SSH.
    constraints: [custom_constraint: nova.keypair]
  external_network:
    type: string
    description: The network of the router's gateway and the floating address.
    constraints: [custom_constraint: neutron.network]
  ssh_cidr:
    type: string
    description: The addresses that may connect with SSH.
    constraints: [custom_constraint: net_cidr]
  package_url:
    type: string
    description: Where the servers download Allotment's .deb or .tar.gz.
    constraints: [allowed_pattern: 'https?://[^{}\s]+\.(deb|tar\.gz)(\?[^{}\s]*)?']
  package_sha256:
    type: string
    constraints: [allowed_pattern: '[0-9a-f]{64}']
  more_masters:
    type: number
    description: The masters besides the first. With 2, any one machine may fail.
    default: 2
    constraints: [allowed_values: [0, 2, 4]]
  agents:
    type: number
    description: The servers that only run tasks.
    default: 2
    constraints: [range: {min: 0, max: 1000}]
  agent_token:
    type: string
    description: For the agents that an update adds, a token from `allot token add agent`.
    default: ""
    hidden: true
  master_token:
    type: string
    description: For the masters that an update adds or replaces, a token from `allot token add master`.
    default: ""
    hidden: true
  subnet_cidr:
    type: string
    default: 192.168.79.0/24
    constraints: [custom_constraint: net_cidr]
  dns_nameservers:
    type: comma_delimited_list
    description: By default, the cloud's.
    default: []

conditions:
  uses_first_agent_token: {equals: [get_param: agent_token, ""]}
  uses_first_master_token: {equals: [get_param: master_token, ""]}

resources:
  network:
    type: OS::Neutron::Net

  subnet:
    type: OS::Neutron::Subnet
    properties:
      network: {get_resource: network}
      cidr: {get_param: subnet_cidr}
      dns_nameservers: {get_param: dns_nameservers}

  router:
    type: OS::Neutron::Router
    properties:
      external_gateway_info: {network: {get_param: external_network}}

  router_interface:
    type: OS::Neutron::RouterInterface
    properties:
      router: {get_resource: router}
      subnet: {get_resource: subnet}

  security_group:
    type: OS::Neutron::SecurityGroup
    properties:
      description: SSH from outside, and everything between the cluster's servers.
      rules:
        - {remote_mode: remote_group_id}
        - {protocol: tcp, port_range_min: 22, port_range_max: 22, remote_ip_prefix: {get_param: ssh_cidr}}

  common:
    type: OS::Heat::Value
    depends_on: router_interface
    properties:
      type: json
      value:
        image: {get_param: image}
        key_name: {get_param: key_name}
        network: {get_resource: network}
        security_group: {get_resource: security_group}
        package_url: {get_param: package_url}
        package_sha256: {get_param: package_sha256}

  first_master:
    type: node.yaml
    properties:
      common: {get_attr: [common, value]}
      flavor: {get_param: master_flavor}
      kind: first
      masters_to_admit: {get_param: more_masters}
      agents_to_admit: {get_param: agents}

  masters:
    type: OS::Heat::ResourceGroup
    properties:
      count: {get_param: more_masters}
      resource_def:
        type: node.yaml
        properties:
          common: {get_attr: [common, value]}
          flavor: {get_param: master_flavor}
          kind: master
          token: {if: [uses_first_master_token, {get_attr: [first_master, tokens, master]}, {get_param: master_token}]}

  workers:
    type: OS::Heat::ResourceGroup
    properties:
      count: {get_param: agents}
      resource_def:
        type: node.yaml
        properties:
          common: {get_attr: [common, value]}
          flavor: {get_param: agent_flavor}
          kind: agent
          token: {if: [uses_first_agent_token, {get_attr: [first_master, tokens, agent]}, {get_param: agent_token}]}

  floating_address:
    type: OS::Neutron::FloatingIP
    properties:
      floating_network: {get_param: external_network}
      port_id: {get_attr: [first_master, port]}

outputs:
  ssh_address:
    description: Log in here, and run `sudo allot status`.
    value: {get_attr: [floating_address, floating_ip_address]}
  master_addresses:
    value: {list_concat: [[get_attr: [first_master, address]], get_attr: [masters, address]]}
  agent_addresses:
    value: {get_attr: [workers, address]}
  security_group:
    description: Add rules to it for the ports of your services.
    value: {get_resource: security_group}
