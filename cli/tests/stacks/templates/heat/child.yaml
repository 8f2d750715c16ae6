heat_template_version: 2016-10-14
parameters:
  name: {type: string}
  items: {type: comma_delimited_list, default: []}
  greeting: {type: string, default: Hello}
outputs:
  greeting: {value: {list_join: [" ", [get_param: greeting, get_param: name]]}}
  items: {value: {get_param: items}}
  note: {value: {resource_facade: metadata}}
