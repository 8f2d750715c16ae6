# Required: the .deb, .rpm or .tar.gz of packaging/build.sh, as a file on the control node or as a URL.
allotment_package: ""
# For a URL, such as sha256:DIGEST.
allotment_package_checksum: ""

# The inventory's hosts that run masters. The first one creates the cluster, unless another has one.
allotment_masters: "{{ groups['allotment_masters'] | default([]) }}"
# The token of a cluster whose masters are not in the inventory.
allotment_token: ""

# The name or address at which the other machines reach this one.
allotment_name: "{{ inventory_hostname }}"
# The components of this machine. A later run adds components, and removes none.
allotment_roles: "{{ allotment_all_roles if inventory_hostname in allotment_masters else ['agent'] }}"
allotment_all_roles: [master, agent, services, batch, spark, pools, functions]
