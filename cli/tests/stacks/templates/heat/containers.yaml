heat_template_version: 2018-08-31
parameters:
  count: {type: number, default: 1}
resources:
  password:
    type: OS::Heat::RandomString
    properties: {length: 12, character_classes: [class: digits]}
  web:
    type: OS::Zun::Container
    properties: {image: "localhost:5000/library/nginx:1.27", cpu: 0.1, memory: 64, restart_policy: always}
  clients:
    type: OS::Heat::ResourceGroup
    properties:
      count: {get_param: count}
      resource_def:
        type: My::Client
        properties:
          index: "%index%"
          password: {get_attr: [password, value]}
          server: {get_attr: [web, addresses, private, 0, addr]}
outputs:
  password: {value: {get_attr: [password, value]}}
