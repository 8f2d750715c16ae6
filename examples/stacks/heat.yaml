heat_template_version: 2018-08-31
description: Redis with a generated password, and clients that count in it.

parameters:
  clients:
    type: number
    default: 2
    constraints: [range: {min: 0, max: 10}]

resources:
  password:
    type: OS::Heat::RandomString

  redis:
    type: OS::Zun::Container
    properties:
      image: redis:7
      command: sh -c 'exec redis-server --requirepass "$PASSWORD"'
      environment: {PASSWORD: {get_attr: [password, value]}}
      cpu: 0.2
      memory: 128
      restart_policy: always

  counters:
    type: OS::Heat::ResourceGroup
    properties:
      count: {get_param: clients}
      resource_def:
        type: OS::Zun::Container
        properties:
          image: redis:7
          command: sh -c 'exec redis-cli -h "$HOST" -r -1 -i 1 incr client-%index%'
          environment:
            HOST: {get_attr: [redis, addresses, private, 0, addr]}
            REDISCLI_AUTH: {get_attr: [password, value]}
          cpu: 0.1
          memory: 32
          restart_policy: always

outputs:
  password:
    value: {get_attr: [password, value]}
