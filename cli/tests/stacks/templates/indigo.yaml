tosca_definitions_version: tosca_simple_yaml_1_0
imports:
  - indigo_custom_types: custom_types.yaml
topology_template:
  inputs:
    cpus: {type: float, default: 0.5, constraints: [in_range: [0.1, 2.0]]}
    memory: {type: scalar-unit.size, default: 100 MB}
    greeting: {type: string, default: Welcome, constraints: [min_length: 2, pattern: '[A-Za-z]+']}
    port: {type: integer, default: 8081, constraints: [valid_values: [8081, 8082]]}
  node_templates:
    web:
      type: tosca.nodes.indigo.Container.Application.Docker.Marathon
      properties:
        command: exec nginx -g 'daemon off;'
        environment_variables: {GREETING: {get_input: greeting}}
      artifacts: &image
        image: {file: 'localhost:5000/library/nginx:1.27', type: tosca.artifacts.Deployment.Image.Container.Docker}
      requirements: [host: server]
    server:
      type: tosca.nodes.indigo.Container.Runtime.Docker
      capabilities:
        host:
          properties:
            num_cpus: {get_input: cpus}
            mem_size: {get_input: memory}
            publish_ports: [{protocol: tcp, source: 80, target: {get_input: port}}]
    first:
      type: tosca.nodes.indigo.Container.Application.Docker.Chronos
      properties:
        command: grep "$WORD" /etc/nginx/nginx.conf
        environment_variables: &variables
          WORD: {get_input: greeting}
          SERVER: {get_property: [web, command]}
      artifacts: *image
      requirements: [host: {node: small}, dependency: web]
    second:
      type: tosca.nodes.indigo.Container.Application.Docker.Chronos
      properties:
        command: {get_property: [first, command]}
        environment_variables: {<<: *variables, WORD: listen}
      artifacts: *image
      requirements: [host: small, parent_job: first]
    small:
      type: tosca.nodes.indigo.Container.Runtime.Docker
      capabilities: {host: {properties: {num_cpus: 0.25, mem_size: 64 MiB}}}
  outputs:
    url:
      value:
        concat: ['http://', get_attribute: [web, load_balancer_ips, 0], ':', get_attribute: [server, host, publish_ports, 0, target]]
