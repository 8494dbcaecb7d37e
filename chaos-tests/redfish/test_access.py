"""Users, roles, label scopes, conditions and malformed requests."""

import itertools
from concurrent.futures import ThreadPoolExecutor
from dataclasses import replace

import pytest

from cluster import PASSWORD, PROBE
from machine import until
from service import ROOT, Service

ACCOUNTS = "AccountService/Accounts"
ONCE = {"Boot": {"BootSourceOverrideEnabled": "Once", "BootSourceOverrideTarget": "Cd"}}


@pytest.fixture(scope="module", autouse=True)
def vms(service: Service) -> None:
    service.cluster.call("POST", "/vms", {"name": "web", "boot": "bios", "labels": ["team=web"]})
    service.cluster.call("POST", "/vms", {"name": "secret", "start": True, **PROBE})
    service.cluster.host_of("secret")
    service.ended(service.begin("secret", "Migrate"))


def links(value: object) -> set[str]:
    if isinstance(value, dict):
        own = {value[key] for key in ("@odata.id", "target") if key in value}
        return own.union(*map(links, value.values()))
    return set().union(*map(links, value)) if isinstance(value, list) else set()


def crawl(service: Service) -> dict[str, str]:
    """The answer to GET of each link and action that can be reached from the service root."""
    found, due = {}, {f"{ROOT}/"}
    while due:
        path = due.pop()
        answer = service.send("GET", path)
        assert answer.status_code == (405 if "/Actions/" in path else 200), path
        found[path] = answer.text
        due |= links(answer.json()) - found.keys()
    return found


def test_a_team_sees_and_changes_only_its_own_vm(service: Service) -> None:
    team = service.limited_to("operator:team=web")
    seen = crawl(team)
    assert team.members("Systems") == ["web"]
    assert not [path for path, text in seen.items() if "secret" in text or "host." in text]
    hidden = [path for path in crawl(service) if "secret" in path or "host." in path or "/Tasks/" in path]
    assert len(hidden) > 20
    for path in hidden:
        body = (
            {"ResetType": "ForceOff"} if "Reset" in path else {"Image": "a.iso"} if "Insert" in path else {}
        )
        answer = team.send("POST" if "/Actions/" in path else "GET", path, body)
        assert answer.status_code in (403, 404), path
    assert service.power("secret") == "On"


def test_roles_are_those_of_rest(service: Service) -> None:
    always = {"Boot": ONCE["Boot"] | {"BootSourceOverrideEnabled": "Continuous"}}
    for role, expected in (("viewer", [403, 403]), ("vm-user", [200, 403]), ("operator", [200, 200])):
        user = service.limited_to(role)
        assert [user.send("PATCH", "Systems/web", body).status_code for body in (ONCE, always)] == expected
        assert user.send("PATCH", f"{ACCOUNTS}/ada", {"RoleId": "Administrator"}).status_code == 403


def test_an_etag_changes_with_the_power_state_and_guards_the_boot_override(service: Service) -> None:
    def etag(vm: str) -> str:
        return service.call("GET", f"Systems/{vm}").headers["ETag"]

    running = {"If-None-Match": etag("secret")}
    assert service.send("GET", "Systems/secret", headers=running).status_code == 304
    service.reset("secret", "ForceOff")
    until("a new ETag", lambda: service.send("GET", "Systems/secret", headers=running).status_code == 200)
    service.call("PATCH", "Systems/web", {"Boot": {"BootSourceOverrideEnabled": "Disabled"}})
    read = {"If-Match": f"W/{etag('web')}"}
    assert [service.send("PATCH", "Systems/web", ONCE, headers=read).status_code for _ in range(2)] == [
        200,
        412,
    ]


def test_a_new_role_keeps_the_label_and_a_new_password_ends_the_old_one(service: Service) -> None:
    service.cluster.ctl(
        "user", "create", "bob", "--role", "viewer:team=web", "--password-file", "-", stdin=PASSWORD
    )
    bob = replace(service, user="bob")
    for _ in range(5):
        assert bob.members(ACCOUNTS) == ["bob"]
    assert len(bob.members("SessionService/Sessions")) == 1
    for refused in ({"RoleId": "NoAccess"}, {"Password": ""}):
        assert service.send("PATCH", f"{ACCOUNTS}/bob", refused).status_code == 400
    changed = service.call("PATCH", f"{ACCOUNTS}/bob", {"RoleId": "Operator", "Password": "another long one"})
    assert changed.json()["Description"] == "operator of VMs with team=web"
    until("the old password to be refused", lambda: bob.send("GET", "Managers").status_code == 401)
    assert replace(bob, password="another long one").members("Systems") == ["web"]


def test_disabling_an_account_names_the_sessions_that_stop_working(service: Service) -> None:
    service.cluster.ctl("user", "create", "cy", "--role", "viewer", "--password-file", "-", stdin=PASSWORD)
    service.call("POST", "SessionService/Sessions", {"UserName": "cy", "Password": PASSWORD})
    changed = service.call("PATCH", f"{ACCOUNTS}/cy", {"Enabled": False}).json()
    (message,) = changed["@Message.ExtendedInfo"]
    assert message["Message"].startswith("These tokens and sessions stop working.")
    assert "(token/" in message["Message"]
    assert "@Message.ExtendedInfo" not in service.get(f"{ACCOUNTS}/cy")


def test_a_session_of_a_token_has_its_roles_and_ends_with_it(service: Service) -> None:
    token = service.limited_to("viewer:team=web").password
    login = service.call("POST", "SessionService/Sessions", {"UserName": "ada", "Password": token})
    session = {"auth": None, "headers": {"X-Auth-Token": login.headers["X-Auth-Token"]}}
    assert service.send("GET", "Systems/secret", **session).status_code == 404
    assert service.send("DELETE", login.headers["Location"], **session).status_code == 204
    assert replace(service, password=token).members("Systems") == ["web"]
    service.cluster.call("DELETE", f"/tokens/{login.json()['Id']}")
    assert service.send("GET", "Systems/web", **session).status_code == 401


def test_concurrent_log_ins_do_not_count_as_failures(service: Service) -> None:
    login = {"UserName": service.user, "Password": service.password}
    with ThreadPoolExecutor(16) as pool:
        answers = pool.map(lambda _: service.send("POST", "SessionService/Sessions", login), range(16))
        assert {answer.status_code for answer in answers} == {201}


def test_another_web_page_cannot_use_remembered_credentials(service: Service) -> None:
    drain = "Systems/host.host1/Actions/Oem/DroverComputerSystem.Drain"
    assert service.send("POST", drain, headers={"Origin": "https://other.example"}).status_code == 403


def test_malformed_requests_get_a_client_error_of_the_registry(service: Service) -> None:
    admin = service.limited_to("admin")
    actions = [path for path in crawl(admin) if "/Actions/" in path and ("/web/" in path or "host1" in path)]
    odd = [
        "Systems/%ff%00",
        "Systems/host.",
        "Systems/" + "x" * 5000,
        "/redfish/v2",
        "TaskService/Tasks/drain.a.b",
    ]
    paths = [*actions, *odd, "Systems/web", "SessionService/Sessions", ACCOUNTS, f"{ACCOUNTS}/ada"]
    fields = ["ResetType", "Image", "TargetHost", "DeadlineSeconds", "Boot", "UserName", "RoleId"]
    bodies = [b"{", b"[]", b"\xff", b"[" * 9000, b" " * 99999, b'{"Boot": {"Unknown": 1}}']
    bodies += [b'{"%s": %s}' % (field.encode(), value) for field in fields for value in (b"-1", b"[{}]")]
    for path, body in itertools.product(paths, bodies):
        method = "PATCH" if path in ("Systems/web", f"{ACCOUNTS}/ada") else "POST"
        answer = admin.send(method, path, data=body, headers={"Content-Type": "application/json"})
        assert 400 <= answer.status_code < 500, (path, body[:40], answer.text)
        assert answer.json()["error"]["@Message.ExtendedInfo"][0]["MessageId"].startswith("Base.1.")


def test_guessed_passwords_are_limited(service: Service) -> None:
    guesses = (replace(service, password=f"guess {number}").send("GET", "Managers") for number in range(8))
    assert [answer.status_code for answer in guesses][-1] == 429
