"""Heat's own engine and client in this process, with SQLite and without a cloud.

The resources of Nova, Neutron and Zun keep their schemas, and create nothing. Import this module first.
"""

# Heat must be imported after eventlet has patched the standard library.
# ruff: noqa: E402
import eventlet

eventlet.monkey_patch()

import http.server
import itertools
import json
import logging
import tempfile
import threading
import time
import uuid
from pathlib import Path
from unittest import mock

from heat.common import context, messaging
from heat.db.sqlalchemy import api as database
from heat.db.sqlalchemy import models
from heat.engine import constraints, resource, resources, service
from heat.engine.resources.openstack.heat.wait_condition_handle import HeatWaitConditionHandle
from heatclient.common import template_utils
from oslo_config import cfg

SETTINGS = """
[DEFAULT]
transport_url = fake://
convergence_engine = false
deferred_auth_method = password
keystone_backend = heat.engine.clients.os.keystone.fake_keystoneclient.FakeKeystoneClient
[database]
connection = sqlite:///{directory}/heat.db
sqlite_synchronous = false
"""
CLOUD = ("OS::Nova::Server", "OS::Neutron::", "OS::Zun::")


class Failed(Exception):
    pass


class Heat:
    """`boot(address, user_data)` stands for a server. Servers send their signals to `host`."""

    def __init__(self, boot=None, host="127.0.0.1"):
        self.boot, self.created = boot, []
        logging.disable()
        self.directory = tempfile.TemporaryDirectory()
        with open(f"{self.directory.name}/heat.conf", "w") as file:
            file.write(SETTINGS.format(directory=self.directory.name))
        cfg.CONF(["--config-file", file.name], project="heat")
        messaging.setup()
        models.BASE.metadata.create_all(database.get_engine())
        self.engine = service.EngineService("localhost", "engine")
        self._replace_the_cloud(host)
        self.engine.start()

    @property
    def context(self):
        """Each request needs its own database session."""
        return context.RequestContext(
            username="user", password="none", project_id="project", roles=["admin", "member", "reader"], is_admin=True
        )

    def _replace_the_cloud(self, host):
        heat, addresses = self, (f"10.79.0.{n}" for n in itertools.count(1))

        def create(own):
            address = next(addresses) if own.type() == "OS::Neutron::Port" else None
            own.resource_id_set(address or str(uuid.uuid4()))
            heat.created.append((own.type(), dict(own.properties)))
            if own.type() == "OS::Nova::Server":
                user_data = own.get_software_config(own.properties["user_data"])
                eventlet.spawn(heat.boot, own.properties["networks"][0]["port"], user_data)

        def attribute(own, name):
            known = {"fixed_ips": [{"ip_address": own.resource_id}], "addresses": {"private": [{"addr": own.name}]}}
            return known.get(name, own.name)

        methods = {
            "handle_create": create,
            "check_create_complete": lambda *_: True,
            "translation_rules": lambda *_: [],
            "add_dependencies": resource.Resource.add_dependencies,
            "validate": resource.Resource.validate,
            "_resolve_attribute": attribute,
            "get_reference_id": lambda own: own.resource_id or own.name,
        }
        registry = resources.global_env()
        for name in registry.get_types():
            for method, replacement in methods.items() if name.startswith(CLOUD) else []:
                setattr(registry.get_resource_info(name).get_class(), method, replacement)

        class Signals(http.server.BaseHTTPRequestHandler):
            def do_POST(self):
                _, name, stack, handle, _ = self.path.split("/")
                identity = {"tenant": "project", "stack_name": name, "stack_id": stack, "path": ""}
                details = json.loads(self.rfile.read(int(self.headers["content-length"])))
                heat.engine.resource_signal(heat.context, identity, handle, details, sync_call=True)
                self.send_response(200)
                self.end_headers()

            def log_message(self, *_):
                pass

        server = http.server.HTTPServer((host, 0), Signals)
        threading.Thread(target=server.serve_forever, daemon=True).start()

        def signal_url(own):
            return f"http://{host}:{server.server_port}/{own.stack.name}/{own.stack.id}/{own.name}"

        mock.patch.object(HeatWaitConditionHandle, "_get_resource_endpoint", signal_url).start()
        mock.patch.object(resource.Resource, "is_service_available", lambda *_: (True, None)).start()
        mock.patch.object(constraints.BaseCustomConstraint, "validate", lambda *_, **__: True).start()

    def _request(self, path, environments, parameters):
        files, template = template_utils.get_template_contents(str(path))
        names = []
        more, _ = template_utils.process_multiple_environments_and_files(
            [str(it) for it in environments], env_list_tracker=names
        )
        files = {name: text.decode() if isinstance(text, bytes) else text for name, text in {**files, **more}.items()}
        request = {"template": template, "files": files, "environment_files": names or None}
        return {
            **request,
            "params": {"parameters": dict(parameters), "parameter_defaults": {}, "resource_registry": {}},
        }

    def validate(self, path, **parameters):
        """What `openstack orchestration template validate --show-nested` prints."""
        return self.engine.validate_template(self.context, show_nested=True, **self._request(path, [], parameters))

    def create(self, path, environments=(), parameters=()):
        """Creates a stack, and returns its outputs."""
        self.created.clear()
        try:
            request = self._request(path, environments, parameters)
            stack = self.engine.create_stack(self.context, f"s{uuid.uuid4().hex[:8]}", args={}, **request)
        except Exception as error:
            raise Failed(getattr(error, "exc_info", [0, error])[1]) from error
        while (shown := self.engine.show_stack(self.context, stack, False)[0])["stack_status"] in ("IN_PROGRESS", ""):
            time.sleep(0.05)
        outputs = self.engine.show_stack(self.context, stack)[0]["outputs"]
        errors = [it["output_error"] for it in outputs if "output_error" in it]
        if shown["stack_status"] != "COMPLETE" or errors:
            raise Failed(shown["stack_status_reason"], *errors)
        return {it["output_key"]: it["output_value"] for it in outputs}

    def create_cluster(self, **parameters):
        names = ["image", "master_flavor", "agent_flavor", "key_name", "external_network"]
        parameters = {**dict.fromkeys(names, "any"), "ssh_cidr": "10.79.0.0/24", **parameters}
        return self.create(Path(__file__).parents[3] / "packaging/heat/cluster.yaml", (), parameters)
