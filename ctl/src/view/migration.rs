//! Migrations: the table, and one with its receipt.

use drover_views::units::{bytes, micros, millis};
use drover_views::{EncodingView, MigrationView, PostCopyView, ReceiptView};

use super::cell::dash;
use crate::output::{Detailed, Tabular};
use crate::units::instant;

/// What the phase after the hand-over cost.
fn post_copy_line(post_copy: &PostCopyView) -> String {
    format!(
        "{} pages in {}; {} page faults, {} on average, {} at most",
        post_copy.pages,
        micros(post_copy.duration_us),
        post_copy.faults,
        micros(post_copy.fault_mean_us),
        micros(post_copy.fault_longest_us)
    )
}

/// A rate of a progress report, in which 0 means that it was not measured yet.
fn rate(bytes_per_s: u64) -> String {
    match bytes_per_s {
        0 => dash(None),
        _ => format!("{}/s", bytes(bytes_per_s)),
    }
}

fn throttle(percent: u32) -> String {
    match percent {
        0 => "none".to_owned(),
        percent => format!("{percent} % of each vCPU's time"),
    }
}

/// What was done to make pages smaller.
fn encoding(encoding: &EncodingView) -> String {
    let forms: Vec<_> = [
        ("by lz4", encoding.lz4_pages),
        ("by zstd", encoding.zstd_pages),
        ("as deltas", encoding.delta_pages),
    ]
    .into_iter()
    .filter(|(_, pages)| *pages > 0)
    .map(|(form, pages)| format!("{pages} pages {form}"))
    .collect();
    if forms.is_empty() {
        return "none".to_owned();
    }
    format!(
        "{}: {} instead of {}",
        forms.join(", "),
        bytes(encoding.sent_bytes),
        bytes(encoding.content_bytes)
    )
}

/// What carried the pages. A receipt of an older VMM does not tell their number.
fn streams(receipt: &ReceiptView) -> String {
    let secrecy = if receipt.plaintext {
        "unencrypted"
    } else {
        "encrypted"
    };
    match receipt.streams {
        0 => secrecy.to_owned(),
        count => format!("{count}, {secrecy}"),
    }
}

impl Tabular for MigrationView {
    const HEAD: &'static [&'static str] = &[
        "ID", "VM", "FROM", "TO", "PHASE", "BLACKOUT", "TOTAL", "SENT", "ROUNDS", "STARTED",
    ];

    fn id(&self) -> &str {
        &self.id
    }

    fn row(&self) -> Vec<String> {
        let receipt = self.receipt.as_ref();
        let sent = receipt
            .map(|r| r.bytes)
            .or(self.progress.as_ref().map(|p| p.bytes_sent));
        let rounds = receipt
            .map(|r| r.rounds)
            .or(self.progress.as_ref().map(|p| p.round));
        let phase = match &self.reason {
            Some(reason) => format!("{} [{}]", self.phase, reason.code),
            None => self.phase.to_string(),
        };
        vec![
            self.id.clone(),
            self.vm.clone(),
            self.from.clone(),
            self.to.clone(),
            phase,
            dash(receipt.map(|r| micros(r.blackout_us.total)).as_deref()),
            dash(receipt.map(|r| millis(r.total_ms)).as_deref()),
            dash(sent.map(bytes).as_deref()),
            dash(rounds.map(|n| n.to_string()).as_deref()),
            instant(self.created_ms),
        ]
    }
}

impl Detailed for MigrationView {
    fn fields(&self) -> Vec<(&'static str, String)> {
        let mut fields = vec![
            ("migration", self.id.clone()),
            ("vm", self.vm.clone()),
            ("from", self.from.clone()),
            ("to", self.to.clone()),
            ("phase", self.phase.to_string()),
        ];
        if let Some(ended_in) = self.ended_in {
            fields.push(("ended in", ended_in.to_string()));
        }
        if let Some(reason) = &self.reason {
            fields.push(("reason", reason.line()));
        }
        if let Some(progress) = &self.progress {
            let copied = |done, total| ("disks copied", format!("{} of {}", bytes(done), bytes(total)));
            fields.extend(
                progress
                    .disks
                    .map(|disks| copied(disks.bytes_done, disks.bytes_total)),
            );
            fields.extend([
                ("round", progress.round.to_string()),
                ("sent", bytes(progress.bytes_sent)),
                (
                    "remaining",
                    format!(
                        "{} of {}",
                        bytes(progress.bytes_remaining),
                        bytes(progress.bytes_total)
                    ),
                ),
                ("guest writes", rate(progress.dirty_bytes_per_s)),
                ("bandwidth", rate(progress.bandwidth_bytes_per_s)),
                ("throttle", throttle(progress.throttle_percent)),
                ("ETA", dash(progress.eta_ms.map(millis).as_deref())),
            ]);
            let lost = |ms| format!("lost {} ago; waiting for the source to connect again", millis(ms));
            fields.extend(progress.link_lost_ms.map(|ms| ("link", lost(ms))));
            let streams = progress.by_stream.iter();
            fields
                .extend(streams.map(|stream| ("  stream", format!("{}: {}", stream.number, stream.line()))));
        }
        for disk in &self.disks {
            let mut way = format!("{}: pool {} -> {}", disk.volume, disk.from_pool, disk.to_pool);
            way.extend(disk.copy.iter().map(|copy| format!(", copied as {copy}")));
            fields.push(("disk", way));
        }
        if let Some(receipt) = &self.receipt {
            if let Some(disks) = receipt.disks {
                let sent = format!(
                    "{} before compression, in {}",
                    bytes(disks.bytes),
                    millis(disks.copy_ms)
                );
                fields.push(("disks sent", sent));
            }
            let blackout = &receipt.blackout_us;
            fields.extend([
                ("total", millis(receipt.total_ms)),
                (
                    "sent",
                    format!("{} in {} rounds", bytes(receipt.bytes), receipt.rounds),
                ),
                (
                    "pages",
                    format!("{}, plus {} zero pages", receipt.pages, receipt.zero_pages),
                ),
                (
                    "compression",
                    receipt
                        .encoding
                        .as_ref()
                        .map_or_else(|| "none".to_owned(), encoding),
                ),
                ("dirty tracking", receipt.tracker.clone()),
                ("streams", streams(receipt)),
                ("round trip", dash(receipt.round_trip_us.map(micros).as_deref())),
                ("throttle", throttle(receipt.throttle_percent)),
                ("blackout", micros(blackout.total)),
                ("  pause", micros(blackout.pause)),
                ("    disks", micros(blackout.flush)),
                ("  last pages", micros(blackout.last_pages)),
                ("  state", micros(blackout.state)),
                ("  commit", micros(blackout.commit)),
            ]);
            if let Some(parts) = blackout.commit_parts {
                fields.extend([
                    ("    queue", micros(parts.queue)),
                    ("    log", micros(parts.log)),
                    ("      leader sync", micros(parts.leader_sync)),
                    ("    delivery", micros(parts.delivery)),
                ]);
            }
            fields.push(("  resume", micros(blackout.resume)));
            if let Some(post_copy) = &receipt.post_copy {
                fields.push(("post-copy", post_copy_line(post_copy)));
            }
            if let Some(why) = &receipt.post_copy_unavailable {
                fields.push(("post-copy", format!("not possible: {why}")));
            }
        }
        if let Some(forecast) = &self.forecast {
            fields.push(("expected", forecast.line()));
        }
        fields.push(("started", instant(self.created_ms)));
        fields.push(("changed", instant(self.changed_ms)));
        fields
    }
}

#[cfg(test)]
mod tests {
    use drover_proto::v1;

    use super::*;

    fn done() -> v1::Migration {
        v1::Migration {
            id: "m1".to_owned(),
            vm: "vm1".to_owned(),
            from: "host1".to_owned(),
            to: "host2".to_owned(),
            phase: v1::MigrationPhase::Done.into(),
            receipt: Some(v1::Receipt {
                total_ms: 812,
                bytes: 70_000_000,
                rounds: 4,
                round_trip_us: 20_100,
                blackout_us: Some(v1::Blackout {
                    pause: 100,
                    last_pages: 2_000,
                    state: 3_000,
                    commit: 4_000,
                    resume: 500,
                    total: 9_600,
                    flush: 40,
                    commit_parts: Some(v1::CommitParts {
                        queue: 100,
                        log: 2_700,
                        leader_sync: 1_100,
                        delivery: 1_200,
                    }),
                }),
                ..Default::default()
            }),
            ..Default::default()
        }
    }

    #[test]
    fn the_receipt_shows_the_parts_of_the_blackout() {
        let fields = MigrationView::from(done()).fields();
        let value = |name: &str| {
            fields
                .iter()
                .find(|(key, _)| *key == name)
                .map(|(_, value)| value.as_str())
        };
        assert_eq!(value("blackout"), Some("9.6 ms"));
        assert_eq!(value("  commit"), Some("4.0 ms"));
        assert_eq!(value("    log"), Some("2.7 ms"));
        assert_eq!(value("    delivery"), Some("1.2 ms"));
        assert_eq!(value("total"), Some("812 ms"));
        assert_eq!(value("streams"), Some("encrypted"));
        assert_eq!(value("round trip"), Some("20.1 ms"));
        assert_eq!(value("throttle"), Some("none"));
        assert_eq!(value("reason"), None);
    }

    #[test]
    fn the_receipt_shows_what_carried_the_pages_and_how_much_the_guest_was_held_back() {
        let mut migration = done();
        let receipt = migration.receipt.as_mut().unwrap();
        (receipt.streams, receipt.plaintext, receipt.throttle_percent) = (4, true, 76);
        let fields = MigrationView::from(migration).fields();
        assert!(
            fields.contains(&("streams", "4, unencrypted".to_owned())),
            "{fields:?}"
        );
        assert!(
            fields.contains(&("throttle", "76 % of each vCPU's time".to_owned())),
            "{fields:?}"
        );
    }
}
