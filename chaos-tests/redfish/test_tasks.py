"""The OEM actions, their tasks, and events."""

import json
from typing import Any

import pytest
import sushy

from machine import PATIENCE_S, until
from service import ROOT, Service, start_probe


@pytest.fixture(scope="module", autouse=True)
def vms(service: Service) -> None:
    for name in ("web", "db"):
        start_probe(service.cluster, name, f"team={name}")


def another_host(service: Service, vm: str) -> str:
    return "host2" if service.cluster.host_of(vm) == "host1" else "host1"


def test_a_migration_is_a_task_with_a_receipt(service: Service) -> None:
    target = another_host(service, "web")
    link = {"@odata.id": f"{ROOT}/Systems/host.{target}"}
    task = service.ended(service.begin("web", "Migrate", TargetHost=link))
    assert (task["TaskState"], task["PercentComplete"]) == ("Completed", 100)
    assert task["Oem"]["Drover"]["BlackoutMicroseconds"] > 0
    assert service.send("GET", task["TaskMonitor"]).status_code == 200
    assert service.get("Systems/web")["Links"]["HostingComputerSystem"] == link
    web = {"@odata.id": f"{ROOT}/Systems/web"}
    until("the host to list it", lambda: web in service.get(link["@odata.id"])["Links"]["VirtualMachines"])
    assert service.send("DELETE", task["TaskMonitor"]).status_code == 409


def test_a_migration_shows_progress_and_can_be_cancelled(service: Service) -> None:
    host = service.cluster.host_of("web")
    task = service.begin("web", "Migrate", BandwidthMiBPerSecond=1)
    until("progress", lambda: service.get(task)["PercentComplete"])
    monitor = service.get(task)["TaskMonitor"]
    assert service.send("GET", monitor).status_code == 202
    service.call("DELETE", monitor)
    assert service.get(task)["TaskState"] == "Cancelled"
    assert service.send("GET", monitor).status_code == 409
    assert service.cluster.host_of("web") == host


def test_sushy_waits_for_a_task(service: Service) -> None:
    client = sushy.Sushy(
        service.url + ROOT, username="ada", password=service.password, verify=service.certificate
    )
    task = service.begin("web", "Migrate", BandwidthMiBPerSecond=8)
    monitor = client.get_task_monitor(service.get(task)["TaskMonitor"])
    monitor.wait(PATIENCE_S)
    assert monitor.get_task().task_state == sushy.TaskState.COMPLETED
    assert client.get_event_service().service_enabled


def test_a_drain_and_its_restore_keep_their_outcomes(service: Service) -> None:
    host = service.cluster.host_of("web")
    drain = service.begin(f"host.{host}", "Drain", Reason="new disks")
    assert service.ended(drain)["TaskState"] == "Completed"
    assert service.get(f"Systems/host.{host}")["Oem"]["Drover"]["Reason"] == "new disks"
    moves = service.members(f"{drain}/SubTasks")
    assert "web" in [service.get(f"TaskService/Tasks/{move}")["Oem"]["Drover"]["Vm"] for move in moves]
    restore = service.begin(f"host.{host}", "Restore")
    assert service.ended(restore)["TaskState"] == "Completed"
    assert service.cluster.host_of("web") == host
    assert (service.get(drain)["TaskState"], service.members(f"{drain}/SubTasks")) == ("Completed", moves)
    assert service.send("GET", f"{restore}0").status_code == 404


def test_only_its_own_task_cancels_a_drain(service: Service) -> None:
    host = service.cluster.host_of("web")
    others = {"host1", "host2", "host3"} - {host}
    for other in others:
        service.cluster.call("POST", f"/hosts/{other}/cordon")
    first = service.begin(f"host.{host}", "Drain", OnStuck="Wait")
    until("the reason for which it waits", lambda: service.get(first)["Messages"])
    listed = [task for task in service.members("TaskService/Tasks") if host in task]
    assert listed == [first.rpartition("/")[2]]
    service.call("DELETE", first)
    second = service.begin(f"host.{host}", "Drain", OnStuck="Wait")
    assert service.send("DELETE", first).status_code == 409
    assert [service.get(task)["TaskState"] for task in (first, second)] == ["Cancelled", "Running"]
    service.call("DELETE", second)
    for each in (host, *others):
        restore = f"Systems/host.{each}/Actions/Oem/DroverComputerSystem.Restore"
        assert service.call("POST", restore).status_code == 204


def test_a_restore_can_be_cancelled(service: Service) -> None:
    host = service.cluster.host_of("web")
    service.ended(service.begin(f"host.{host}", "Drain"))
    # A VM that is migrating cannot return.
    elsewhere = service.begin("web", "Migrate", BandwidthMiBPerSecond=1)
    restore = service.begin(f"host.{host}", "Restore")
    service.call("DELETE", restore)
    service.call("DELETE", elsewhere)
    assert service.get(restore)["TaskState"] == "Cancelled"
    assert service.cluster.host_of("web") != host


def test_an_operation_is_a_task_and_can_be_cancelled(service: Service) -> None:
    operation = service.cluster.call("POST", "/operations", {"kind": "vm-creation", "vm": "new"})
    assert operation["id"] in service.members("TaskService/Tasks")
    task = service.get(f"TaskService/Tasks/{operation['id']}")
    assert (task["Name"], task["TaskState"]) == (operation["title"], "Running")
    assert service.send("GET", task["TaskMonitor"]).status_code == 202
    service.call("DELETE", task["TaskMonitor"])
    assert service.ended(task["@odata.id"])["TaskState"] == "Cancelled"
    assert service.cluster.call("GET", f"/operations/{operation['id']}")["state"] == "cancelled"
    assert service.send("DELETE", task["TaskMonitor"]).status_code == 409


def test_a_team_gets_only_its_own_events_and_resumes_after_the_last(service: Service) -> None:
    team = service.limited_to("operator:team=web")

    def first_event(**headers: str) -> tuple[str, Any]:
        with team.send(
            "GET", team.get("EventService")["ServerSentEventUri"], stream=True, headers=headers
        ) as sse:
            if not headers:
                for vm in ("db", "web"):
                    service.reset(vm, "ForceRestart")
            lines = (line for line in sse.iter_lines(chunk_size=1) if line.startswith(b"data:"))
            event = json.loads(next(lines)[5:])
            return event["Id"], event["Events"][0]

    number, event = first_event()
    assert event["OriginOfCondition"] == {"@odata.id": f"{ROOT}/Systems/web"}
    assert "vm.restarting" in event["Message"]
    later, event = first_event(**{"Last-Event-ID": number})
    assert (int(later) > int(number), event["OriginOfCondition"]["@odata.id"]) == (
        True,
        f"{ROOT}/Systems/web",
    )
    assert first_event(**{"Last-Event-ID": "99999999"})[1]["MessageId"].endswith(".EventBufferExceeded")
