# Allotment's node types with their usual properties, for other TOSCA tools. allot does not read this file.
tosca_definitions_version: tosca_simple_yaml_1_0

dsl_definitions:
  string: &string {type: string, required: false}
  list: &list {type: list, required: false}
  map: &map {type: map, required: false}
  float: &float {type: float, required: false}
  integer: &integer {type: integer, required: false}
  boolean: &boolean {type: boolean, required: false}
  size: &size {type: scalar-unit.size, required: false}

node_types:
  allot.nodes.Team:
    derived_from: tosca.nodes.Root
    attributes: {name: {type: string}}
    properties:
      name: *string
      members: *list
      limit: *map
      guarantee: *map
      weight: *float
  allot.nodes.Quota:
    derived_from: tosca.nodes.Root
    attributes: {name: {type: string}}
    properties:
      role: *string
      limit: *map
      guarantee: *map
      weight: *float
  allot.nodes.Pool:
    derived_from: tosca.nodes.Root
    attributes: {name: {type: string}, address: {type: string}}
    properties:
      name: *string
      provider: *string
      options: *map
      resources: *string
      attributes: *string
      domain: *string
      roles: *list
      min: *integer
      max: *integer
      max_queued: *integer
      idle_secs: *integer
      lifetime_secs: *integer
      priority: *integer
      overflow: *boolean
      start_timeout_secs: *integer
      queue_timeout_secs: *integer
      agent_master: *string
      agent_flags: *list
  allot.nodes.App:
    derived_from: tosca.nodes.Root
    attributes: {name: {type: string}, host: {type: string}, address: {type: string}}
    properties:
      id: *string
      cmd: *string
      args: *list
      user: *string
      role: *string
      instances: *integer
      cpus: *float
      mem: *size
      disk: *integer
      gpus: *integer
      env: *map
      secrets: *map
      labels: *map
      container: *map
      networks: *list
      portDefinitions: *list
      requirePorts: *boolean
      fetch: *list
      constraints: *list
      healthChecks: *list
      readinessChecks: *list
      upgradeStrategy: *map
  allot.nodes.Job:
    derived_from: tosca.nodes.Root
    attributes: {name: {type: string}}
    properties:
      name: *string
      submit: *string
      submit_file: *string
      command: *string
      image: *string
      force_pull: *boolean
      cpus: *float
      mem: *size
      gpus: *integer
      env: *map
      uris: *list
      retries: *integer
      count: *integer
  allot.nodes.Function:
    derived_from: tosca.nodes.Root
    attributes: {name: {type: string}, arn: {type: string}, url: {type: string}}
    properties:
      name: *string
      code: *string
      runtime: *string
      handler: *string
      role: *string
      memory_mib: *integer
      timeout_secs: *integer
      workers_max: *integer
      environment: *map
      tags: *map
      triggers: *list
  allot.nodes.Bucket:
    derived_from: tosca.nodes.Root
    attributes: {name: {type: string}, arn: {type: string}}
    properties:
      name: *string
