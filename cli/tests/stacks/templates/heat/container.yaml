heat_template_version: 2018-08-31
parameters:
  index: {type: string}
  password: {type: string, hidden: true}
  server: {type: string}
resources:
  main:
    type: OS::Zun::Container
    properties:
      image: localhost:5000/library/nginx:1.27
      cpu: 0.1
      memory: 64
      environment: {PASSWORD: {get_param: password}}
      command:
        str_replace:
          template: sh -c 'echo INDEX has $PASSWORD; until wget -qO- http://SERVER/; do sleep 0.2; done; exec sleep 600'
          params: {INDEX: {get_param: index}, SERVER: {get_param: server}}
