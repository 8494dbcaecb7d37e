"""Clients that common generators make from the .proto files and docs/openapi.json (docs/reference/rest.md).

The generated modules exist only while the tests run, so they are imported by name.
"""

import io
import json
import ssl
import sys
from collections.abc import Iterator
from importlib import import_module
from pathlib import Path
from typing import Any

import pytest

from cluster import PROBE, USER, Cluster, issue
from machine import PATIENCE_S, ROOT, TARGET, run, until

PROTOS = ROOT / "proto/proto"


@pytest.fixture(scope="module")
def generated(tmp_path_factory: pytest.TempPathFactory) -> Iterator[Path]:
    """A folder from which modules are imported."""
    folder = tmp_path_factory.mktemp("generated")
    with pytest.MonkeyPatch.context() as patch:
        patch.syspath_prepend(folder)
        # gRPC would stop and restart its threads for each program that the tests run.
        patch.setenv("GRPC_ENABLE_FORK_SUPPORT", "0")
        yield folder


@pytest.fixture(scope="module")
def grpc(generated: Path) -> Any:
    """The module `grpc`, after all .proto files were compiled."""
    outputs = (f"--python_out={generated}", f"--grpc_python_out={generated}")
    protoc = (sys.executable, "-m", "grpc_tools.protoc", "--fatal_warnings", f"-I{PROTOS}")
    run(*protoc, *outputs, *sorted(PROTOS.rglob("*.proto")))
    return import_module("grpc")


def proto(name: str) -> Any:
    return import_module(f"drover.v1.{name}")


def test_every_proto_file_gives_modules_that_load(grpc: Any) -> None:
    names = [file.stem for file in PROTOS.rglob("*.proto")]
    assert "controller" in names
    for name in names:
        assert proto(f"{name}_pb2").DESCRIPTOR.package == "drover.v1"
        proto(f"{name}_pb2_grpc")


def test_grpc_client_calls_with_a_certificate(grpc: Any, cluster: Cluster) -> None:
    tls = {key: Path(file).read_bytes() for key, file in issue(cluster.folder, "user", "robot").items()}
    credentials = grpc.ssl_channel_credentials(tls["ca"], tls["key"], tls["cert"])
    options = [("grpc.ssl_target_name_override", "controller.drover")]
    messages = proto("controller_pb2")
    with grpc.secure_channel(cluster.controllers[0], credentials, options) as channel:
        client = proto("controller_pb2_grpc").ControllerStub(channel)
        assert client.WhoAmI(proto("access_pb2").WhoAmIRequest(), PATIENCE_S).caller == "user/robot"
        members = client.GetCluster(messages.GetClusterRequest(), PATIENCE_S).members
        assert sorted(member.addr for member in members) == sorted(cluster.controllers)
        with pytest.raises(grpc.RpcError) as refused:
            client.StartVm(messages.StartVmRequest(name="none"), PATIENCE_S)
    assert refused.value.code() == grpc.StatusCode.NOT_FOUND
    assert dict(refused.value.trailing_metadata())["drover-code"] == "vm_not_found"


def test_grpc_client_calls_with_a_token(grpc: Any, cluster: Cluster) -> None:
    token = cluster.call("POST", "/tokens", {"user": USER, "roles": [{"role": "viewer"}]})["text"]
    credentials = grpc.composite_channel_credentials(
        grpc.ssl_channel_credentials(Path(cluster.certificate).read_bytes()),
        grpc.access_token_call_credentials(token),
    )
    with grpc.secure_channel(cluster.url.removeprefix("https://"), credentials) as channel:
        client = proto("controller_pb2_grpc").ControllerStub(channel)
        assert client.WhoAmI(proto("access_pb2").WhoAmIRequest(), PATIENCE_S).caller == f"user/{USER}"
        with pytest.raises(grpc.RpcError) as refused:
            client.GetBackup(proto("controller_pb2").GetBackupRequest(), PATIENCE_S)
    assert refused.value.code() == grpc.StatusCode.PERMISSION_DENIED
    assert dict(refused.value.trailing_metadata())["drover-code"] == "denied"


class Rest:
    """The generated REST client, with the token of USER."""

    def __init__(self, cluster: Cluster) -> None:
        self.models: Any = import_module("drover_client.models")
        self.types: Any = import_module("drover_client.types")
        self.client = import_module("drover_client").AuthenticatedClient(
            base_url=cluster.url,
            token=cluster.token,
            verify_ssl=ssl.create_default_context(cafile=cluster.certificate),
            timeout=PATIENCE_S,
        )

    def call(self, operation: str, *names: str, **arguments: Any) -> Any:
        """The parsed answer of an operation such as `vms.get_vm`."""
        return import_module(f"drover_client.api.{operation}").sync(*names, client=self.client, **arguments)


@pytest.fixture(scope="module")
def rest(generated: Path, hosts: None, cluster: Cluster) -> Iterator[Rest]:
    # The default hooks only format the code, and need ruff in PATH.
    config = generated / "config.json"
    # The generator knows no pictures.
    overrides = {"image/png": "application/octet-stream"}
    config.write_text(json.dumps({"post_hooks": [], "content_type_overrides": overrides}))
    generate = (sys.executable, "-m", "openapi_python_client", "generate", "--fail-on-warning")
    output = ("--meta", "none", "--output-path", str(generated / "drover_client"))
    run(*generate, "--config", config, "--path", ROOT / "docs/openapi.json", *output)
    opened = Rest(cluster)
    with opened.client:
        yield opened


def test_rest_client_creates_lists_changes_and_deletes_a_vm(rest: Rest) -> None:
    models = rest.models
    created = rest.call("vms.create_vm", body=models.NewVm(name="web", **PROBE))
    assert isinstance(created, models.VmView), created
    assert created.state is models.VmState.STOPPED

    (listed,) = rest.call("vms.list_vms", state=models.VmState.STOPPED, search="web", consistent=True).items
    assert isinstance(listed, models.VmView)
    assert listed.spec == created.spec

    rule = models.NewPlacementRule(kind=models.PlacementRuleKind.APART, name="db")
    change = models.VmChange(vcpus=2, priority=models.Priority.HIGH, placement_rules=[rule])
    spec = rest.call("vms.change_vm", "web", body=change).spec
    assert (spec.vcpus, spec.priority, spec.rules) == (2, models.Priority.HIGH, ["apart db"])

    assert isinstance(rest.call("vms.delete_vm", "web"), models.VmView)
    refusal = rest.call("vms.get_vm", "web")
    assert isinstance(refusal, models.Refusal)
    assert refusal.error.code == "vm_not_found"


def test_rest_client_uploads_the_image_that_ctl_would(rest: Rest, cluster: Cluster) -> None:
    probe = TARGET / "guest/probe"
    with probe.open("rb") as file:
        imported = rest.call("images.import_image", "uploaded", body=rest.types.File(file))
    assert [host.reason for host in imported.hosts] == [None] * 3
    again = cluster.ctl("image", "import", str(probe), "--name", "uploaded")
    assert [host["unchanged"] for host in again["hosts"]] == [True] * 3


def test_rest_client_and_ctl_read_each_others_backups(rest: Rest, cluster: Cluster, tmp_path: Path) -> None:
    # With a volume the cluster refuses the restore, which only a valid file gets to.
    until("the pool", lambda: cluster.ctl("volume", "create", "data", "--size", "1M"))
    of_rest, of_ctl = tmp_path / "of-rest", tmp_path / "of-ctl"
    of_rest.write_bytes(rest.call("cluster.get_backup").payload.read())
    with pytest.raises(ChildProcessError, match="cluster_in_use"):
        cluster.ctl("cluster", "restore", str(of_rest))
    cluster.ctl("cluster", "backup", str(of_ctl))
    refusal = rest.call("cluster.restore_cluster", body=rest.types.File(io.BytesIO(of_ctl.read_bytes())))
    assert refusal.error.code == "cluster_in_use"
