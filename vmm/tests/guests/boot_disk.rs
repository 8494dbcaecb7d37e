//! What a VM's first disk is configured to boot is found as its distribution wrote it, also after a crash, and boots on real KVM.

use drover_capabilities::{Capability, require};
use drover_proto::Code;
use drover_proto::v1::VmmState;
use drover_vmm::boot::disk::{self, Found};
use serde_json::json;

use crate::common::{World, await_console, await_state, grant, has_seconds, probe};
use crate::ext2::{Ext2, journal_block};
use crate::image::{ext4, partitioned};

/// As grub-mkconfig writes it on Debian's cloud images, shortened.
const DEBIAN: &str = r#"
if [ -s $prefix/grubenv ]; then
  set have_grubenv=true
  load_env
fi
if [ "${next_entry}" ] ; then
   set default="${next_entry}"
   set next_entry=
   save_env next_entry
   set boot_once=true
else
   set default="0"
fi
function savedefault {
  if [ -z "${boot_once}" ]; then
    saved_entry="${chosen}"
  fi
}
menuentry 'Debian GNU/Linux' --class debian --class os $menuentry_id_option 'gnulinux-simple-6f1d' {
	load_video
	if [ x$grub_platform = xxen ]; then insmod xzio; insmod lzopio; fi
	set root='hd0,gpt1'
	echo	'Loading Linux 6.1.0-21-cloud-amd64 ...'
	linux	/boot/vmlinuz-6.1.0-21-cloud-amd64 root=PARTUUID=11111111-1111-1111-1111-111111111111 ro console=tty0 console=ttyS0,115200 
	echo	'Loading initial ramdisk ...'
	initrd	/boot/initrd.img-6.1.0-21-cloud-amd64
}
submenu 'Advanced options for Debian GNU/Linux' $menuentry_id_option 'gnulinux-advanced-6f1d' {
	menuentry 'Debian GNU/Linux, with Linux 6.1.0-9-cloud-amd64' --class os $menuentry_id_option 'gnulinux-6.1.0-9-advanced-6f1d' {
		linux	/boot/vmlinuz-6.1.0-9-cloud-amd64 root=PARTUUID=11111111-1111-1111-1111-111111111111 ro
		initrd	/boot/initrd.img-6.1.0-9-cloud-amd64
	}
}
"#;

fn found(disk: &[u8]) -> Found {
    disk::find(&disk, "root").unwrap()
}

/// Kernels and initial RAM disks of two versions, whose content is their names.
fn with_kernels(folder: &str) -> Ext2 {
    let mut ext = Ext2::new();
    for version in ["6.1.0-9-cloud-amd64", "6.1.0-21-cloud-amd64"] {
        for name in ["vmlinuz", "initrd.img"] {
            let name = format!("{name}-{version}");
            ext.file(&format!("{folder}/{name}"), name.as_bytes());
        }
    }
    ext
}

fn is(found: &Found, kernel: &str, initrd: &str, cmdline: &str) {
    let text = |bytes: &[u8]| String::from_utf8_lossy(bytes).trim_end_matches('\0').to_owned();
    let seen = (text(&found.kernel), text(&found.initrd), found.cmdline.as_str());
    assert_eq!(seen, (kernel.to_owned(), initrd.to_owned(), cmdline));
}

#[test]
fn debian_boots_what_its_menu_has_first_or_what_was_chosen_for_good() {
    let mut ext = with_kernels("/boot");
    ext.file("/boot/grub/grub.cfg", DEBIAN.as_bytes());
    let first = found(&ext.finish());
    assert_eq!(first.name, "/boot/vmlinuz-6.1.0-21-cloud-amd64 of the whole disk");
    is(
        &first,
        "vmlinuz-6.1.0-21-cloud-amd64",
        "initrd.img-6.1.0-21-cloud-amd64",
        "root=PARTUUID=11111111-1111-1111-1111-111111111111 ro console=tty0 console=ttyS0,115200",
    );
    let saved = DEBIAN.replace("default=\"0\"", "default=\"${saved_entry}\"");
    for chosen in [
        "1>0",
        "gnulinux-advanced-6f1d>gnulinux-6.1.0-9-advanced-6f1d",
        "Advanced options for Debian GNU/Linux>Debian GNU/Linux, with Linux 6.1.0-9-cloud-amd64",
    ] {
        let mut ext = with_kernels("/boot");
        ext.file("/boot/grub/grub.cfg", saved.as_bytes());
        let block = format!("# GRUB Environment Block\nsaved_entry={chosen}\nnext_entry=0\n#####");
        ext.file("/boot/grub/grubenv", block.as_bytes());
        let kernel = found(&ext.finish()).kernel;
        assert_eq!(kernel, b"vmlinuz-6.1.0-9-cloud-amd64", "{chosen}");
    }
}

#[test]
fn of_an_entry_with_two_kernels_the_one_with_an_initial_ram_disk_boots() {
    // Ubuntu's cloud images try without one first, and panic back into the menu.
    let menu = "menuentry 'Ubuntu' {\n if [ \"${initrdfail}\" = 1 ]; then\n linux /vmlinuz-6.1.0-9-cloud-amd64 root=LABEL=x ro\n \
                initrd /initrd.img-6.1.0-9-cloud-amd64\n else\n linux /vmlinuz-6.1.0-9-cloud-amd64 root=LABEL=x ro panic=-1\n fi\n}\n";
    let mut boot = with_kernels("");
    boot.file("/grub/grub.cfg", menu.as_bytes());
    let mut root = Ext2::new();
    root.file("/etc/fstab", b"");
    let found = found(&partitioned(&[&root.finish(), &boot.finish()]));
    assert_eq!(found.name, "/vmlinuz-6.1.0-9-cloud-amd64 of partition 2");
    is(
        &found,
        "vmlinuz-6.1.0-9-cloud-amd64",
        "initrd.img-6.1.0-9-cloud-amd64",
        "root=LABEL=x ro",
    );
}

#[test]
fn fedora_boots_the_entry_that_is_saved_or_the_newest_with_the_options_of_its_environment() {
    let entry = |version: &str| {
        format!(
            "title Fedora ({version})\nversion {version}\nlinux /vmlinuz-{version}\ninitrd /initrd.img-{version} $tuned_initrd\n\
             options $kernelopts $tuned_params x=${{saved_entry}}\ngrub_users $grub_users\n"
        )
    };
    for (saved, version) in [
        ("", "6.1.0-21-cloud-amd64"),
        ("id-6.1.0-9-cloud-amd64", "6.1.0-9-cloud-amd64"),
    ] {
        let mut ext = with_kernels("");
        for version in [
            "0-rescue",
            "6.1.0-9-cloud-amd64",
            "6.1.0-21-cloud-amd64",
            "6.10-gone",
        ] {
            ext.file(
                &format!("/loader/entries/id-{version}.conf"),
                entry(version).as_bytes(),
            );
        }
        ext.file(
            "/grub2/grub.cfg",
            b"set kernelopts=\"root=wrong\"\nset tuned_params=\"a=1\"\nblscfg\n",
        );
        let block =
            format!("# GRUB Environment Block\nsaved_entry={saved}\nkernelopts=root=UUID=12 ro \n####");
        ext.file("/grub2/grubenv", block.as_bytes());
        let cmdline = format!("root=UUID=12 ro  a=1 x={saved}");
        is(
            &found(&ext.finish()),
            &format!("vmlinuz-{version}"),
            &format!("initrd.img-{version}"),
            &cmdline,
        );
    }
}

#[test]
fn without_a_configuration_the_newest_kernel_boots_with_the_partition_that_is_a_root() {
    let mut root = Ext2::new();
    root.file("/etc/fstab", b"");
    root.link("/vmlinuz", "boot/vmlinuz-6.1");
    let found = found(&partitioned(&[&with_kernels("").finish(), &root.finish()]));
    is(
        &found,
        "vmlinuz-6.1.0-21-cloud-amd64",
        "initrd.img-6.1.0-21-cloud-amd64",
        "root=PARTUUID=c0ffee00-02 ro",
    );
}

/// A kernel `old` in its place, of which `log` is told the block, and a journal around whose end its log goes.
fn crashed(log: impl Fn(u32) -> Vec<Vec<u8>>) -> Vec<u8> {
    let mut ext = Ext2::new();
    let block = ext.file("/boot/vmlinuz-1", b"old");
    ext.journal(8, &log(u32::try_from(block).unwrap()));
    found(&ext.finish()).kernel
}

#[test]
fn what_a_killed_guest_had_committed_to_its_journal_counts_and_nothing_else_of_it() {
    const LAST_AND_ALONE: u32 = 0x8 | 0x2;
    let copy = |sequence, block| journal_block(1, sequence, &[block, LAST_AND_ALONE]);
    let commit = |sequence| journal_block(2, sequence, &[]);
    let revoke = |sequence, block| journal_block(5, sequence, &[20, block]);
    let [new, newer] = [b"new", b"nwr"].map(|text| text.to_vec());
    let whole = [new.clone(), newer.clone()];
    assert_eq!(
        crashed(|block| vec![copy(1, block), new.clone(), commit(1)]),
        whole[0]
    );
    let both = |block| {
        vec![
            copy(1, block),
            new.clone(),
            commit(1),
            copy(2, block),
            newer.clone(),
            commit(2),
        ]
    };
    assert_eq!(crashed(both), whole[1]);
    let uncommitted = |block| {
        vec![
            copy(1, block),
            new.clone(),
            commit(1),
            copy(2, block),
            newer.clone(),
        ]
    };
    assert_eq!(crashed(uncommitted), whole[0]);
    let of_before = |block| {
        vec![
            copy(1, block),
            new.clone(),
            commit(1),
            copy(7, block),
            newer.clone(),
            commit(7),
        ]
    };
    assert_eq!(crashed(of_before), whole[0]);
    let revoked = |block| {
        vec![
            copy(1, block),
            new.clone(),
            commit(1),
            revoke(2, block),
            commit(2),
        ]
    };
    assert_eq!(crashed(revoked), b"old");
    let again = |block| {
        let mut log = revoked(block);
        log.extend([copy(3, block), newer.clone(), commit(3)]);
        log
    };
    assert_eq!(crashed(again), whole[1]);
}

#[test]
fn a_disk_without_a_kernel_is_refused_with_what_is_on_it() {
    let mut xfs = vec![0; 1 << 20];
    xfs[..4].copy_from_slice(b"XFSB");
    let mut empty = Ext2::new();
    empty.file("/etc/fstab", b"");
    let fault = disk::find(
        &partitioned(&[&xfs, &empty.finish()]).as_slice(),
        "/pool/root/data-1.raw",
    )
    .unwrap_err();
    assert_eq!((fault.code, fault.field.as_str()), (Code::BootNotFound, "disks"));
    for part in [
        "/pool/root/data-1.raw",
        "partition 1 is xfs",
        "partition 2 is ext4 without a kernel",
        "--image",
    ] {
        assert!(fault.message.contains(part), "{fault}");
    }
}

#[test]
fn a_serial_console_is_added_where_none_is_named() {
    let line = |configured, more| disk::cmdline(configured, more);
    assert_eq!(line("root=a ro ", ""), "root=a ro console=ttyS0");
    assert_eq!(
        line("root=a console=tty0", " x "),
        "root=a console=tty0 x console=ttyS0"
    );
    assert_eq!(line("console=ttyS0,115200", "x"), "console=ttyS0,115200 x");
    assert_eq!(line("", "console=hvc0"), "console=hvc0");
}

#[test]
fn a_vm_without_a_kernel_boots_its_first_disk_and_says_so_where_it_cannot() {
    if !require(&[Capability::Kvm, Capability::Mke2fs]) {
        return;
    }
    let world = World::new();
    let tree = world.path().join("tree");
    std::fs::create_dir_all(tree.join("boot/grub")).unwrap();
    std::fs::copy(probe(), tree.join("boot/vmlinuz-probe")).unwrap();
    let menu = "menuentry 'Probe' {\n\tlinux /boot/vmlinuz-probe own=16M hot=4M\n}\n";
    std::fs::write(tree.join("boot/grub/grub.cfg"), menu).unwrap();
    let ext = ext4(&tree);
    let disks = [partitioned(&[&ext]), vec![0; 1 << 20]];
    let paths = ["root.raw", "empty.raw"].map(|name| world.path().join(name));
    for (path, disk) in paths.iter().zip(disks) {
        std::fs::write(path, disk).unwrap();
    }
    let boots = |epoch, disks: serde_json::Value| {
        world.machine("host1", epoch, |config| {
            config["kernel"] = serde_json::Value::Null;
            config["cmdline"] = "rate=20000".into();
            config["disks"] = disks;
        })
    };
    let [root, empty] = paths.map(|path| json!({ "path": path }));
    let machine = boots(1, json!([root, empty]));
    grant(&machine);
    let seen = await_console(machine.console(), "seconds", has_seconds(2));
    assert!(seen.contains("probe up"), "{seen}");
    for (epoch, disks) in [(2, json!([empty, root])), (3, json!([]))] {
        let reason = await_state(&boots(epoch, disks), VmmState::Failed)
            .reason
            .unwrap();
        assert_eq!(reason.code, Code::BootNotFound.as_str(), "{reason:?}");
    }
}
