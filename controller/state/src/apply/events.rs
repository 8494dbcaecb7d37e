//! Adds events.
//!
//! Below [`ID_COUNTER`], ids are event numbers (see `ids`), so an old log must add exactly the events that it added when it
//! was written. [`Tx::event`] therefore drops the newer kinds there, and a new kind needs no feature level of its own.

use drover_proto::text::Text;
use drover_proto::v1::{Event, Volume};

use super::{Effect, Tx};
use crate::levels::{AUDIT_VALUES, ID_COUNTER, TYPED_REASONS};
use crate::limits::EVENTS_MAX;
use crate::notifications::EventKind;
use crate::requests::subjects::debug_assert_filterable;
use crate::vms::uuid::uuid_of;

impl Tx<'_> {
    /// Adds an event, unless its kind is too new for the cluster's feature level.
    pub(super) fn event(&mut self, kind: EventKind, subject: String, message: impl Into<Text>) {
        if self.allows_event(kind.name()) {
            self.proposed_event(kind.name(), subject, message);
        }
    }

    /// Like [`Tx::event`], for a volume that is no longer in the state.
    pub(super) fn removed_volume_event(&mut self, kind: EventKind, volume: &Volume, message: String) {
        if self.allows_event(kind.name()) {
            let uuid = self.uuid_for_events(Some(volume));
            self.add_event(kind.name(), format!("volume/{}", volume.name), uuid, message);
        }
    }

    fn allows_event(&self, kind: &str) -> bool {
        self.state.feature_level >= ID_COUNTER || is_from_level_4(kind)
    }

    fn uuid_for_events(&self, volume: Option<&Volume>) -> String {
        volume
            .filter(|_| self.state.feature_level >= AUDIT_VALUES)
            .map_or_else(String::new, |volume| self.state.volume_uuid(volume))
    }

    /// Adds an event of any kind. Only for a kind that the command contains, because every version adds that event.
    pub(super) fn proposed_event(&mut self, kind: &str, subject: String, message: impl Into<Text>) {
        let volume = subject
            .strip_prefix("volume/")
            .and_then(|name| self.state.volume(name));
        let uuid = self.uuid_for_events(volume);
        self.add_event(kind, subject, uuid, message);
    }

    fn add_event(&mut self, kind: &str, subject: String, volume_uuid: String, message: impl Into<Text>) {
        debug_assert_filterable(&subject);
        let message: Text = message.into();
        let (message, mut details) = message.encode();
        if self.state.feature_level < TYPED_REASONS {
            details = Vec::new();
        }
        let vm = subject.strip_prefix("vm/").and_then(|name| self.state.vm(name));
        let event = Event {
            vm_uuid: vm.map_or("", uuid_of).to_owned(),
            volume_uuid,
            seq: self.state.next_event,
            time_ms: self.now_ms,
            kind: kind.to_owned(),
            subject,
            message,
            details,
        };
        self.state.next_event += 1;
        self.state.events.push(event.seq, event.clone(), EVENTS_MAX);
        self.effects.push(Effect::Event(event));
    }

    pub(super) fn vm_event(&mut self, kind: EventKind, vm: &str, message: impl Into<Text>) {
        self.event(kind, format!("vm/{vm}"), message);
    }

    pub(super) fn host_event(&mut self, kind: EventKind, host: &str, message: String) {
        self.event(kind, format!("host/{host}"), message);
    }

    pub(super) fn cluster_event(&mut self, kind: EventKind, message: String) {
        self.event(kind, format!("cluster/{}", self.state.cluster_id), message);
    }
}

/// Whether `apply` had this kind of event at feature level 4. Never change these lists.
fn is_from_level_4(kind: &str) -> bool {
    let (subject, what) = kind.split_once('.').unwrap_or_default();
    let known = match subject {
        "backup" => {
            "cluster_failed expired failed image_missing maintenance_failed policy_changed policy_created \
            policy_deleted policy_run problem problem_ended protected reading restored_with_damage \
            store_added store_changed store_failed store_recovered store_removed unprotected \
            untracked_blocks"
        }
        "ceph" => {
            "created disk_added disk_leaving disk_returning drain_unsafe drain_waits flags_left forgotten \
            gate_ignored monitor_added monitor_leaving monitor_returning permit_returned permit_taken"
        }
        "cluster" => {
            "authority clock_set clock_skew clock_skew_ended failover_paused failover_resumed \
            feature_level formed lease_changed policy publication quota recovered restore_confirmed \
            restored revocation_lifted revoked settings shutdown silence started stopped witnesses"
        }
        "controller" => "awaited joined joining link_lost link_restored settled",
        "firewall" => "changed created deleted",
        "host" => {
            "adopted bandwidth bmc bmc_mismatch bmc_mismatch_ended bmc_unusable bmc_usable changed \
            confirmed_off cordoned data_stuck down drain_aborted drain_failed draining empty ends_quorum \
            fencing healthy joined kept_data labels left_off left_on link_lost link_restored \
            not_switched_off not_switched_on outage outage_ended quarantined reachable rebooted \
            registered reinstalled released removed restored returned revoked switched_on switching_off \
            uncordoned unhealthy unreachable up vm_stays vm_stuck"
        }
        "migration" => "aborted committed done planned post_copy_wanted pre_copy preparing",
        "network" => "changed created deleted gateway",
        "notify" => "target_added target_changed target_removed",
        "operation" => "ended started",
        "pool" => "added removed",
        "snapshot" => "creating deleted deleting failed move_failed moved moving ready",
        "user" => "changed created deleted",
        "vm" => {
            "adopted attach attached availability boot_mode changed created delete deleted detach \
            detached disk_trouble evacuating failed failover firewall_differs held hung leased memory \
            nmi no_failover not_evacuated panicked paused pending placed renamed reset responsive \
            restart restarting restore restore_failed restored resumed running shutdown start \
            start_cancelled stop stopped unknown unresponsive waits"
        }
        "volume" => {
            "adopted backup_changed created data_kept deleted failed filled move_failed moved moving \
            renamed resize_failed resized resizing"
        }
        _ => return false,
    };
    known.split(' ').any(|one| one == what)
}
