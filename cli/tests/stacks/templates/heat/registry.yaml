resource_registry: {My::Child: Other::Child, Other::Child: child.yaml}
