//! Commands for Drover's pvpanic device, watchdog, NMI button and VM generation ID. The guest reads no ACPI tables, so it
//! knows their addresses.
#![allow(unsafe_code, reason = "the generation ID is at a fixed address")]

use core::sync::atomic::Ordering;

use super::console::say;
use super::machine;

const PVPANIC: u16 = 0x505;
const WATCHDOG_CONTROL: u16 = 0x660;
const WATCHDOG_FEED: u16 = 0x661;
const WATCHDOG_TIMEOUT: u16 = 0x662;
/// The upper half of ACPI's PM1a event block enables events; bit 5 is the global lock's.
const PM1_ENABLE: u16 = 0x602;
const GLOBAL_LOCK: u16 = 1 << 5;
const GPE_STATUS: u16 = 0x620;
const GENERATION_EVENT: u8 = 1 << 2;
const GENERATION_ID: usize = 0xe_f008;

/// Whether the guest feeds its watchdog.
#[derive(Default)]
pub struct Crashes {
    feeds: bool,
}

impl Crashes {
    /// Feeds the watchdog, if the guest still does.
    pub fn tend(&self) {
        if self.feeds {
            machine::port_write(WATCHDOG_FEED, 1);
        }
    }

    /// Executes `line`; returns whether it is one of these commands.
    pub fn answer(&mut self, line: &str) -> bool {
        match line {
            "panic" | "crash-loaded" => {
                say!("probe reports {line}");
                machine::port_write(PVPANIC, if line == "panic" { 1 } else { 2 });
            }
            "hang" => {
                self.feeds = false;
                say!("probe stops feeding");
            }
            "kexec" => {
                self.feeds = false;
                machine::port_write_word(PM1_ENABLE, GLOBAL_LOCK);
                machine::port_write_word(PM1_ENABLE, 0);
                say!("probe initializes ACPI again");
            }
            "nmis" => say!("probe nmis={}", machine::area(0).nmis.load(Ordering::Relaxed)),
            "generation" => {
                // SAFETY: the first MiB is mapped, the address is aligned, and Rust owns nothing there.
                let [low, high] =
                    unsafe { core::ptr::with_exposed_provenance::<[u64; 2]>(GENERATION_ID).read_volatile() };
                let notified = machine::port_read(GPE_STATUS) & GENERATION_EVENT != 0;
                machine::port_write(GPE_STATUS, GENERATION_EVENT);
                say!("probe generation={high:016x}{low:016x} notified={notified}");
            }
            _ => {
                let Some(Ok(timeout_s)) = line.strip_prefix("watchdog ").map(str::parse::<u16>) else {
                    return false;
                };
                machine::port_write_word(WATCHDOG_TIMEOUT, timeout_s);
                machine::port_write(WATCHDOG_CONTROL, 1);
                self.feeds = true;
                say!("probe feeds its watchdog");
            }
        }
        true
    }
}
