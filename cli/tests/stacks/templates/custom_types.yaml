# Declares the few INDIGO types and properties that indigo.yaml uses, so that tosca-parser needs no download.
tosca_definitions_version: tosca_simple_yaml_1_0
capability_types:
  Docker:
    derived_from: tosca.capabilities.Container
    properties: {num_cpus: {type: float}, publish_ports: {type: list, required: false}}
node_types:
  tosca.nodes.indigo.Container.Runtime.Docker:
    derived_from: tosca.nodes.Root
    capabilities: {host: {type: Docker}}
  tosca.nodes.indigo.Container.Application.Docker.Marathon: &container
    derived_from: tosca.nodes.Root
    attributes: {load_balancer_ips: {type: list}}
    properties: {command: {type: string}, environment_variables: {type: map, required: false}}
    requirements:
      - host: {capability: Docker, node: tosca.nodes.Root, relationship: tosca.relationships.HostedOn}
      - parent_job: {capability: tosca.capabilities.Node, node: tosca.nodes.Root, relationship: tosca.relationships.DependsOn, occurrences: [0, 1]}
  tosca.nodes.indigo.Container.Application.Docker.Chronos: *container
artifact_types:
  tosca.artifacts.Deployment.Image.Container.Docker: {derived_from: tosca.artifacts.Deployment.Image}
