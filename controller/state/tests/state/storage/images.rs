//! Tests that VMs start only on hosts that can use their images.

use crate::common::*;
use drover_proto::Code;
use drover_proto::v1::command::Kind;
use drover_proto::v1::{CreateVm, HostSpec, Image, RaiseFeatureLevel, VmSpec};
use drover_state::levels::{CONVERTED_IMAGES, IMAGE_PROBLEMS};
use drover_state::placement::explain;

fn image(name: &str, kind: &str, problem: &str, remedy: &str) -> Image {
    Image {
        name: name.into(),
        kind: kind.into(),
        problem: problem.into(),
        remedy: remedy.into(),
        ..Image::default()
    }
}

fn with_images(host: &str, images: &[Image]) -> Kind {
    Kind::RegisterHost(HostSpec {
        images: images.to_vec(),
        ..host_spec(host)
    })
}

#[test]
fn placement_skips_a_host_whose_boot_image_is_unusable() {
    let mut c = Cluster::new();
    let kernel = image("linux", "bzimage", "", "");
    let archived = image(
        "linux",
        "zip",
        "an archive; unpack it and use the image in it",
        "unzip linux",
    );
    let disk = image(
        "ram",
        "vmdk",
        "a disk image of another format; convert it",
        "qemu-img convert ram",
    );
    // A compressed initrd is usable, because the kernel unpacks it.
    let packed = image("ram", "gz", "compressed; unpack it first", "gunzip ram");
    c.ok(with_images("host1", &[archived, packed.clone()]));
    c.ok(with_images("host2", &[kernel.clone(), disk]));
    c.ok(with_images("host3", &[kernel, packed]));
    c.ok(Kind::CreateVm(CreateVm {
        spec: Some(VmSpec {
            kernel: "linux".into(),
            initrd: "ram".into(),
            ..vm_spec("vm1")
        }),
        start: true,
    }));
    let obstacles = |c: &Cluster| {
        let hosts = explain(&c.state, "vm1").unwrap().hosts;
        let message =
            |fit: drover_proto::v1::HostFit| fit.obstacle.map_or_else(String::new, |why| why.message);
        hosts.into_iter().map(message).collect::<Vec<_>>()
    };
    assert_eq!(
        obstacles(&c),
        ["", "", ""],
        "older controllers look at the kind only"
    );
    c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
        level: IMAGE_PROBLEMS,
    }));
    assert_eq!(
        obstacles(&c),
        [
            "image linux (zip) cannot be used: an archive; unpack it and use the image in it: unzip linux",
            "image ram (vmdk) cannot be used: a disk image of another format; convert it: qemu-img convert ram",
            "",
        ]
    );
    assert_eq!(c.refused(place("vm1", "host1", 0)), Code::ImageInvalid);
    c.ok(place("vm1", "host3", 0));
}

#[test]
fn disk_image_of_any_format_is_rejected_as_a_kernel() {
    for kind in ["qcow2", "vmdk", "xz"] {
        let mut c = Cluster::new();
        c.ok(Kind::RaiseFeatureLevel(RaiseFeatureLevel {
            level: CONVERTED_IMAGES,
        }));
        c.ok(with_images("host1", &[image("linux", kind, "", "")]));
        let refusal = c.fault(Kind::CreateVm(CreateVm {
            spec: Some(VmSpec {
                kernel: "linux".into(),
                ..vm_spec("vm1")
            }),
            start: true,
        }));
        assert!(refusal.message.contains("is not a kernel"), "{kind}: {refusal}");
    }
}

#[test]
fn image_text_fields_have_length_limits() {
    let mut c = Cluster::new();
    let long = "x".repeat(1_025);
    for bad in [
        image("a", "zip", "an archive", &long),
        image("a", "zip", &long, "unzip a"),
    ] {
        let fault = c.apply(with_images("host1", &[bad])).unwrap_err();
        assert_eq!(fault.field, "spec.images");
    }
}
