//! Verdicts about `/dev/sdb` on `node1`. The OSD of these tests has the UUID "a".

use drover_proto::v1::CephDaemonKind;
use drover_proto::v1::CephPhase::{Joining, Leaving, Purging, Ready, Returning};

use super::super::layout::Label;
use super::*;

struct Case {
    disk: Candidate,
    records: Vec<CephDaemon>,
    map: Option<Vec<Osd>>,
    present: Vec<String>,
}

impl Case {
    /// A disk without marks. `None` stands for an OSD without a record, or without an entry in the map.
    fn new(phase: Option<CephPhase>, up_from: Option<u64>) -> Self {
        let disk = Candidate {
            path: "/dev/sdb".to_owned(),
            serial: "S1".to_owned(),
            size_bytes: 1 << 40,
            marks: Marks::default(),
        };
        let record = phase.map(|phase| CephDaemon {
            kind: CephDaemonKind::Osd.into(),
            id: "a".to_owned(),
            host: "node1".to_owned(),
            phase: phase.into(),
            device: disk.path.clone(),
            serial: disk.serial.clone(),
            size_bytes: disk.size_bytes,
            ..Default::default()
        });
        let osd = up_from.map(|up_from| Osd {
            number: 3,
            uuid: "a".to_owned(),
            up_from,
            ..Default::default()
        });
        Self {
            disk,
            records: record.into_iter().collect(),
            map: Some(osd.into_iter().collect()),
            present: Vec::new(),
        }
    }

    fn marked(mut self, table: Option<&str>, label: Option<(&str, bool)>) -> Self {
        self.disk.marks = Marks {
            uuid: table.map(str::to_owned),
            label: label.map(|(uuid, is_ready)| Label {
                uuid: uuid.to_owned(),
                fsid: is_ready.then(|| "ceph".to_owned()),
                is_ready,
            }),
        };
        self
    }

    /// `None` is a refusal.
    fn judge(&self, wipe: bool) -> Option<Verdict> {
        let known = Known {
            host: "node1",
            address: "10.0.0.1".parse().unwrap(),
            fsid: "ceph",
            records: &self.records,
            map: self.map.as_deref(),
            present: &self.present,
        };
        known.judge(&self.disk, wipe).ok()
    }
}

fn formats(uuid: Option<&str>, data: Data) -> Option<Verdict> {
    Some(Verdict::Format {
        uuid: uuid.map(str::to_owned),
        data,
    })
}

#[test]
fn no_combination_of_marks_and_records_endangers_data() {
    let labels = [
        None,
        Some(("a", false)),
        Some(("a", true)),
        Some(("b", false)),
        Some(("b", true)),
    ];
    let marks = [None, Some("a"), Some("b")]
        .map(|table| labels.map(|label| (table, label)))
        .concat();
    for phase in [Joining, Ready, Leaving, Purging, Returning]
        .map(Some)
        .into_iter()
        .chain([None])
    {
        for up_from in [None, Some(0), Some(7)] {
            for &(table, label) in &marks {
                let case = Case::new(phase, up_from).marked(table, label);
                let inputs = (phase, up_from, table, label);
                let erases = matches!(
                    case.judge(false),
                    Some(Verdict::Format {
                        data: Data::Erase | Data::EraseRemains,
                        ..
                    })
                );
                let is_interrupted_format = inputs == (Some(Joining), Some(0), Some("a"), Some(("a", false)));
                assert_eq!(erases, is_interrupted_format, "{inputs:?}");
                let is_marked = table == Some("a") || matches!(label, Some(("a", _)));
                let has_run = up_from == Some(7) || phase.is_some_and(|phase| phase != Joining);
                if is_marked && has_run {
                    assert!(
                        !matches!(case.judge(true), Some(Verdict::Format { .. })),
                        "{inputs:?}"
                    );
                }
            }
        }
    }
}

#[test]
fn each_interruption_continues_with_the_same_osd() {
    for (up_from, table) in [(None, None), (None, Some("a")), (Some(0), Some("a"))] {
        let case = Case::new(Some(Joining), up_from).marked(table, None);
        assert_eq!(case.judge(false), formats(Some("a"), Data::Refuse));
        assert_eq!(case.judge(true), formats(Some("a"), Data::Erase));
    }
    let case = Case::new(Some(Joining), Some(0)).marked(Some("a"), Some(("a", false)));
    assert_eq!(case.judge(false), formats(Some("a"), Data::EraseRemains));
}

#[test]
fn a_formatted_osd_is_started_even_with_wipe_or_without_a_record() {
    for phase in [None, Some(Joining), Some(Ready)] {
        let case = Case::new(phase, Some(7)).marked(Some("a"), Some(("a", true)));
        assert_eq!(
            case.judge(true),
            Some(Verdict::Start {
                uuid: "a".to_owned(),
                number: 3
            })
        );
    }
}

#[test]
fn an_osd_that_runs_on_another_host_is_refused() {
    let mut case = Case::new(Some(Ready), Some(7)).marked(Some("a"), Some(("a", true)));
    let osd = &mut case.map.as_mut().unwrap()[0];
    (osd.up, osd.public_addr) = (1, "10.0.0.2:6800/1".to_owned());
    assert_eq!(case.judge(false), None);
}

#[test]
fn a_purged_osd_is_wiped_only_after_ceph_has_answered() {
    let mut case = Case::new(None, None).marked(Some("a"), Some(("a", true)));
    assert_eq!(case.judge(true), formats(None, Data::Erase));
    case.map = None;
    assert_eq!(case.judge(true), Some(Verdict::AskCeph));
}

#[test]
fn a_repeated_wipe_spares_a_disk_that_has_taken_the_name() {
    let mut case = Case::new(Some(Joining), None);
    case.present.push("a".to_owned());
    assert_eq!(case.judge(true), formats(None, Data::RefuseRenamed));
    case.present.clear();
    for (recorded, found) in [("S1", "S2"), ("", "")] {
        (case.records[0].serial, case.disk.serial) = (recorded.to_owned(), found.to_owned());
        assert_eq!(case.judge(true), formats(Some("a"), Data::RefuseRenamed));
    }
    case.disk.path = "/dev/disk/by-id/ata-S2".to_owned();
    assert_eq!(case.judge(true), formats(None, Data::Erase));
}
