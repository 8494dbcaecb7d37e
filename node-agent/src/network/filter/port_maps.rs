//! Sorts the ports of one protocol into as few verdict maps as possible, because each map costs every packet a lookup. Pure.

use crate::network::rules::set;

#[derive(Default)]
pub(super) struct PortMaps {
    /// Single ports, kept apart from ranges because the kernel stores a map without ranges as a hash table.
    singles: Vec<String>,
    /// The ranges of one map must not overlap. Each map is stored with its highest port.
    ranges: Vec<(u16, Vec<String>)>,
}

impl PortMaps {
    /// Adds a port or a range. Each may be added once, and ascending order gives the fewest maps.
    pub fn add(&mut self, first: u16, last: u16, verdict: &str) {
        if first == last {
            return self.singles.push(format!("{first} : {verdict}"));
        }
        let element = format!("{first}-{last} : {verdict}");
        match self.ranges.iter_mut().find(|(highest, _)| *highest < first) {
            Some((highest, elements)) => {
                *highest = last;
                elements.push(element);
            }
            None => self.ranges.push((last, vec![element])),
        }
    }

    /// Renders one rule per verdict map. `port` is the nftables expression used as the lookup key.
    pub fn rules(self, port: &str) -> String {
        let ranges = self.ranges.into_iter().map(|(_, elements)| elements);
        let maps = [self.singles].into_iter().chain(ranges);
        maps.filter(|elements| !elements.is_empty())
            .map(|elements| format!("{port} vmap {}\n", set(elements)))
            .collect()
    }
}

#[cfg(test)]
mod tests {
    use super::*;

    #[test]
    fn overlapping_port_ranges_are_split_into_separate_maps() {
        let mut maps = PortMaps::default();
        for (first, last) in [(1, 5), (3, 3), (5, 9), (6, 7), (8, 8), (10, 20)] {
            maps.add(first, last, "v");
        }
        assert_eq!(
            maps.rules("p"),
            "p vmap { 3 : v, 8 : v }\np vmap { 1-5 : v, 6-7 : v, 10-20 : v }\np vmap { 5-9 : v }\n"
        );
    }
}
