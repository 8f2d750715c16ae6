tosca_definitions_version: tosca_simple_yaml_1_0

description: An on-demand analysis site with two pools, a data cache and a team's quota

# Allotment has these types built in. The import is for other TOSCA tools.
imports:
  - allot-types.yaml

topology_template:
  inputs:
    team:
      type: string
      default: physics
    members:
      type: list
      entry_schema: {type: string}
      required: false
    cores:
      description: The most cores that the team may use
      type: integer
      default: 8
      constraints: [greater_or_equal: 2]
    provider:
      description: Where the machines come from, such as slurm, htcondor or openstack
      type: string
      default: local
    provider_options:
      type: map
      entry_schema: {type: string}
      default: {}
    origin:
      description: The HTTP server that has the data
      type: string
      default: http://127.0.0.1:8000
      constraints: [pattern: 'http://[A-Za-z0-9.:-]+']

  node_templates:
    team:
      type: allot.nodes.Team
      properties:
        name: {get_input: team}
        members: {get_input: members}
        limit: {cpus: {get_input: cores}, mem: 64 GiB}

    workers:
      type: allot.nodes.Pool
      properties:
        provider: {get_input: provider}
        options: {get_input: provider_options}
        resources: cpus:4;mem:8g
        max: 4

    # This pool grows only for work that does not fit the other.
    highmem:
      type: allot.nodes.Pool
      properties:
        provider: {get_input: provider}
        options: {get_input: provider_options}
        resources: cpus:4;mem:64g
        max: 1

    # The machines need nginx. Jobs reach it on port 3128 of their own machine.
    cache:
      type: allot.nodes.App
      properties:
        id: {concat: [/, {get_attribute: [team, name]}, /cache]}
        cmd: |
          printf "$CONFIG" "$PORT0" "$ORIGIN" > nginx.conf
          chmod o+x .  # Under root, nginx's workers run as nobody.
          exec /usr/sbin/nginx -e stderr -p . -c nginx.conf
        cpus: 0.5
        mem: 256 MiB
        constraints: [[allot.pool, IS, {get_attribute: [workers, name]}]]
        portDefinitions: [{port: 3128}]
        labels: {ALLOT_PUBLISH: '3128:3128'}
        healthChecks: [{protocol: MESOS_HTTP, path: /healthy, delaySeconds: 0, intervalSeconds: 2, timeoutSeconds: 1}]
        env:
          ORIGIN: {get_input: origin}
          CONFIG: |
            daemon off; pid nginx.pid;
            events {}
            http {
              access_log off;
              client_body_temp_path tmp; proxy_temp_path tmp;
              fastcgi_temp_path tmp; uwsgi_temp_path tmp; scgi_temp_path tmp;
              proxy_cache_path cache keys_zone=data:10m max_size=1g inactive=1d;
              server {
                listen %s;
                location = /healthy { return 200; }
                location / { proxy_pass %s; proxy_cache data; proxy_cache_lock on; proxy_cache_valid 1d; }
              }
            }

  outputs:
    cache_url:
      value: {concat: ['http://', {get_attribute: [cache, address]}, ':3128']}
    role:
      value: {get_attribute: [team, name]}
