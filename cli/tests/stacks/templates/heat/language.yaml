heat_template_version: wallaby
parameters:
  text: {type: string, default: a b}
  word: {type: string, default: yes}
  number: {type: number, default: 2, constraints: [range: {min: 1, max: 10}, modulo: {step: 2, offset: 0}]}
  ratio: {type: number, default: 0.5}
  flag: {type: boolean, default: off}
  names: {type: comma_delimited_list, default: "x, y,z", constraints: [length: {max: 3}]}
  tree: {type: json, default: {a: [1, {b: é}], c: null}}
  size: {type: string, default: small, constraints: [allowed_values: [small, large]]}
  code: {type: string, default: ab1, constraints: [allowed_pattern: "[a-z]+[0-9]", length: {min: 3}]}
conditions:
  is_large: {equals: [get_param: size, large]}
  is_set: {get_param: flag}
  either: {or: [is_large, is_set]}
  neither: {and: [not: is_large, not: {get_param: flag}]}
  has_x: {contains: [x, get_param: names]}
resources:
  value: {type: OS::Heat::Value, properties: {value: {get_param: [tree, a]}}}
  typed: {type: OS::Heat::Value, properties: {type: number, value: "7"}}
  optional: {type: OS::Heat::Value, condition: either, properties: {value: present}}
  nothing: {type: OS::Heat::None, properties: {any: thing}}
  child:
    type: child.yaml
    metadata: {note: from the parent}
    properties: {name: {get_param: text}, items: {get_param: names}}
  mapped: {type: My::Child, properties: {name: mapped}}
  group:
    type: OS::Heat::ResourceGroup
    properties:
      count: {get_param: number}
      index_var: __i__
      resource_def: {type: child.yaml, properties: {name: member-__i__, items: [__i__, k]}}
outputs:
  parameters: {value: [get_param: text, get_param: word, get_param: number, get_param: ratio, get_param: flag, get_param: names, get_param: tree]}
  paths: {value: [get_param: [tree, a, 1, b], get_param: [tree, missing], get_param: [names, 0], get_param: [tree, c]]}
  scalars: {value: [yes, "no", 0x1f, 010, 1_000, 1.50, ~, 2020-01-02, 1e3]}
  conditions: {value: [if: [is_large, 1, 0], if: [either, 1, 0], if: [neither, 1, 0], if: [has_x, 1, 0], if: [{not: is_set}, 1, 0]]}
  omitted: {value: {list: [a, if: [is_large, b], c], key: {if: [is_large, d]}}}
  conditional: {condition: either, value: {get_attr: [optional, value]}}
  attributes: {value: [get_attr: [value, value], get_attr: [value, value, 1, b], get_attr: [value, value, 9], get_attr: [typed, value], get_attr: [nothing, any]]}
  child: {value: [get_attr: [child, greeting], get_attr: [child, items], get_attr: [mapped, greeting], get_attr: [child, note]]}
  all_attributes: {value: {get_attr: [mapped]}}
  group: {value: [get_attr: [group, greeting], get_attr: [group, resource.1.items], get_attr: [group, attributes, greeting], get_attr: [group, items, 0]]}
  file: {value: {get_file: text.txt}}
  list_join: {value: [list_join: [", ", [a, b], [c], null], list_join: ["-", [get_param: tree, [1, 2], null, ""]]]}
  str_replace:
    value:
      str_replace:
        template: $a $ab $abc $n $f $l $none
        params: {$a: $ab, $ab: 2, $n: {get_param: ratio}, $f: {get_param: flag}, $l: {get_param: tree}, $none: null}
  strict: {value: [str_replace_strict: {template: a b, params: {a: ""}}, str_replace_vstrict: {template: a b, params: {b: 0}}]}
  str_split: {value: [str_split: [",", "a,,b"], str_split: [" ", get_param: text, 0], str_split: [",", "a,b", -1]]}
  digest: {value: [digest: [md5, é], digest: [sha1, a], digest: [sha256, get_param: text], digest: [SHA512, ""]]}
  repeat: {value: {repeat: {for_each: {<%n%>: {get_param: names}, <%p%>: ["80", "443"]}, template: {<%n%>: [<%p%>, 1, <%n%>:<%p%>]}}}}
  zipped: {value: {repeat: {permutations: false, for_each: {A: [a, b], B: [c, d]}, template: A-B}}}
  keys: {value: {repeat: {for_each: {K: {only: 1}}, template: K}}}
  map_merge: {value: {map_merge: [{a: 1, b: {c: 2}}, null, {b: {d: 3}}, get_param: tree]}}
  map_replace: {value: {map_replace: [{a: x, b: y, c: [x]}, {keys: {a: A}, values: {x: 1}}]}}
  lists: {value: [list_concat: [[1, 2], null, [2, [3]]], list_concat_unique: [[a, b], [b, c]], filter: [[b, 1], [a, b, 1, "1"]]]}
  contains: {value: [contains: [a, [a]], contains: [1, ["1"]], contains: [b, abc]]}
  make_url:
    value:
      - make_url: {scheme: https, username: a@b, password: "p:/ é", host: "::1", port: 8443, path: a b/c, query: {k: v w&/, n: 1}, fragment: "x y"}
      - make_url: {host: example.org}
      - make_url: {scheme: file, path: /a}
