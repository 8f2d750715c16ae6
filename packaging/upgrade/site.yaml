heat_template_version: 2018-08-31
description: The stack of the upgrade test

parameters:
  image: {type: string}
  seconds: {type: string, default: "90006"}

resources:
  sleeper:
    type: OS::Zun::Container
    properties:
      image: {get_param: image}
      command: {list_join: [" ", [/bin/sleep, {get_param: seconds}]]}
      cpu: 0.1
      memory: 32
      restart_policy: always
