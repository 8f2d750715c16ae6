parameter_merge_strategies: {names: merge, tree: deep_merge}
parameters: {size: large, names: [p], tree: {a: [0, {b: 1}], d: {e: 1}}}
resource_registry: {My::Child: child.yaml}
