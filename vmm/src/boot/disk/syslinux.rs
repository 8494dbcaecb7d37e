//! The menu of Syslinux (syslinux.cfg(5)), which Alpine's images for BIOS use. Their kernel finds no root without the
//! `modules=` that only this menu has. `INCLUDE` is not followed.

use super::entries::Entry;

/// Most parts of an initial RAM disk.
const INITRDS_MAX: usize = 16;

#[derive(Clone, Copy, Default)]
struct Label<'a> {
    name: &'a str,
    kernel: &'a str,
    initrd: &'a str,
    append: &'a str,
    is_menu_default: bool,
}

/// The default entry of the menu `text`, which lies in `folder`.
pub fn chosen(text: &str, folder: &str) -> Option<Entry> {
    let (mut global, mut labels) = (Label::default(), Vec::new());
    let (mut default, mut has_menu, mut in_help) = (None, false, false);
    for line in text.lines().map(str::trim) {
        let (key, value) = line.split_once(char::is_whitespace).unwrap_or((line, ""));
        let value = value.trim();
        let label = labels.last_mut().unwrap_or(&mut global);
        match key.to_ascii_lowercase().as_str() {
            "endtext" => in_help = false,
            _ if in_help => {}
            "text" => in_help = true,
            "ui" => has_menu = true,
            "default" => default = value.split_whitespace().next(),
            "label" => labels.push(Label {
                name: value,
                append: global.append,
                ..Label::default()
            }),
            "linux" | "kernel" => label.kernel = value,
            "initrd" => label.initrd = value,
            "append" => label.append = if value == "-" { "" } else { value },
            "menu" if value.eq_ignore_ascii_case("default") => label.is_menu_default = true,
            _ => {}
        }
    }
    // Those are programs of Syslinux itself.
    labels.retain(|label| !label.kernel.is_empty() && !label.kernel.ends_with(".c32"));
    let named = labels.iter().find(|label| Some(label.name) == default);
    let marked = labels.iter().find(|label| label.is_menu_default);
    let label = if has_menu {
        marked.or(named)
    } else {
        named.or(marked)
    };
    Some(label.or(labels.first())?.entry(folder))
}

impl Label<'_> {
    fn entry(&self, folder: &str) -> Entry {
        let path = |name: &str| {
            if name.starts_with('/') {
                name.to_owned()
            } else {
                format!("{folder}/{name}")
            }
        };
        let appended = self
            .append
            .split_whitespace()
            .find_map(|word| word.strip_prefix("initrd="));
        let initrds = Some(self.initrd).filter(|names| !names.is_empty()).or(appended);
        Entry {
            kernel: path(self.kernel),
            initrds: initrds
                .into_iter()
                .flat_map(|names| names.splitn(INITRDS_MAX, ','))
                .map(path)
                .collect(),
            options: self.append.to_owned(),
        }
    }
}

#[cfg(test)]
mod tests {
    use proptest::prelude::*;
    use proptest::test_runner::RngSeed;

    use super::*;

    const LABELS: &str = "APPEND ro\nLABEL tool\n KERNEL hdt.c32\nLABEL old\n KERNEL /old\n APPEND initrd=a,/b\n\
        LABEL virt\n MENU DEFAULT\n LINUX vmlinuz-virt\n INITRD initramfs-virt\n TEXT HELP\nLinux as usual\n ENDTEXT\n";

    #[test]
    fn the_default_is_the_named_label_or_in_a_menu_the_marked_one() {
        let entry = |head: &str| chosen(&format!("{head}\n{LABELS}"), "/boot").unwrap();
        let virt = Entry {
            kernel: "/boot/vmlinuz-virt".into(),
            initrds: vec!["/boot/initramfs-virt".into()],
            options: "ro".into(),
        };
        assert_eq!(entry("DEFAULT menu.c32"), virt);
        assert_eq!(entry("UI menu.c32\nDEFAULT old"), virt);
        assert_eq!(entry("DEFAULT old").initrds, ["/boot/a", "/b"]);
        assert_eq!(chosen(&LABELS.replace("MENU", "#"), "").unwrap().kernel, "/old");
    }

    proptest! {
        #![proptest_config(ProptestConfig { rng_seed: RngSeed::Fixed(1), failure_persistence: None, ..ProptestConfig::default() })]

        #[test]
        fn letter_case_line_ends_and_comments_change_nothing(
            lines in prop::collection::vec(("label|linux|initrd|append|default|menu|ui", "default|[ab/, é-]{0,4}"), 0..24),
            comment in "\\PC*",
        ) {
            let (mut clean, mut saved) = (String::new(), String::new());
            for (key, value) in &lines {
                clean += &format!("{key} {value}\n");
                saved += &format!("#{comment}\r\n\r\n\t{}\t{value} \r\n", key.to_uppercase());
            }
            prop_assert_eq!(chosen(&clean, "/boot"), chosen(&saved, "/boot"));
        }
    }
}
