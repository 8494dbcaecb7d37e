//! The plan before the machine is known: the command line's parameters, and memory set aside for the record and for each driver.

use drover_probe::PAGE_SIZE;
use drover_probe::layout::Layout;
use drover_probe::page::Content;
use drover_probe::params::{BadParam, Params, Why};

use super::plan::Plan;
use super::time::Clock;
use super::{balloon, disk, disk_load, disk_timed, machine, net, net_load, port, vsock};

const RECORD_BYTES: u64 = 8;

/// Parameters and where the memory for them lies.
pub struct Draft {
    /// The command line's.
    pub params: Params,
    layout: Layout,
    record: u64,
    /// Memory for the disk, where there is to be one: see [`super::disk`] and [`super::disk_load`].
    pub disk: Option<u64>,
    /// Memory for the NIC, where there is to be one: see [`super::net`] and [`super::net_load`].
    pub net: Option<u64>,
    /// Memory for the balloon's driver, where there is to be one: see [`super::balloon`].
    pub balloon: Option<u64>,
    /// Memory for the virtio console's driver, where there is to be one: see [`super::port`].
    pub port: Option<u64>,
    /// Memory for the vsock device's driver, where there is to be one: see [`super::vsock`].
    pub vsock: Option<u64>,
}

impl Draft {
    /// Follows the command line within the memory there is. `initrd`: its address and size.
    pub fn make<'a>(line: &'a str, memory: &Layout, initrd: (u64, u64)) -> Result<Draft, BadParam<'a>> {
        let mut params = Params::parse(line)?;
        let mut layout = memory.clone();
        let mut image = Layout::new();
        if params.content == Content::Initrd {
            image.add(initrd.0, initrd.1, 0, u64::MAX);
            params.own_pages = image.pages();
            if params.hot_pages > params.own_pages {
                let (word, own_pages) = ("content=initrd", params.own_pages);
                let why = Why::HotAboveOwn { own_pages };
                return Err(BadParam { word, why });
            }
        }
        let room = layout.pages();
        let wanted = [
            match (params.disk_bench, params.disk_timed) {
                (Some(_), _) => disk_load::PAGES,
                (_, Some(load)) => disk_timed::pages(load),
                _ => u64::from(params.disk) * disk::PAGES,
            },
            match params.net_bench {
                Some(_) => net_load::PAGES,
                None => u64::from(params.net.is_some()) * net::PAGES,
            },
            u64::from(params.balloon) * balloon::PAGES,
            u64::from(params.virtio_console) * port::PAGES,
            u64::from(params.vsock) * vsock::PAGES,
        ];
        let taken = wanted.map(|pages| (pages > 0).then(|| layout.allocate(pages)).flatten());
        let [disk, net, balloon, port, vsock] = taken;
        let needed: u64 = wanted.iter().sum();
        let record_pages = params.own_pages.saturating_mul(RECORD_BYTES).div_ceil(PAGE_SIZE);
        let record = layout
            .allocate(record_pages)
            .filter(|_| layout.pages() >= params.own_pages)
            .filter(|_| wanted.map(|pages| pages > 0) == taken.map(|memory| memory.is_some()));
        let Some(record) = record else {
            let room = room.saturating_sub(needed);
            let pages = room - room.div_ceil(1 + PAGE_SIZE / RECORD_BYTES);
            let word = line
                .split_ascii_whitespace()
                .rfind(|word| word.starts_with("own="))
                .unwrap_or("own=64M");
            return Err(BadParam {
                word,
                why: Why::DoesNotFit { pages },
            });
        };
        machine::map_up_to(layout.end());
        // The allocations take the lowest pages, and loaders put the initrd at the top of the low memory.
        if params.content == Content::Initrd {
            layout = image;
        }
        Ok(Draft {
            params,
            layout,
            record,
            disk,
            net,
            balloon,
            port,
            vsock,
        })
    }

    /// Completes the plan. With fewer hot pages than processors, the last processors stay idle.
    pub fn with_machine(self, clock: Clock, timer_hz: u64, cpus: usize) -> Plan {
        let cpus = cpus.min(self.params.hot_pages as usize);
        Plan {
            params: self.params,
            layout: self.layout,
            record: self.record,
            clock,
            timer_hz,
            cpus,
        }
    }
}
