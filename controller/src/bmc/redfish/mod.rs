//! The part of DMTF Redfish that switches a machine off: the system, its power state, the action `ComputerSystem.Reset`,
//! and the role of the account.

mod client;
mod history;

use std::collections::BTreeMap;
use std::sync::Arc;
use std::time::Duration;

use axum::http::Method;
use drover_proto::ApiError;
use drover_proto::v1::{BmcLogin, BmcSystem, HardwareId};
use drover_state::limits::HOSTS_MAX;
use parking_lot::Mutex;
use serde_json::{Value, json};
use tokio::runtime::Handle;
use tokio::sync::OnceCell;
use tokio::time::timeout;

use self::client::Client;
use self::history::History;
use super::driver::{Bmc, BmcError, Bmcs, Power, Reset};

const SYSTEMS: &str = "/redfish/v1/Systems";
const ACCOUNTS: &str = "/redfish/v1/AccountService/Accounts";
const ROLES: &str = "/redfish/v1/AccountService/Roles";
/// The privilege that a reset needs.
const RESET_PRIVILEGE: &str = "ConfigureComponents";
/// BMCs have up to 16 accounts.
const ACCOUNTS_MAX: usize = 16;
/// Timeout of the role lookup. On expiry the role is treated as unknown, because a slow BMC can still switch the power.
const ROLE_TIMEOUT: Duration = Duration::from_secs(10);

/// Reaches BMCs by Redfish.
#[derive(Default)]
pub struct RedfishBmcs {
    /// For each host, the credentials that were last used.
    accounts: Mutex<BTreeMap<String, Account>>,
}

#[derive(Default)]
struct Account {
    url: String,
    login: BmcLogin,
    history: Arc<Mutex<History>>,
}

impl Bmcs for RedfishBmcs {
    fn open(&self, url: &str, login: &BmcLogin) -> Result<Box<dyn Bmc>, ApiError> {
        let mut client = Client::new(url, &login.user, &login.password, &login.certificate)?;
        let mut accounts = self.accounts.lock();
        if accounts.len() > HOSTS_MAX {
            // Some of these hosts have been removed.
            accounts.clear();
        }
        let account = accounts.entry(login.host.clone()).or_default();
        if account.url != url || account.login != *login {
            *account = Account {
                url: url.to_owned(),
                login: login.clone(),
                history: Arc::default(),
            };
        }
        client.history = Arc::clone(&account.history);
        Ok(Box::new(Redfish::with_client(client)))
    }
}

/// The BMC of one machine.
pub struct Redfish {
    client: Arc<Client>,
    /// The path of the system, once known.
    path: OnceCell<String>,
    /// The last reading. It saves the next command or check a request.
    last: Mutex<Option<System>>,
}

#[derive(Clone)]
struct System {
    identity: BmcSystem,
    power: Power,
    /// The path of the `ComputerSystem.Reset` action.
    reset: String,
    /// False if the BMC lists its kinds of reset without `ForceOff`.
    may_force_off: bool,
}

fn links(collection: &Value) -> impl Iterator<Item = &str> {
    let members = collection["Members"].as_array().into_iter().flatten();
    members.filter_map(|member| member["@odata.id"].as_str())
}

/// Whether `list` is a JSON array that does not contain `word`.
fn lacks(list: &Value, word: &str) -> bool {
    list.as_array()
        .is_some_and(|words| words.iter().all(|other| other != word))
}

impl Redfish {
    /// A client for the BMC at `url`: `https://ADDRESS` with `certificate` (its own or its CA's, PEM), or
    /// `http://ADDRESS`.
    ///
    /// # Errors
    /// `invalid_argument`: the URL or the certificate is invalid.
    pub fn new(url: &str, user: &str, password: &str, certificate: &str) -> Result<Self, ApiError> {
        Client::new(url, user, password, certificate).map(Self::with_client)
    }

    fn with_client(client: Client) -> Self {
        let path = Some(client.url.path()).filter(|path| *path != "/");
        Self {
            path: OnceCell::new_with(path.map(str::to_owned)),
            last: Mutex::new(None),
            client: Arc::new(client),
        }
    }

    async fn get(&self, path: &str) -> Result<Value, BmcError> {
        self.client.call(Method::GET, path, None).await
    }

    /// Finds the path of the machine's system.
    async fn find(&self) -> Result<String, BmcError> {
        let systems = self.get(SYSTEMS).await?;
        let problem = match links(&systems).collect::<Vec<_>>()[..] {
            [only] => return Ok(only.to_owned()),
            [] => format!("lists no system at {SYSTEMS}"),
            [first, ..] => format!(
                "has {} systems: add the path of this host's system to the URL, such as {}",
                links(&systems).count(),
                client::printable(first)
            ),
        };
        Err(self.client.error(&problem))
    }

    async fn system(&self) -> Result<System, BmcError> {
        let path = self.path.get_or_try_init(|| self.find()).await?;
        let system = self.get(path).await?;
        let lacking = |what| {
            self.client
                .error(&format!("has no {what} at {}", client::printable(path)))
        };
        let power = match system["PowerState"]
            .as_str()
            .ok_or_else(|| lacking("power state"))?
        {
            "Off" => Power::Off,
            word => Power::Other(word.chars().take(40).collect()),
        };
        let action = &system["Actions"]["#ComputerSystem.Reset"];
        let text = |key: &str| client::printable(system[key].as_str().unwrap_or_default());
        Ok(System {
            identity: BmcSystem {
                // Prefer the BMC's own spelling, because a system may have several paths.
                path: client::printable(system["@odata.id"].as_str().unwrap_or(path)),
                hardware_id: Some(HardwareId {
                    uuid: text("UUID"),
                    serials: vec![text("SerialNumber")],
                }),
            },
            power,
            reset: action["target"]
                .as_str()
                .ok_or_else(|| lacking("reset action"))?
                .to_owned(),
            may_force_off: !lacks(&action["ResetType@Redfish.AllowableValues"], "ForceOff"),
        })
    }

    async fn last_system(&self) -> Result<System, BmcError> {
        let last = self.last.lock().take();
        match last {
            Some(system) => Ok(system),
            None => self.system().await,
        }
    }

    /// The account's role, if that role is not allowed to reset the system. Directory service accounts are not listed.
    async fn insufficient_role(&self) -> Option<String> {
        let accounts = self.get(ACCOUNTS).await.ok()?;
        for link in links(&accounts).take(ACCOUNTS_MAX) {
            let account = match self.get(link).await {
                Ok(account) => account,
                Err(BmcError::LoginRejected(_)) => return None,
                // Skip unreadable accounts, because most BMC users may read only their own account.
                Err(_) => continue,
            };
            if account["UserName"] != self.client.user.as_str() {
                continue;
            }
            let name = account["RoleId"].as_str()?;
            let link = account["Links"]["Role"]["@odata.id"].as_str();
            let role = self
                .get(&link.map_or_else(|| format!("{ROLES}/{name}"), str::to_owned))
                .await;
            let is_insufficient = role.map_or(name == "ReadOnly", |role| {
                // Lenovo grants power control through an OEM privilege.
                let mut of_vendor = role["OemPrivileges"].as_array().into_iter().flatten();
                lacks(&role["AssignedPrivileges"], RESET_PRIVILEGE)
                    && (name == "ReadOnly" || of_vendor.all(|privilege| privilege == "ReadOnly"))
            });
            return is_insufficient.then(|| client::printable(name));
        }
        None
    }
}

#[tonic::async_trait]
impl Bmc for Redfish {
    async fn power(&self) -> Result<Power, BmcError> {
        Ok(self.system().await?.power)
    }

    async fn read(&self) -> Result<(Power, Option<BmcSystem>), BmcError> {
        let system = self.system().await?;
        *self.last.lock() = Some(system.clone());
        Ok((system.power, Some(system.identity)))
    }

    async fn reset(&self, to: Reset) -> Result<(), BmcError> {
        let reset_type = match to {
            Reset::ForceOff => "ForceOff",
            Reset::On => "On",
        };
        // Only a rejection of the reset request itself may be reported as `Refused`.
        let system = self.last_system().await.map_err(|error| match error {
            BmcError::Refused(message) => BmcError::Other(message),
            other => other,
        })?;
        let order = json!({ "ResetType": reset_type });
        self.client
            .call(Method::POST, &system.reset, Some(&order))
            .await
            .map(drop)
    }

    async fn check(&self) -> Result<Power, BmcError> {
        let system = self.last_system().await?;
        // Require `ForceOff` only if the machine is not off, because some BMCs list only currently applicable resets.
        if system.power != Power::Off && !system.may_force_off {
            return Err(self.client.error("does not offer the reset ForceOff"));
        }
        let Ok(Some(role)) = timeout(ROLE_TIMEOUT, self.insufficient_role()).await else {
            return Ok(system.power);
        };
        Err(self.client.error(&format!(
            "gives the user {:?} the role {role}, which may not switch the power: use an account with the role Operator",
            self.client.user
        )))
    }
}

/// Logs out, because a BMC allows only a few sessions.
impl Drop for Redfish {
    fn drop(&mut self) {
        if let Ok(runtime) = Handle::try_current() {
            let client = self.client.clone();
            runtime.spawn(async move { client.log_out().await });
        }
    }
}

#[cfg(test)]
mod tests;
