parameter_merge_strategies: {names: merge, tree: deep_merge}
parameters: {names: [x], tree: {d: {f: 2}}, number: 4}
parameter_defaults: {greeting: Hi, text: from defaults}
